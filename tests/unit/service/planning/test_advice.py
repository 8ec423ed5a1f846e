"""Performance advice for stragglers, pipeline bubbles and all-reduce overhead."""

import re
from typing import Any

import pytest

from service.planning.advice import advice, advise_on_host
from tests.support.messages import pattern
from workers.common.messages.reason import Reason


def rank(
    number: int, seconds: float = 0.1, stage: int = 0, micro_batch_count: int = 8, **shares: float
) -> dict[str, Any]:
    return {
        "rank": number,
        "first_shard": 0,
        "end_shard": micro_batch_count,
        "stage": stage,
        "part": 0,
        "weight_shards": 1,
        "shard_seconds": seconds,
        "reduce_share": 0.0,
        "bubble_share": 0.0,
    } | shares


@pytest.mark.parametrize(
    ("ranks", "text"),
    [
        ([rank(0), rank(1, 0.3)], pattern("advise_balance", rank=1, times=3)),
        (
            [rank(0, micro_batch_count=2, bubble_share=0.3), rank(1, stage=1, micro_batch_count=2, bubble_share=0.4)],
            pattern("advise_shards", wanted=8),
        ),
        ([rank(0, reduce_share=0.2), rank(1, reduce_share=0.3)], pattern("advise_batch", share="25%")),
        ([rank(0, weight_shards=2), rank(1, 0.3, weight_shards=2)], pattern("advise_replace", rank=1)),
    ],
    ids=["a slow rank", "too few micro-batches", "small micro-batches", "a slow weight shard"],
)
def test_advice_includes_its_measurements(ranks: list[dict[str, Any]], text: str) -> None:
    [found] = advice(ranks, "even")
    assert re.search(text, found)


@pytest.mark.parametrize(
    "ranks",
    [
        [],
        [rank(0)],
        [rank(0), rank(1, 0.12)],
        [rank(0), rank(1, 0.0)],
        [rank(0, bubble_share=0.3), rank(1, stage=1, bubble_share=0.3)],
    ],
    ids=["none train", "one rank", "alike", "not measured", "enough micro-batches"],
)
def test_healthy_job_gets_no_advice(ranks: list[dict[str, Any]]) -> None:
    assert advice(ranks, "even") == []


def test_already_balanced_straggler_gets_no_advice() -> None:
    assert advice([rank(0), rank(1, 0.3)], "measured") == []


@pytest.mark.parametrize(
    ("metrics", "is_limited"),
    [
        ({"host_busy_share": 0.95, "mfu": 0.02}, True),
        ({"host_busy_share": 0.95}, True),
        ({"host_busy_share": 0.95, "mfu": 0.35}, False),
        ({"host_busy_share": 0.4, "mfu": 0.02}, False),
        ({"mfu": 0.02}, False),
    ],
)
def test_a_host_that_never_waits_limits_a_job_unless_its_mfu_is_high(
    metrics: dict[str, float], *, is_limited: bool
) -> None:
    assert advise_on_host(metrics) == [Reason.of("advise_host", share="95%")] * is_limited
