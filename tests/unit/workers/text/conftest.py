"""A byte-level tokenizer folder, and a private data cache."""

import json

import pytest
from tokenizers import Tokenizer, decoders, models, pre_tokenizers, processors

from workers.program import Context
from workers.rank_hooks import RankHooks
from workers.text import loader

TEMPLATE = "{{ bos_token }}{% for m in messages %}<{{ m.role }}>{{ m.content }}<end>\n{% endfor %}"
GENERATION_PROMPT = "{{ '<assistant>' if add_generation_prompt }}"


@pytest.fixture(autouse=True)
def private_cache(tmp_path, monkeypatch):
    monkeypatch.setenv("MUSTER_DATA_CACHE", str(tmp_path / "cache"))


@pytest.fixture
def model(tmp_path):
    return write_tokenizer(tmp_path / "model")


def write_tokenizer(folder):
    """Write a tokenizer that adds BOS, trims offsets, and has padding and truncation stored, as published ones do."""
    tokens = [*sorted(pre_tokenizers.ByteLevel.alphabet()), "Ġy"]
    tokenizer = Tokenizer(models.BPE({token: index for index, token in enumerate(tokens)}, [("Ġ", "y")]))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    tokenizer.add_special_tokens(["<s>", "</s>", "<end>", "<wait>"])
    adds_bos = processors.TemplateProcessing("<s> $A", special_tokens=[("<s>", tokenizer.token_to_id("<s>"))])
    tokenizer.post_processor = processors.Sequence([processors.ByteLevel(trim_offsets=True), adds_bos])
    tokenizer.enable_truncation(8)
    tokenizer.enable_padding(length=300)
    folder.mkdir()
    tokenizer.save(str(folder / "tokenizer.json"))
    config = {"bos_token": {"content": "<s>"}, "eos_token": "</s>", "chat_template": TEMPLATE + GENERATION_PROMPT}
    (folder / "tokenizer_config.json").write_text(json.dumps(config))
    return folder


@pytest.fixture
def ctx(tmp_path):
    return Context(0, {}, tmp_path, RankHooks(text_loader=loader))


def read_records(paths, fields=()):
    return loader.read_records(paths, fields, loader.TextOptions(1), [])


def list_codes(notes):
    """Return the codes of the notes after the summary."""
    return [note.parts["kind"] for note in notes[1:]]


def write_records(folder, *records):
    (path := folder / "data.jsonl").write_text("".join(json.dumps(record) + "\n" for record in records))
    return path


def chat(*texts):
    return {"messages": [{"role": ("user", "assistant")[i % 2], "content": text} for i, text in enumerate(texts)]}
