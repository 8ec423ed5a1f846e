"""The extension points of the fine-tuning recipe: a copy of it is edited as the contributor guides say."""

import json
import re
import shutil
import subprocess
import sys
import textwrap

import pytest

from service.settings import ROOT
from tests.support.datasets.tiny_chat_model import write_model
from workers.recipes.finetune import FOLDER

pytestmark = pytest.mark.slow
PROBE = """
import json, sys
import workers.recipes
workers.recipes.__path__ = [sys.argv[1]]

import api.finetune_options as recipe
found = {"loaded": sorted({"mindspore", "numpy"} & sys.modules.keys())}

import jinja2
from typer.testing import CliRunner
from api.cli.__main__ import app
from api.finetune.request import FinetuneRequest
from service.planning.configs import parse_config
from service.settings import ROOT

web = ROOT / "api" / "web"
base = jinja2.DictLoader({"base.html": "{% block main %}{% endblock %}"})
loaders = [base, jinja2.FileSystemLoader(web / "templates")]
form = jinja2.Environment(loader=jinja2.ChoiceLoader(loaders), autoescape=True).get_template("finetune.html")
words = json.loads((web / "words" / "finetune.json").read_bytes())
for index, lang in enumerate(["en", "zh"]):
    found[lang] = form.render(recipe=recipe, lang=lang, t={key: texts[index] for key, texts in words.items()})
found["rest"] = FinetuneRequest.model_json_schema()["properties"]
config = json.load(open("variant/config.json")) | {"num_key_value_heads": 1}
found["weights"] = [parse_config(config, {"model_type": name}, 8).model.weights for name in ("my_llama", "qwen2")]
found["default_weights"] = parse_config({"model_type": "my_llama"}, {}, 8).model.weights
for line in sys.argv[2:]:
    found[line] = CliRunner().invoke(app, ["finetune", *line.split(), "--dry-run"], env={"COLUMNS": "200"}).output
print(json.dumps(found))
"""
COMMANDS = {
    "help": "--help",
    "variant": "variant chats.jsonl --json --adam-epsilon 0.001",
    "window": "variant chats.jsonl --set params.config.sliding_window=8",
    "unknown_family": "variant chats.jsonl --set params.config.model_type=gpt2",
    "bad_option": "variant chats.jsonl --adam-epsilon 1",
    "objective": "variant preferences.jsonl --json --objective chosen",
    "packed": "variant preferences.jsonl --objective chosen --pack",
    "unknown_objective": "variant chats.jsonl --objective other",
}


def read_examples():
    return re.findall(r"```python\n(.*?)```", (ROOT / "docs/contributing/extending.md").read_text("utf-8"), re.DOTALL)


def insert_after(path, marker, text):
    before, found, after = path.read_text("utf-8").partition(marker)
    assert found
    path.write_text(before + found + text + after, "utf-8")


@pytest.fixture(scope="module")
def extended(tmp_path_factory):
    """Add a family in two files, an objective in two, and an option in one. Return what the interfaces show."""
    work = tmp_path_factory.mktemp("extended")
    recipe = shutil.copytree(FOLDER, work / "recipes" / "finetune")
    family, option, objective, *_ = read_examples()
    for package, name, source in (("models", "my_llama", family), ("objectives", "chosen", objective)):
        (recipe / package / f"{name}.py").write_text(source, "utf-8")
        insert_after(recipe / package / "__init__.py", "MODULES = (", f'"{name}",')
    insert_after(recipe / "option_groups/training.py", "    ] = 0.999\n", textwrap.indent(option, "    "))

    write_model(work / "variant", model_type="my_llama", architectures=["MyLlamaForCausalLM"], sliding_window=None)
    for name, answers in (("chats", {"completion": "yes"}), ("preferences", {"chosen": "good", "rejected": "bad"})):
        (work / f"{name}.jsonl").write_text(json.dumps({"prompt": "Q", **answers}))
    command = [sys.executable, "-c", PROBE, str(recipe.parent), *COMMANDS.values()]
    environ = {"PYTHONPATH": str(ROOT), "MUSTER_HOME": str(work / "home")}
    found = json.loads(subprocess.run(command, cwd=work, env=environ, stdout=subprocess.PIPE, check=True).stdout)
    return found | {name: found[line] for name, line in COMMANDS.items()}


def test_the_registries_load_neither_mindspore_nor_numpy(extended):
    assert extended["loaded"] == []


def test_a_family_reaches_the_checks_the_help_and_the_planner(extended):
    assert json.loads(extended["variant"])["preview"]["sample"]
    assert "sliding_window is 8" in extended["window"]
    assert "'my_llama'" in extended["unknown_family"]
    assert all("MyLlama" in extended[name] for name in ("help", "en", "zh"))
    variant, with_the_same_biases = extended["weights"]
    assert variant == with_the_same_biases
    assert extended["default_weights"] > variant


def test_an_option_reaches_the_command_the_request_and_the_form(extended):
    assert re.search(r"--adam-epsilon .*second moment \(default: 1e-08\)", extended["help"])
    assert json.loads(extended["variant"])["spec"]["params"]["adam_epsilon"] == 0.001
    assert "--adam-epsilon is 1.0" in extended["bad_option"]
    assert {"type": "number"} in extended["rest"]["adam_epsilon"]["anyOf"]
    for language, hint in (("en", "second moment"), ("zh", "二阶矩")):
        assert re.search(rf'name="adam_epsilon".* placeholder="1e-08">\s*<small.*{hint}', extended[language])


def test_an_objective_decides_how_the_preflight_reads_the_data(extended):
    sample = json.loads(extended["objective"])["preview"]["sample"]
    assert [span["text"] for span in sample if span["is_trained"]] == ["good</s>"]
    assert "--pack is True" in extended["packed"]
    assert "'chosen'" in extended["unknown_objective"]
    assert re.search(r"--objective .*chosen", extended["help"])
