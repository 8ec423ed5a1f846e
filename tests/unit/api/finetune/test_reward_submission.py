"""Submission of GRPO jobs: their defaults, the files of their rewards, and the test of these in a dry run."""

import json
import os
import re
from pathlib import Path

import pytest

from api import client
from api.finetune.request import FinetuneRequest, build_spec
from api.finetune.sample_completions import mark_answer
from api.finetune_options import name_inputs
from tests.support.datasets.tiny_chat_model import write_model
from tests.support.messages import has_code, pattern
from tests.unit.api.finetune.test_finetune import run_dry, sdk  # noqa: F401 - a fixture
from workers.recipes.finetune.parsing import read_params

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:You should not use the 'timeout' argument")]
GRPO = "base prompts.jsonl --objective grpo"
REWARDS = """
import os
from pathlib import Path
from helpers.text import read

def correct(completions, answer, **_):
    Path(os.environ["PIDS"]).write_text(str(os.getpid()))
    bonus = float((Path(__file__).parent / "data" / "bonus.txt").read_text())
    return [bonus * (read(each) == wanted) for each, wanted in zip(completions, answer)]

def divides(completions, **_):
    return [1 / len(read(each)) for each in completions]
"""


def write_files(files):
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)


@pytest.fixture(autouse=True)
def workspace(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("MUSTER_HOME", str(tmp_path / "home"))
    monkeypatch.setenv("PIDS", str(tmp_path / "pids"))
    write_model(tmp_path / "base", max_position_embeddings=2048)
    prompts = "".join(json.dumps({"question": f"{n}+1?", "answer": str(n + 1)}) + "\n" for n in range(20))
    helper = "def read(completion): return completion[0]['content']"
    write_files({"prompts.jsonl": prompts, "broken.py": "def f(:", "code/data/bonus.txt": "2"})
    write_files({"code/settings.py": REWARDS, "code/helpers/text.py": helper})  # the recipe has a settings.py too


def build(**options):
    return build_spec(FinetuneRequest(model="m", data=["/d.txt"], objective="grpo", reward="exact", **options))


@pytest.mark.parametrize(
    ("options", "batch"),
    [({}, 32), ({"group_size": 6}, 36), ({"micro_batch_size": 3}, 48), ({"group_size": 6, "ranks": 40}, 42)],
)
def test_the_default_batch_has_whole_groups(options, batch):
    assert build(**options)["global_batch_size"] == batch


def test_a_model_is_judged_by_its_reward_and_not_by_its_loss():
    for options in ({"keep_best": True}, {"early_stopping": 2}):
        assert build(**options)["keep_best"] == {"metric": "eval_reward", "mode": "max"}
    assert build(overrides=["keep_best.metric=eval_kl"])["keep_best"] == {"metric": "eval_kl"}
    assert "keep_best" not in build()


@pytest.mark.parametrize("weights", [-0.5, [-0.5], "-0.5", ["-0.5"]])
def test_reward_weights_may_be_numbers(weights):
    assert read_params(build(reward_weights=weights)["params"]).reward_weights == ("-0.5",)


def test_only_the_default_validation_split_is_limited():
    assert [read_params(build(**each)["params"]).max_validation for each in ({}, {"validation": 0.05})] == [64, None]


def test_a_reward_file_brings_the_files_that_it_imports_or_names():
    source = "import a\nfrom pack import b\nload('cases/', 'words.txt', 'model', '.env', '../prompts.jsonl', '/', '')"
    needed = {"r.py": source, "a.py": "import r", "pack/__init__.py": "", "pack/b.py": "from . import c"}
    needed |= dict.fromkeys(("pack/c.py", "cases/x/1.txt", "words.txt"), "")
    unneeded = dict.fromkeys(("other.py", "pack/d.py", "model/weights", ".env", "cases/.git/HEAD"), "")
    write_files({f"own/{name}": text for name, text in (needed | unneeded).items()} | {"needs.txt": "sympy"})
    options = {"reward": ["own/r.py:f,exact", "broken.py:f"], "overrides": ["python=needs.txt"]}
    paths, names = name_inputs("prompts.jsonl", options)
    expected = {f"reward-code/{name}" for name in (*needed, "needs.txt")}
    assert paths.keys() == {"prompts.jsonl", "reward-code-2/broken.py", *expected}
    assert names["reward"] == ["reward-code/r.py:f", "exact", "reward-code-2/broken.py:f"]
    assert names["overrides"] == ["python=reward-code/needs.txt"]


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("--reward exakt", pattern("reward_unknown")),
        ("--reward absent.py:f", pattern("reward_file_missing")),
        ("--reward code/settings.py:corect", "'correct', 'divides'"),
        ("--reward broken.py:f", pattern("reward_file_invalid")),
        ("--reward exact --batch-size 12", pattern("rollouts_split_group")),
        ("--reward exact --max-completion-length 2030", pattern("recipe_says_context", context=2048, longest=23)),
    ],
)
def test_a_mistake_is_refused_before_any_reward_runs(line, message):
    result = run_dry(f"{GRPO} {line}")
    assert (result.exit_code, bool(re.search(message, result.output))) == (3, True), result.output


def test_a_prompt_beyond_the_context_and_a_missing_teacher_name_their_option():
    write_files({"prompts.jsonl": json.dumps({"question": "?" * 3000, "answer": "1"})})
    result = run_dry(f"{GRPO} --reward exact --length 4096 --validation 0")
    assert has_code(result.output, "recipe_says_long_prompt", context=2048, longest=3018), result.output
    assert has_code(run_dry(GRPO.replace("grpo", "distill")).output, "recipe_says_teacher")


def test_a_dry_run_shows_a_prompt_and_each_rewards_result():
    result = run_dry(f"{GRPO} --reward code/settings.py:correct --reward code/settings.py:divides --epochs 2")
    assert "masked | user:\\n\nmasked | 0+1?</s>assistant:\\n\n" in result.output
    assert "correct: 2.0, divides: 1.0 | '1'\n" in result.output
    assert "correct: 0.0, divides: None | ''\n" in result.output
    assert (result.exit_code, "ZeroDivisionError" in result.output) == (3, True)
    assert has_code(result.output, "finetune_steps", steps=10, batch=32)
    assert not has_code(result.output, "rewards_not_run")
    assert Path("pids").read_text() != str(os.getpid())


def test_a_dry_run_warns_of_each_reward_whose_values_are_equal():
    write_files({"own.py": "def f(completions, **_): return [0] * len(completions)"})
    result = run_dry(f"{GRPO} --reward exact,format,own.py:f")
    assert (result.exit_code, has_code(result.output, "reward_equal_values", name="own.py:f", value=0.0)) == (0, True)
    assert not has_code(result.output, "reward_equal_values", name="format")
    assert not has_code(result.output, "reward_equal_values", name="exact")


def test_a_package_that_only_the_job_has_gives_a_note():
    write_files({"own.py": "def f(**_): import absent_package", "other.py": "from absent_package import f"})
    result = run_dry(f"{GRPO} --reward own.py:f,other.py:f")
    assert (result.exit_code, has_code(result.output, "reward_untested")) == (0, True)


def test_the_service_submits_the_rewards_files_and_runs_none(sdk, monkeypatch):  # noqa: F811
    options = {"objective": "grpo", "reward": "code/settings.py:correct", "max_completion_length": 64}
    write_files({"needs.txt": "sympy"})
    monkeypatch.setattr(client, "LARGE_UPLOAD_BYTES", 0)
    done = sdk.finetune("base", "prompts.jsonl", **options, overrides=["python=needs.txt"])
    spec = done["spec"]
    assert (spec["params"]["data"], spec["shards"], spec["shard_batch"]) == (["prompts.jsonl"], 8, 4)
    assert has_code("\n".join(done["warnings"]), "reward_files_added", count=3)
    assert "rewards_not_run" in [note["parts"]["kind"] for note in done["preview"]["notes"]]
    assert not Path("pids").exists()
    monkeypatch.setattr(client, "LARGE_UPLOAD_BYTES", 1 << 20)
    test = sdk.finetune("base", "prompts.jsonl", **options, dry_run=True)["preview"]["reward_test"]
    assert [each["rewards"] for each in test["completions"]] == [{"correct": 2}] + 3 * [{"correct": 0}]


def preview_record(record, options):
    """Return a dry run's reward test, and the codes of its notes on rewards and answers."""
    write_files({"prompts.jsonl": 4 * (json.dumps(record) + "\n")})
    result = run_dry(f"{GRPO} --validation 0 --json --reward {options}")
    assert result.exit_code == 0, result.output
    preview = json.loads(result.stdout)["preview"]
    codes = {note["parts"]["kind"] for note in preview["notes"]}
    return preview["reward_test"], {code for code in codes if code.startswith(("reward", "answers_"))}


@pytest.mark.parametrize(
    ("prompt", "text"),
    [
        ('Give the number after "####".', "#### 7"),
        ("#### Task\nQuestion: 3+4?\nAnswer:", "7"),
        ("The result is <5 or not. Check <solution> below.", "7"),
        ("End in the form Answer: $Answer.", "Answer: 7"),
        (r"Last line: Answer: \boxed{$Answer}", r"Answer: \boxed{7}"),
        ("Use <SOLUTION></SOLUTION>.", "<SOLUTION>7</SOLUTION>"),
        ('Reply as {"answer": ...}', '{"answer": "7"}'),
        ("请以“答案是”开头给出结果", "答案是 7"),
    ],
)
def test_a_sample_answer_has_the_form_that_the_prompt_asks_for(prompt, text):
    assert mark_answer("7", prompt) == text


@pytest.mark.parametrize(
    ("fields", "options", "column", "right"),
    [
        ({}, "", "answer", "13"),
        ({"solution": "12"}, "", "solution", "12"),
        ({"answer": "1", "solution": [True, False], "reward_model": {"ground_truth": 12.0}}, "", "ground_truth", "12"),
        ({"ground_truth": "1", "gold": ["12", "23"]}, "--rename-columns gold=answer", "answer", "12"),
    ],
)
def test_a_dry_run_grades_against_the_column_of_the_truth(fields, options, column, right):
    messages = [{"role": "user", "content": "5+7?"}, {"role": "assistant", "content": "13"}]
    test, codes = preview_record({"messages": messages} | fields, f"exact {options}")
    assert (test["answer_column"], test["completions"][0]["text"], codes) == (column, right, {"rewards_prefer_right"})


@pytest.mark.parametrize(("reward", "is_noted"), [("format", True), ("exact", False)])
def test_a_dry_run_warns_if_format_needs_reasoning_that_the_prompt_has_closed(reward, is_noted):
    _, codes = preview_record({"prompt": "5+7? <think>\n\n</think>\n\n", "answer": "12"}, reward)
    assert ("reward_thinking_off" in codes) == is_noted


def test_a_dry_run_closes_the_reasoning_that_the_prompt_opens():
    test, codes = preview_record({"prompt": r"5+7? Use \boxed{}. <think>", "answer": "12"}, "math,format")
    assert [[*each["rewards"].values()] for each in test["completions"]] == [[1, 1], [0, 1], [0, 0], [0, 0]]
    assert codes == {"rewards_prefer_right"}


@pytest.mark.parametrize(
    ("question", "answer", "options", "code"),
    [
        ('End with "Result: N".', "12", "exact", "reward_misses_answer"),
        ("?", "12", "exact --reward-weights=-1", "rewards_ignore_right"),
        ("?", "12", "math", "answers_not_requested"),
        ("?", "012", "exact", "answers_padded"),
        ("?", '["a", "b"]', "exact", "answers_serialized"),
        ("?", "We add one more. " * 12, "exact", "answers_unmarked"),
        ("?", {"target": 6, "numbers": [2, 3]}, "exact", "answers_unreadable"),
    ],
)
def test_a_dry_run_warns_if_right_answers_may_gain_nothing(question, answer, options, code):
    assert code in preview_record({"question": question, "answer": answer}, options)[1]


@pytest.mark.parametrize("module", ["..utils", "grading.utils"])
def test_a_reward_file_brings_what_it_needs_of_its_package(module):
    needed = {"__init__.py": "from . import version", "version.py": "", "tasks/__init__.py": ""}
    needed |= {"tasks/r.py": f"from {module} import f", "utils/__init__.py": "from grading.utils.sizes import f"}
    needed["utils/sizes.py"] = "def f(completions, **_): return [len(each[0]['content']) for each in completions]"
    write_files({f"src/grading/{name}": text for name, text in (needed | {"tasks/alone.py": ""}).items()})
    paths, _ = name_inputs([], {"reward": "src/grading/tasks/r.py:f,src/grading/tasks/alone.py:f"})
    assert paths.keys() == {"reward-code-2/alone.py", *(f"reward-code/grading/{name}" for name in needed)}
    test, _ = preview_record({"question": "?"}, "src/grading/tasks/r.py:f")
    assert [each["rewards"] for each in test["completions"]] == [{"f": 14}, {"f": 0}]


def test_a_rewards_subprocess_can_import_its_package():
    code = """import subprocess, sys
from . import worker
def f(completions, **_):
    return [subprocess.call([sys.executable, "-m", "graders.worker"])] * len(completions)
"""
    write_files({"src/graders/__init__.py": "", "src/graders/worker.py": "", "src/graders/own.py": code})
    test, _ = preview_record({"question": "?"}, "src/graders/own.py:f")
    assert test["completions"][0]["rewards"] == {"f": 0}


def test_a_clone_uploads_its_new_reward_files(sdk):  # noqa: F811
    first = sdk.finetune("base", "prompts.jsonl", objective="grpo", reward="code/settings.py:correct")
    params = first["spec"]["params"]
    write_files({"code/data/bonus.txt": "3"})
    changes = {"params": params | {"reward": [*params["reward"], "exact", "code/settings.py:divides"]}}
    for is_dry_run in (True, False):
        spec = sdk.clone(first["id"], changes, is_dry_run)["spec"]
        assert spec["params"]["reward"] == [*params["reward"], "exact", "reward-code-2/settings.py:divides"]
        assert spec["data"].items() > first["spec"]["data"].items()
        assert spec["data"]["reward-code-2/data/bonus.txt"] != spec["data"]["reward-code/data/bonus.txt"]
    with pytest.raises(client.MusterError, match=pattern("reward_not_cloned", file="absent.py")):
        sdk.clone(first["id"], {"params": params | {"reward": ["absent.py:f"]}})
