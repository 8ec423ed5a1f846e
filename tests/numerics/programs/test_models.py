"""The examples converge and match an independent MindSpore script."""

import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from service.settings import ROOT
from tests.support.fork_servers import SERVERS
from tests.support.messages import pattern
from tests.support.ranks.runs import DIGITS, GPT, train, train_wrapped
from workers.common.errors import ProgramError
from workers.common.local_spec import read_spec
from workers.common.storage.backends import open_storage
from workers.common.storage.checkpoints.loading import load_newest
from workers.data.digests import data_digest
from workers.data.feed import Feed
from workers.local import run_local
from workers.program import Program

TINY = ROOT / "tests" / "programs" / "tiny"
pytestmark = [pytest.mark.mindspore, pytest.mark.slow]


def test_plain_mindspore_agrees_over_twenty_steps(tmp_path: Path) -> None:
    target = tmp_path / "reference.npz"
    script = ROOT / "tests/numerics/programs/reference.py"
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    environment |= {"GLOG_v": "3", "ONEDNN_MAX_CPU_ISA": "AVX2"}  # avoids the slow reference convolution
    subprocess.run([sys.executable, "-P", str(script), str(target)], check=True, cwd=tmp_path, env=environment)
    plain = {"dropout": 0.0, "momentum": 0.02}
    train_wrapped(DIGITS, 1, tmp_path / "ours", wrap=plain, epochs=None, steps=20)
    loaded = load_newest(open_storage(str(tmp_path / "ours" / "storage")), "local", below=2)
    assert loaded.step == 20
    with np.load(target) as reference:
        assert len(reference.files) == 14
        for name in reference.files:
            ours = loaded.tensors[name]
            theirs = reference[name]
            distance = np.linalg.norm(ours - theirs) / np.linalg.norm(theirs)
            assert distance <= 1e-5, f"{name} is {distance:.1e} away"


def trigram_loss(training: np.ndarray, held_out: np.ndarray, letters: int) -> float:  # type: ignore[type-arg]
    """Held-out loss (nats a character) of a trigram model that backs off to bigrams and unigrams."""
    three = np.zeros((letters, letters, letters))
    np.add.at(three, (training[:-2], training[1:-1], training[2:]), 1)
    two = three.sum(0)
    one = two.sum(0)
    unigram = (one + 0.1) / (one.sum() + 0.1 * letters)
    bigram = (two + 20 * unigram) / (two.sum(1, keepdims=True) + 20)
    trigram = (three + 10 * bigram[None]) / (three.sum(2, keepdims=True) + 10)
    return float(-np.log(trigram[held_out[:-2], held_out[1:-1], held_out[2:]]).mean())


@pytest.mark.endurance
def test_the_gpt_is_better_than_a_trigram_model(tmp_path: Path) -> None:
    from pydoc_data.topics import topics

    whole = "\n".join(topics[name] for name in sorted(topics))
    alphabet = {letter: code for code, letter in enumerate(sorted(set(whole)))}
    codes = np.array([alphabet[letter] for letter in whole])
    border = len(codes) * 9 // 10
    rival = trigram_loss(codes[:border], codes[border:], len(alphabet))
    ended = train(GPT, 2, tmp_path, steps=1000)  # the example's 800 steps only match the trigram model
    assert rival < 1.75, "a trigram model worth beating"
    assert ended.result.evaluation["eval_loss"] < rival


@pytest.mark.endurance
def test_the_digits_reach_97_percent(tmp_path: Path) -> None:
    ended = train(DIGITS, 2, tmp_path)
    assert ended.result.evaluation["eval_accuracy"] >= 0.97


def test_in_place_gradient_updates_do_not_affect_peers(tmp_path: Path) -> None:
    """A slow peer may still be reading the all-reduce result while this rank runs its update."""
    spec = read_spec(TINY) | {"epochs": None, "steps": 20, "params": {"fault": "clip", "width": 8192}}
    ended = [run_local(spec, TINY, ranks, tmp_path / str(ranks), servers=SERVERS).result for ranks in (1, 2)]
    assert len({result.weights_sha256 for result in ended}) == 1


class Items:
    """Every supported item type, recreated on each access."""

    def __init__(self, last: Any) -> None:
        self.last = last

    def __len__(self) -> int:
        return 3

    def __getitem__(self, index: int) -> Any:
        return {"x": np.arange(3.0) + index, "text": "词", "nested": [1, (2.5, None, b"x")], "last": self.last}


def test_data_digest_depends_on_content_not_addresses() -> None:
    digests = [
        data_digest(Feed(Items(last), Program(None, list, ()), 1), 1)
        for last in (np.array(["a", None], dtype=object), np.array(["a", None], dtype=object), "b")
    ]
    assert digests[0] == digests[1] != digests[2]
    with pytest.raises(ProgramError, match=pattern("refused_item", type="object")):
        data_digest(Feed(Items(object()), Program(None, list, ()), 1), 1)
