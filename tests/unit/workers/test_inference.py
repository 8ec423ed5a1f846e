"""Prompts, sampling, streaming and chats, with a scripted model in place of MindSpore."""

import io
import json
import sys

import numpy as np
import pytest
from tokenizers import Tokenizer, decoders, models

from api.cli.full.answering import Session, read_sampling, run_chat
from tests.messages import has_code, pattern
from tests.tiny_chat_model import VOCABULARY, write_model
from workers.common.errors import ProgramError
from workers.inference import process
from workers.inference.codec import Codec
from workers.inference.decoding import Completion, generate_tokens
from workers.inference.prompts import Prompt, read_evaluation_prompts, read_prompts
from workers.inference.sampling import Sampling

USER = {"role": "user", "content": "你好, a"}


class Scripted:
    """Gives the same answer to each prompt, and notes the prompts."""

    context = 200

    def __init__(self, folder, answer):
        self.tokenizer, self.prompts, self.pending = Tokenizer.from_file(str(folder / "tokenizer.json")), [], []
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
    completion = Completion(Scripted(folder, "a你🙂é</s>b"), Codec(folder), Prompt([USER]), Sampling(limit))
    assert (list(completion), completion.is_truncated) == (list(text), is_truncated)


def test_the_stream_keeps_the_spaces_and_bytes_of_sentencepiece(tmp_path):
    tokenizer = Tokenizer(models.BPE({"▁a": 0, "<0xE4>": 1, "<0xBD>": 2, "<0xA0>": 3}, [], byte_fallback=True))
    steps = [decoders.Replace("▁", " "), decoders.ByteFallback(), decoders.Fuse(), decoders.Strip(" ", 1)]
    tokenizer.decoder = decoders.Sequence(steps)
    tokenizer.save(str(tmp_path / "tokenizer.json"))
    assert list(Codec(tmp_path).stream_text([0], [0, 1, 2, 3, 1, 2, 3, 0])) == [" a", "你", "你", " a"]


def test_the_stop_tokens_of_the_export_end_an_answer(folder):
    model = Scripted(folder, "ab!c</s>")
    (folder / "generation_config.json").write_text(json.dumps({"eos_token_id": [model.answer[2]]}))
    assert "".join(Completion(model, Codec(folder), Prompt([USER]), Sampling(9))) == "ab"


def test_each_model_of_a_chat_has_its_own_history(folder, monkeypatch, capsys):
    both = {"model": Scripted(folder, "new</s>"), "base": Scripted(folder, "old</s>")}
    monkeypatch.setattr(sys, "stdin", io.StringIO("a\n\nb\n/clear\nc\n"))
    run_chat(Session(both, Codec(folder), Sampling(9)), "S")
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
    rng, logits = np.random.default_rng(0), np.log([2, 4, 1, 3])
    counts = np.bincount([Sampling(1, **options).select_token(logits, rng) for _ in range(3000)])
    np.testing.assert_allclose(counts / 3000, np.divide(weights, sum(weights)), atol=0.025)


def test_the_seed_decides_the_sample_and_the_context_limits_it(folder):
    model = Scripted(folder, "a")
    first, again, other = (list(generate_tokens(model, [1] * 190, Sampling(99, 1, seed=seed))) for seed in (1, 1, 2))
    assert first == again != other
    assert len(first) == 10
    with pytest.raises(ProgramError, match=pattern("generate_context")):
        next(generate_tokens(model, [1] * 200, Sampling(1)))


@pytest.mark.parametrize(("temperature", "options"), [(0, {"seed": 0}), (float("nan"), {}), (1, {"top_p": 0})])
def test_invalid_or_ineffective_sampling_options_are_refused(temperature, options):
    with pytest.raises(ValueError, match=r"^--"):
        read_sampling(1, temperature, **options)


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
    answers, why = process.generate_answers(process.Request(None, 0, ""), lambda: None)
    assert not answers
    assert has_code(why, code)
