"""Prompts, sampling, streaming and chats, with a scripted model in place of MindSpore."""

import io
import json
import shutil
import sys
from types import SimpleNamespace

import numpy as np
import pytest
from tokenizers import Tokenizer, decoders, models

from api.cli.full.completions import ChatSession, check_sampling, print_completions, read_sampling, run_chat
from service.settings import ROOT
from tests.support.datasets.tiny_chat_model import VOCABULARY, write_model
from tests.support.messages import has_code, pattern
from workers.common.errors import ProgramError
from workers.inference import process
from workers.inference.chat_tokenizer import ChatTokenizer
from workers.inference.decoding import Completion, generate_tokens
from workers.inference.folder import ModelFiles
from workers.inference.sampling import TokenSampling
from workers.text.chat_settings import ChatSettings
from workers.text.prompts import Prompt, read_evaluation_prompts, read_prompts

USER = {"role": "user", "content": "你好, a"}


class Scripted:
    """Gives the same answer to each prompt, and notes the prompts."""

    context = 200

    def __init__(self, folder, answer):
        self.tokenizer = Tokenizer.from_file(str(folder / "tokenizer.json"))
        self.prompts = []
        self.pending = []
        self.answer = self.tokenizer.encode(answer).ids

    def compute_logits(self, ids):
        if not self.pending:
            self.prompts.append(self.tokenizer.decode(ids, skip_special_tokens=False))
            self.pending = list(self.answer)
        return np.eye(VOCABULARY)[self.pending.pop(0)]


@pytest.fixture
def folder(tmp_path):
    return write_model(tmp_path / "model")


@pytest.mark.parametrize(("limit", "text", "is_truncated"), [(99, "a你🙂é", False), (6, "a你", True)])
def test_the_stream_has_only_whole_characters(folder, limit, text, is_truncated):
    completion = Completion(
        Scripted(folder, "a你🙂é</s>b"), ChatTokenizer(folder), Prompt([USER]), TokenSampling(limit)
    )
    assert (list(completion), completion.is_truncated) == (list(text), is_truncated)


def test_the_stream_keeps_the_spaces_and_bytes_of_sentencepiece(tmp_path):
    tokenizer = Tokenizer(models.BPE({"▁a": 0, "<0xE4>": 1, "<0xBD>": 2, "<0xA0>": 3}, [], byte_fallback=True))
    steps = [decoders.Replace("▁", " "), decoders.ByteFallback(), decoders.Fuse(), decoders.Strip(" ", 1)]
    tokenizer.decoder = decoders.Sequence(steps)
    tokenizer.save(str(tmp_path / "tokenizer.json"))
    assert list(ChatTokenizer(tmp_path).stream_text([0], [0, 1, 2, 3, 1, 2, 3, 0])) == [" a", "你", "你", " a"]


def test_the_stop_tokens_of_the_export_end_an_answer(folder):
    model = Scripted(folder, "ab!c</s>")
    (folder / "generation_config.json").write_text(json.dumps({"eos_token_id": [model.answer[2]]}))
    assert "".join(Completion(model, ChatTokenizer(folder), Prompt([USER]), TokenSampling(9))) == "ab"


def test_each_model_of_a_chat_has_its_own_history(folder, monkeypatch, capsys):
    both = {"model": Scripted(folder, "new</s>"), "base": Scripted(folder, "old</s>")}
    monkeypatch.setattr(sys, "stdin", io.StringIO("a\n\nb\n/clear\nc\n"))
    run_chat(ChatSession(both, ChatTokenizer(folder, given=ChatSettings("S")), TokenSampling(9)))
    assert capsys.readouterr().out == "model: new\nbase: old\n" * 3
    assert both["base"].prompts[1:] == [
        "system:\nS</s>user:\na</s>assistant:\nold</s>user:\nb</s>assistant:\n",
        "system:\nS</s>user:\nc</s>assistant:\n",
    ]


@pytest.mark.parametrize(
    ("options", "weights"),
    [
        ({"temperature": 0.5}, [4, 16, 1, 9]),
        ({"temperature": 1, "top_p": 0.75}, [2, 4, 0, 3]),
        ({"temperature": 1, "top_p": 0.75, "top_k": 3}, [0, 4, 0, 3]),
    ],
)
def test_sampling_follows_the_filtered_distribution(options, weights):
    rng = np.random.default_rng(0)
    logits = np.log([2, 4, 1, 3])
    counts = np.bincount([TokenSampling(1, **options).select_token(logits, [0], rng) for _ in range(3000)])
    np.testing.assert_allclose(counts / 3000, np.divide(weights, sum(weights)), atol=0.025)


def test_the_seed_decides_the_sample_and_the_context_limits_it(folder):
    model = Scripted(folder, "a")
    first, again, other = (
        list(generate_tokens(model, [1] * 190, TokenSampling(99, 1, seed=seed))) for seed in (1, 1, 2)
    )
    assert first == again != other
    assert len(first) == 10
    with pytest.raises(ProgramError, match=pattern("generate_context")):
        next(generate_tokens(model, [1] * 200, TokenSampling(1)))


@pytest.mark.parametrize(
    "options",
    [{"seed": 0}, {"temperature": float("nan")}, {"temperature": 1, "top_p": 0}, {"repetition_penalty": 0}],
)
def test_invalid_or_ineffective_sampling_options_are_refused(options):
    with pytest.raises(ValueError, match=r"^--"):
        read_sampling(check_sampling(options))


@pytest.mark.parametrize("case", json.loads((ROOT / "tests/numerics/finetune/sampling.json").read_bytes()))
def test_a_generation_config_gives_the_probabilities_of_transformers(tmp_path, capsys, case):
    (tmp_path / "generation_config.json").write_text(json.dumps(case["config"]))
    tokens, weights = read_sampling({}, tmp_path).list_candidates(np.float32(case["logits"]), case["ids"])
    assert sorted(tokens) == np.flatnonzero(case["probabilities"]).tolist()
    np.testing.assert_allclose(weights / weights.sum(), np.take(case["probabilities"], tokens), atol=1e-6)
    assert capsys.readouterr().err == ""


def test_options_override_a_generation_config_and_its_other_settings_are_named(tmp_path, capsys):
    assert read_sampling({}, tmp_path) == TokenSampling(256)
    assert has_code(capsys.readouterr().err, "generate_config_absent")
    config = {"do_sample": True, "top_k": 20, "max_new_tokens": 9, "num_beams": 1, "no_repeat_ngram_size": 3}
    (path := tmp_path / "generation_config.json").write_text(json.dumps(config))
    assert read_sampling({"top_k": 5, "seed": 2}, tmp_path) == TokenSampling(9, temperature=1, top_k=5, seed=2)
    assert has_code(capsys.readouterr().err, "generate_config_unapplied", names="no_repeat_ngram_size$")
    assert read_sampling({"temperature": 0}, tmp_path) == TokenSampling(9)
    assert has_code(capsys.readouterr().err, "generate_config_unapplied", names="top_k, no_repeat_ngram_size")
    path.write_text(json.dumps(config | {"top_p": "high"}))
    with pytest.raises(ProgramError, match=pattern("generate_config_value", name="top_p")):
        read_sampling({}, tmp_path)


def test_the_repetition_penalty_covers_the_answer_so_far():
    model = SimpleNamespace(context=9, compute_logits=lambda ids: np.float32([4, 3, 2.5, 1]))
    assert list(generate_tokens(model, [0], TokenSampling(3, repetition_penalty=2))) == [1, 2, 0]


@pytest.mark.parametrize(("thinks", "shown"), [(None, "False"), (True, "True")])
def test_a_record_sets_template_variables_and_its_other_fields_are_named(folder, tmp_path, capsys, thinks, shown):
    (folder / "chat_template.jinja").write_text("{{ messages[0].content }} {{ enable_thinking }}")
    record = {"prompt": "Q", "answer": "A", "options": ["a"], "chat_template_kwargs": {"enable_thinking": False}}
    (path := tmp_path / "prompts.jsonl").write_text(json.dumps(record))
    model = Scripted(folder, "a</s>")
    prompts = [prompt.with_system(None) for prompt in read_prompts(path)]
    print_completions(
        ChatSession({"model": model}, ChatTokenizer(folder, thinks=thinks), TokenSampling(9)), prompts, as_json=True
    )
    assert model.prompts == [f"Q {shown}"]
    assert has_code(capsys.readouterr().err, "generate_fields_ignored", fields="options")


@pytest.mark.parametrize(("encoding", "written"), [("utf-8", "你🙂"), ("ascii", r"\u4f60\ud83d\ude42")])
def test_json_output_has_readable_chinese_but_no_control_characters(folder, monkeypatch, encoding, written):
    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(output := io.BytesIO(), encoding))
    session = ChatSession({"model": Scripted(folder, "你🙂\x9b\u2028</s>")}, ChatTokenizer(folder), TokenSampling(99))
    print_completions(session, [Prompt([USER])], as_json=True)
    assert rf'"{written}\u009b\u2028"' in output.getvalue().decode()


def test_an_adapter_has_its_own_template_and_the_stop_tokens_of_its_base(folder, tmp_path):
    (folder / "generation_config.json").write_text('{"eos_token_id": [7, 8]}')
    (folder / "chat_template.jinja").write_text("base")
    (adapter := tmp_path / "adapter").mkdir()
    shutil.copy(folder / "tokenizer.json", adapter)
    (adapter / "tokenizer_config.json").write_text('{"eos_token": "</s>", "chat_template": "own"}')
    for stops in ({7, 8, 256}, {7, 8, 9, 256}):
        with ModelFiles(folder, adapter).opening_tokenizer() as tokenizer:
            chat_tokenizer = ChatTokenizer(tokenizer)
        assert chat_tokenizer.stop_tokens == stops
        assert "".join(chat_tokenizer.stream_text([], chat_tokenizer.encode(Prompt([USER])))) == "own"
        (adapter / "generation_config.json").write_text('{"eos_token_id": 9}')


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("a.txt", "\ufeff你好, a\r\n\r\n"),
        ("a.csv", 'Question;answer\n"你好, a";x\n'),
        ("a.jsonl", json.dumps({"prompt": USER["content"], "chosen": "x", "rejected": "y"})),
        ("a.jsonl", json.dumps({x: [USER, {"role": "assistant", "content": x}] for x in ("chosen", "rejected")})),
        ("a.json", json.dumps([{"messages": [USER, {"role": "assistant", "content": "x"}]}])),
    ],
)
def test_prompts_are_read_without_their_answers(tmp_path, name, text):
    (tmp_path / name).write_text(text)
    assert read_prompts(tmp_path / name) == [Prompt([USER])]


@pytest.mark.parametrize(
    ("text", "code"), [('{"prompt": " "}', "generate_no_prompt"), ("a\n" * 17, "answers_too_many")]
)
def test_bad_prompts_are_refused(tmp_path, text, code):
    (tmp_path / "a.txt").write_text(text)
    with pytest.raises(ProgramError, match=pattern(code)):
        read_evaluation_prompts(tmp_path / "a.txt")


@pytest.mark.parametrize(
    ("script", "seconds", "code"),
    [
        ("exit 1", 60, "answers_failed"),
        ("kill -9 $$", 60, "answers_killed"),
        ("exec sleep 60", 0, "answers_timeout"),
    ],
)
def test_a_failed_process_gives_a_reason_instead_of_an_exception(tmp_path, monkeypatch, script, seconds, code):
    (python := tmp_path / "python").write_text(f"#!/bin/sh\n{script}\n")
    python.chmod(0o755)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "executable", str(python))
    monkeypatch.setattr(process, "MAX_SECONDS", seconds)
    answers, why = process.generate_completions(process.CompletionRequest(None, 0, ""), lambda: None)
    assert not answers
    assert has_code(why, code)
