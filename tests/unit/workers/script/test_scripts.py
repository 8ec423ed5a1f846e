"""Consensus among a script's ranks, and parsing of its log lines."""

import threading
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from workers.numerics.epochs import Place, convert_place
from workers.script.agreement import NOTHING, Agreement, RankRequest, agree_on_reason, find_replicated
from workers.script.log_parsing import Counter, Epochs, LoggedProgress, parse_progress


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("epoch: 4 step: 10, loss is 1.70", LoggedProgress(1.7, 4, 10)),
        ("epoch: 9, step: 0, loss is 1.56", LoggedProgress(1.56, 9, 0)),
        ("INFO - Epoch: [1/2], batch: [3/10], loss: 2.31, lr: 0.001", LoggedProgress(2.31, 1, 3, 10)),
        (
            "{ Epoch:[  3/  3], step:[   10/   10], loss:[4.534/4.531], per_step_time: 52ms",
            LoggedProgress(4.534, 3, 10, 10),
        ),
        ("Epoch 3: loss=5e-2", LoggedProgress(0.05, 3)),
        ("epoch: 3, train_loss: 0.5, val_loss: 0.6", LoggedProgress(0.5, 3)),
        ("Epoch 3, Loss: 0.5, Test Acc: 0.9", LoggedProgress(0.5, 3)),
        ("Test: epoch 3, loss 0.4", None),
        ("loss: 0.4", None),
        ("epoch 3, val loss 0.4", None),
        ("epoch 3 begins", None),
    ],
)
def test_common_log_lines_are_parsed(line: str, expected: LoggedProgress | None) -> None:
    assert parse_progress(line) == expected


def test_steps_accumulate_across_epochs_and_attempts() -> None:
    first = Counter()
    lines = [LoggedProgress(1.0, epoch, step) for epoch in range(3) for step in (0, 4, 8)]
    assert [first.count(line) for line in lines] == [1, 5, 9, 13, 17, 21, 25, 29, 33]
    assert Counter(first.epochs).count(LoggedProgress(1.0, 2, 0)) == 25
    assert Counter().count(LoggedProgress(1.0, 3, 2, 10)) == 22
    assert Counter(Epochs(1, 1)).count(LoggedProgress(1.0, 7)) == 7


def test_global_step_number_is_used_as_is() -> None:
    first = Counter(ranks=2)
    lines = [LoggedProgress(1.0, epoch, step) for epoch, step in ((1, 100), (1, 200), (2, 300), (2, 400), (3, 500))]
    assert [first.count(line) for line in lines] == [100, 200, 300, 400, 500]
    for ranks in (2, 3):
        later = Counter(first.epochs, ranks)
        assert [later.count(line) for line in lines[2:]] == [300, 400, 500]


def test_inferred_steps_never_decrease() -> None:
    """Models a loop that prints every 1000th global step by its index within epochs of 700 steps."""
    counter = Counter()
    found = [
        counter.count(LoggedProgress(1.0, epoch, step)) for epoch, step in ((2, 300), (3, 600), (5, 200), (6, 500))
    ]
    assert found == sorted(set(found))


def test_epochs_may_count_from_zero_if_lines_have_steps() -> None:
    counter = Counter()
    assert [counter.count(LoggedProgress(1.0, epoch, step, 10)) for epoch in (0, 1, 2) for step in (5, 10)] == [
        5,
        10,
        15,
        20,
        25,
        30,
    ]


def test_steps_stay_unique_when_rescaling_lengthens_epochs() -> None:
    two = Counter(ranks=2)
    lines = [LoggedProgress(1.0, epoch, step) for epoch in range(3) for step in (0, 4)]
    assert [two.count(line) for line in lines] == [1, 5, 9, 13, 17, 21]
    one = Counter(two.epochs, 1)
    lines = [LoggedProgress(1.0, epoch, step) for epoch in (2, 3) for step in (0, 4, 8, 12)]
    assert [one.count(line) for line in lines] == [17, 21, 25, 29, 33, 37, 41, 45]
    assert Counter(one.epochs, 1).count(LoggedProgress(1.0, 4, 0)) == 49, "an attempt with as many goes on counting"
    four = Counter(one.epochs, 4)
    assert [four.count(LoggedProgress(1.0, epoch, 1, 4)) for epoch in (4, 5, 6)] == [49, 53, 57], "lines name the steps"


def among(ranks: int, act: Callable[[int, Callable[[Any], Any]], Any]) -> list[Any]:
    """Run each rank in a thread, with a simulated exchange between them."""
    given: dict[int, Any] = {}
    found: dict[int, Any] = {}
    meeting = threading.Barrier(ranks, timeout=20)

    def gather(rank: int, values: Any) -> Any:
        given[rank] = np.asarray(values, np.float32)
        meeting.wait()
        all_of_them = np.stack([given[each] for each in range(ranks)])
        meeting.wait()
        return all_of_them

    def run(rank: int) -> None:
        found[rank] = act(rank, lambda values: gather(rank, values))

    threads = [threading.Thread(target=run, args=(rank,)) for rank in range(ranks)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return [found[rank] for rank in range(ranks)]


def test_all_ranks_see_a_request_at_the_same_step() -> None:
    def train(rank: int, gather: Callable[[Any], Any]) -> list[int]:
        agreement = Agreement(gather, 0.0)
        now = 0.0
        steps = []
        for step in range(1, 400):
            now += 0.01 * (1 + rank)  # one rank is slower and has a different clock
            request = RankRequest(save=True) if rank == 1 and step > 200 and not steps else NOTHING
            if agreement.exchange(step, request, now).save:
                steps.append(step)
        return steps

    first, second = among(2, train)
    assert first == second
    assert len(first) == 1
    assert 200 < first[0] < 230, "within half a second"


def test_replicated_tensors_are_detected() -> None:
    def look(rank: int, gather: Callable[[Any], Any]) -> frozenset[str]:
        return find_replicated({"same": np.arange(5.0), "mean": np.full(3, float(rank)), "empty": np.zeros(0)}, gather)

    assert among(3, look) == [frozenset({"same", "empty"})] * 3


def test_ranks_with_different_tensors_replicate_none() -> None:
    def look(rank: int, gather: Callable[[Any], Any]) -> frozenset[str]:
        return find_replicated({f"stage{rank}": np.arange(5.0 + rank)}, gather)

    assert among(2, look) == [frozenset()] * 2


@pytest.mark.parametrize(
    ("saved", "has_state", "expected"),
    [
        (Place(2, 5, 20), False, Place(2, 5, 20)),
        (Place(2, 10, 40), True, Place(2, 5, 20)),
        (Place(2, 40, 40), True, Place(2, 20, 20)),
        (Place(2, 40, 40), False, Place(3, 0, 20)),
        (Place(4, 0, 20), False, Place(4, 0, 20, True)),
        (Place(0, 3, 20, True), False, Place(0, 3, 20, True)),
        (Place(0, 3, 20), False, None),
    ],
)
def test_position_converts_to_another_epoch_length(saved, has_state, expected):
    assert convert_place(saved, 4, Place(1, 0, 20), has_state=has_state) == expected


def test_all_ranks_get_the_reason_of_the_lowest_rank_that_has_one():
    assert among(3, lambda rank, gather: agree_on_reason(["", "文件", "other"][rank], gather)) == ["文件"] * 3
