"""Bitwise reproducibility across rank counts, aborted steps and reused processes."""

from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from tests.support.ranks.runs import DIGITS, GPT, train, train_wrapped
from workers.local import LocalResult
from workers.numerics.sampling import Sampling
from workers.numerics.state import State, ids_digest, pack_sample_ids

pytestmark = [pytest.mark.mindspore]
SHORT: dict[Path, dict[str, Any]] = {DIGITS: {"epochs": 3}, GPT: {"steps": 4}}
"""Digits runs 36 steps, with a partial micro-batch at the end of each epoch. The GPT runs four steps."""


@cache
def trained(code: Path, ranks: int, folder: Path) -> LocalResult:
    """Return an uninterrupted run, cached across tests."""
    return train(code, ranks, folder / f"{code.name}-{ranks}", **SHORT[code])


def alone(code: Path, folder: Path) -> LocalResult:
    """Return the single-rank baseline that every other run must match."""
    return trained(code, 1, folder)


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("numerics")


def full(*values: Any) -> Any:
    """Mark a case as endurance-only."""
    return pytest.param(*values, marks=pytest.mark.endurance)


@pytest.mark.endurance
@pytest.mark.parametrize(
    ("code", "ranks"),
    [(code, ranks) for code in (DIGITS, GPT) for ranks in (2, 3, 4)],
    ids=lambda value: getattr(value, "name", value),
)
def test_any_number_of_ranks_gives_the_same_weights(code: Path, ranks: int, shared: Path) -> None:
    ended = trained(code, ranks, shared)
    assert ended.result.weights_sha256 == alone(code, shared).result.weights_sha256
    assert ended.result.ledger == alone(code, shared).result.ledger
    assert ended.result.evaluation == alone(code, shared).result.evaluation


@pytest.mark.endurance
@pytest.mark.parametrize("ranks", [1, 2, 3, 4])
def test_a_process_that_trained_something_else_gives_the_same_weights(ranks: int, tmp_path: Path, shared: Path) -> None:
    ended = train_wrapped(DIGITS, ranks, tmp_path, wrap={"used": True}, **SHORT[DIGITS])
    assert ended.result.weights_sha256 == alone(DIGITS, shared).result.weights_sha256


@pytest.mark.endurance
def test_a_used_process_gives_the_same_gpt(tmp_path: Path, shared: Path) -> None:
    ended = train_wrapped(GPT, 2, tmp_path, wrap={"used": True}, **SHORT[GPT])
    assert ended.result.weights_sha256 == alone(GPT, shared).result.weights_sha256


ABORTS = [
    ["FETCH", 2],
    ["COMPUTE", 4],
    ["SEND", 6],
    ["GATHER", 8],
    ["APPLY", 10],
    ["IDLE", 20],
    ["FETCH", 23],
    ["SEND", 23],
]


@pytest.mark.parametrize(("ranks", "transfer_mode"), [full(1, ""), full(2, ""), (3, ""), full(2, "copied")])
def test_step_aborted_and_repeated_at_every_point_preserves_the_weights(
    ranks: int, transfer_mode: str, tmp_path: Path, shared: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Every rank aborts the step once at each point. Step 23 ends an epoch and is aborted twice."""
    alone(DIGITS, shared)
    monkeypatch.setenv("MUSTER_TRANSFER_MODE", transfer_mode)
    ended = train_wrapped(DIGITS, ranks, tmp_path, wrap={"aborts": ABORTS}, **SHORT[DIGITS])
    assert ended.generations > len(ABORTS) - 2
    assert ended.result.weights_sha256 == alone(DIGITS, shared).result.weights_sha256
    assert ended.result.ledger == alone(DIGITS, shared).result.ledger
    assert ended.result.evaluation == alone(DIGITS, shared).result.evaluation


@pytest.mark.endurance
def test_another_dropout_seed_changes_the_weights(tmp_path: Path, shared: Path) -> None:
    ended = train_wrapped(DIGITS, 1, tmp_path, wrap={"shift_dropout": True}, **SHORT[DIGITS])
    assert ended.result.weights_sha256 != alone(DIGITS, shared).result.weights_sha256
    assert ended.result.ledger == alone(DIGITS, shared).result.ledger


@pytest.mark.parametrize("ranks", [1, full(3)])
def test_each_micro_batch_is_computed_once(ranks: int, shared: Path) -> None:
    ended = trained(DIGITS, ranks, shared)
    sampling = Sampling(1498, 8, 16, 7)
    computed = sum(report.seconds["step_shards"] for report in ended.reports)
    assert computed == sum(sampling.occupied(step) for step in range(36))


def test_ledger_has_each_sample_once_per_epoch(shared: Path) -> None:
    sampling = Sampling(1498, 8, 16, 7)
    state = State({}, ())
    epochs: list[str] = []
    for step in range(36):
        ids = [sampling.ids(step, micro_batch) for micro_batch in range(sampling.occupied(step))]
        whole = state.feed(pack_sample_ids(map(ids_digest, ids)), sampling.ends_epoch(step))
        epochs += [whole.hex()] if whole else []
    fed = [record.name for record in alone(DIGITS, shared).records if record.kind == "epoch"]
    assert alone(DIGITS, shared).result.ledger == state.ledger.hex()
    assert fed == epochs
    assert alone(DIGITS, shared).result.samples == 3 * 1498
    used = np.concatenate([sampling.ids(step, micro_batch) for step in range(12) for micro_batch in range(8)])
    assert sorted(used.tolist()) == list(range(1498))


def test_dataset_not_divisible(shared: Path) -> None:
    """The partial last batch of an epoch is used once, and is the same for every rank count."""
    sampling = Sampling(1498, 8, 16, 7)
    assert sampling.occupied(11) < 8
    assert 0 < len(sampling.ids(11, sampling.occupied(11) - 1)) < 16
    losses = [record.step for record in alone(DIGITS, shared).records if record.name == "loss"]
    assert losses == list(range(1, 37))
