"""Token files without a manifest: the comparison of their end token with the tokenizer, and the decoded samples."""

import json
import re
from functools import partial
from types import SimpleNamespace

import msgspec
import numpy as np
import pytest
from typer.testing import CliRunner

from api.cli.__main__ import app
from api.finetune.preflight import run_preflight
from api.finetune.report import Refusal
from api.finetune.source_checks import SourceAccess
from tests.support.datasets.tiny_chat_model import CONFIG, write_model
from tests.support.datasets.tiny_corpus import END, write_source
from tests.support.datasets.token_sources import read_catalog
from tests.support.messages import has_code, pattern
from tests.unit.workers.tokens.corpora import join, refused, write_pair
from workers.common.messages.reason import kind_of
from workers.common.spec.model import JobFields
from workers.common.wire.hub_access import HubAccess
from workers.program import Context
from workers.rank_hooks import RankHooks
from workers.recipes.finetune.parsing import read_params
from workers.recipes.finetune.pretraining import select_strictness
from workers.text.tokenizer import Tokenizer
from workers.tokens.dataset import load_dataset
from workers.tokens.pinning import JobFiles
from workers.tokens.vocabulary import match_tokenizer

pytestmark = pytest.mark.slow
TEXT = "<b>你好</b> [/x]\x1b[2J\u202e\r\n"
"""Markup, a command that clears a terminal, and a change of the writing direction."""
ORDINARY = 200
TURN = 257
SPACES = 258


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    folder = tmp_path_factory.mktemp("foreign")
    path = write_model(folder / "base", vocab_size=300) / "tokenizer.json"
    content = json.loads(path.read_bytes())
    [added] = content["added_tokens"]
    content["added_tokens"].append(added | {"id": TURN, "content": "<turn>"})
    content["added_tokens"].append(added | {"id": SPACES, "content": "   ", "special": False})
    path.write_text(json.dumps(content))
    (folder / "small.json").write_text(json.dumps(CONFIG | {"vocab_size": 300}))
    write_source(folder / "listed", path.parent, 1)
    [tokens] = Tokenizer(path.parent).encode_batch([TEXT])
    for name, end in {"own": END, "chat": TURN, "foreign": ORDINARY, "spaces": SPACES, "large": 50256}.items():
        write_pair(folder / name, [[*tokens, end]] * 9)
        np.save(folder / f"{name}-array.npy", join([[*tokens, end]] * 9))
    return folder


@pytest.fixture(autouse=True)
def workspace(files, tmp_path, monkeypatch):
    monkeypatch.chdir(files)
    monkeypatch.setenv("MUSTER_HOME", str(tmp_path / "home"))


def run_dry(line):
    words = f"pretrain {line} --length 10 --batch-size 1 --validation-samples 0 --steps 9 --dry-run".split()
    return CliRunner().invoke(app, words, env={"COLUMNS": "400"})


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("base foreign", pattern("source_end_ordinary", source="foreign", token=ORDINARY)),
        ("base foreign --no-mask-documents", pattern("source_end_ordinary")),
        ("base spaces", pattern("source_end_ordinary", text="'   '")),
        ("base own foreign", pattern("source_end_ordinary", source="foreign")),
        ("small.json listed foreign", pattern("source_end_ordinary", source="foreign")),
        ("small.json own foreign", pattern("sources_two_end_tokens", token=ORDINARY, theirs=END)),
        (f"base foreign-array.npy --end-token {ORDINARY}", pattern("source_end_ordinary")),
        (f"base foreign-array.npy --end-token {END}", pattern("tokens_end_missing", token=END)),
    ],
)
def test_an_end_token_that_does_not_fit_is_refused_unless_the_check_is_off(line, message):
    for option, exit_code in {"": 3, "--no-check-tokens": 0}.items():
        result = run_dry(f"{line} {option}")
        assert (result.exit_code, bool(re.search(message, result.output))) == (exit_code, True), result.output


def test_an_end_token_beyond_the_vocabulary_blames_the_files():
    assert has_code(run_dry("base large").output, "source_end_undefined", token=50256)


def test_two_special_tokens_get_only_a_warning():
    for line, is_noted in {"base own chat": True, "base own listed": False}.items():
        result = run_dry(line)
        assert (result.exit_code, has_code(result.output, "sources_two_end_tokens")) == (0, is_noted), result.output


def test_the_dry_run_shows_each_sources_text_without_control_characters():
    line = "base own array=own-array.npy --end-token 256"
    sources = json.loads(run_dry(f"{line} --json").stdout)["preview"]["plan"]["sources"]
    assert [source["sample"][: 2 * len(TEXT) + 4] for source in sources] == [f"{TEXT}</s>{TEXT}"] * 2
    assert "\nown: '<b>你好</b> [/x]\\x1b[2J\\u202e\\r\\n</s><b>" in run_dry(line).output
    [source] = json.loads(run_dry("small.json own --json").stdout)["preview"]["plan"]["sources"]
    assert source["sample"] is None


def test_a_branch_keeps_its_parents_sources_but_adds_no_foreign_one(files):
    def check(parent, added):
        sources = {name: str(files / name) for name in (parent, added)}
        params = {"objective": "pretrain", "model": str(files / "base"), "sources": sources, "length": 4}
        fields = {"name": "a", "program": "program:build", "bundle": "0" * 64, "shard_batch": 1, "steps": 1}
        spec = JobFields.model_validate(fields | {"params": params | {"validation_samples": 0}})
        access = JobFiles({})
        record = msgspec.json.encode(read_catalog(files / parent, {})).decode()
        inherited = {access.name_corpus([access.locate(sources[parent])]): record}
        return run_preflight(spec, {}, HubAccess({}), None, SourceAccess(inherited=inherited))

    assert check("foreign", "own").plan
    with pytest.raises(Refusal, match=pattern("source_end_ordinary", source="foreign")):
        check("own", "foreign")


def test_a_job_refuses_only_if_its_program_asks_for_that(files):
    """The program of a stored job does not."""
    access = JobFiles({})
    hooks = RankHooks(
        load_tokens=partial(load_dataset, access), match_tokenizer=partial(match_tokenizer, locate=access.locate)
    )
    context = Context(0, {}, files, hooks)
    sources = {"web": context.token_dataset(files / "foreign", length=4)}
    tokenizer = SimpleNamespace(folder=files / "base", name="base")
    assert context.match_tokenizer(sources, tokenizer).end_tokens == (ORDINARY,)
    assert kind_of(hooks.notes[-1]) == "source_end_ordinary"
    params = read_params({"objective": "pretrain", "model": "base", "sources": {"web": "/web"}})
    with refused("source_end_ordinary"):
        context.match_tokenizer(sources, tokenizer, **select_strictness(context, params))
    old_context = SimpleNamespace(match_tokenizer=lambda _sources, _tokenizer, _vocab_size: None)
    assert select_strictness(old_context, params) == {}
