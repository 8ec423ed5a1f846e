"""The planner's layout enumeration, and its step times compared with theory."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from service.planning.layouts import Choice, choices, slowness
from service.planning.pipeline import StageCost, pipeline_seconds
from workers.numerics.schedules import VIRTUAL_STAGES
from workers.wire.costs import CellCost, Cost, Survey

MB = 1 << 20


def cost(share: float = 1.0, blocks: int = 8, sums: int = 0) -> Cost:
    """A network of equal blocks, or of a share of their parts."""
    cell = CellCost(0.01 * share, round(4 * MB * share), MB)
    weights = blocks * cell.weights
    return Cost((cell,) * blocks, 0.03 * blocks * share, 0.008 * share, 3 * weights, round(80 * MB * share), sums)


def survey(parts: int = 4, shards: int = 8, copied: float = 1e12, sums: int = 0) -> Survey:
    part = cost(1 / parts, sums=sums) if parts > 1 else None
    return Survey(cost(), parts, part, 400 * MB, copied, shards)


def by_layout(found: list[Choice]) -> dict[tuple[int, int, str, int], Choice]:
    return {(each.tensor, each.stages, each.schedule, each.optimizer): each for each in found}


@given(st.integers(1, 6), st.integers(1, 20), st.floats(0.1, 3))
def test_equal_stages_wait_only_while_the_pipeline_fills_and_empties(stages: int, shards: int, forward: float) -> None:
    """The last stage goes forward and backward at once, as the others do in two passes."""
    costs = [StageCost(forward, 2 * forward)] * (stages - 1) + [StageCost(0, 3 * forward)]
    found = pipeline_seconds("1f1b", costs, {shards: 1})
    assert found == pytest.approx(3 * forward * (shards + stages - 1))


def test_two_shorter_stages_on_each_rank_wait_less() -> None:
    whole, half = StageCost(1, 2), StageCost(0.5, 1)
    assert pipeline_seconds("interleaved", [half] * 4 * VIRTUAL_STAGES, {16: 1}) < pipeline_seconds(
        "1f1b", [whole] * 4, {16: 1}
    )


@given(st.integers(1, 16), st.integers(1, 6), st.integers(1, 16))
def test_every_layout_has_all_ranks_and_each_copy_a_shard(ranks: int, parts: int, shards: int) -> None:
    found = choices(survey(parts, shards), ranks)
    assert all(each.tensor * each.stages * each.copies == ranks for each in found)
    assert all(each.tensor <= parts and each.copies <= shards and each.copies % each.optimizer == 0 for each in found)
    assert found == sorted(found, key=lambda each: (each.seconds, each.memory))
    assert bool(found) or ranks > shards


def test_a_step_takes_what_its_slowest_rank_computes() -> None:
    found = by_layout(choices(survey(), 4))
    assert found[1, 1, "1f1b", 1].seconds == pytest.approx(2 * 0.24 + 0.008, rel=0.01), "two shards each"
    assert found[4, 1, "1f1b", 1].seconds == pytest.approx(8 * 0.06 + 0.002, rel=0.01), "a quarter of all eight"


def test_what_is_spread_takes_less_memory() -> None:
    found = by_layout(choices(survey(), 4))
    whole = found[1, 1, "1f1b", 1].memory
    assert found[1, 1, "1f1b", 4].memory == whole - 2 * 0.75 * 2 * 32 * MB, "three quarters of what Adam keeps"
    assert found[4, 1, "1f1b", 1].memory - 400 * MB == pytest.approx((whole - 400 * MB) / 4)


def test_parts_that_cannot_be_shared_evenly_count_as_the_fullest_rank_has_them() -> None:
    found = by_layout(choices(survey(parts=4), 3))
    assert found[3, 1, "1f1b", 1].seconds == pytest.approx(8 * 0.12 + 0.004, rel=0.01), "one rank holds two of four"


def test_a_slow_way_between_ranks_speaks_for_few_exchanges() -> None:
    assert choices(survey(copied=1e7, sums=32), 2)[0].stages == 2, "a stage gives less than gradients take"
    assert choices(survey(copied=1e12, sums=32), 2)[0].copies == 2


CROWD = ((0.5, 1.0), (1.0, 1.4), (2.0, 2.6))


def on_cores(cores: int, pause: float = 0.0, shards: int = 8) -> Survey:
    whole = msgspec.structs.replace(cost(), crowd=CROWD)
    return Survey(whole, 1, None, 400 * MB, 1e12, shards, cores, pause)


def test_ranks_slow_each_other_as_was_measured_for_so_many_a_core() -> None:
    whole = on_cores(2).whole
    assert [slowness(whole, each) for each in (0.1, 0.5, 1.0, 2.0)] == pytest.approx([1.0, 1.0, 1.4, 2.6])
    assert slowness(whole, 0.75) == pytest.approx(1.2), "between two measured numbers"
    assert slowness(whole, 4.0) == pytest.approx(5.2), "cores cannot do more than when they were full"


def test_ranks_without_a_core_each_take_longer_and_not_with_many_cores() -> None:
    few, many = (by_layout(choices(on_cores(cores), 4))[1, 1, "1f1b", 1].seconds for cores in (2, 64))
    assert many == pytest.approx(2 * 0.24 + 0.008, rel=0.01)
    assert few == pytest.approx(2.6 * many, rel=0.01)


def test_pauses_need_no_core() -> None:
    """Four ranks sleep at the same time, and two cores do their computing between."""
    found = by_layout(choices(on_cores(2, pause=10.0), 4))
    assert found[1, 1, "1f1b", 1].seconds == pytest.approx(2 * (10 + 2.6 * 0.24), rel=0.01)
    assert found[1, 4, "1f1b", 1].seconds == pytest.approx(10 / 4 * (8 + 3), rel=0.2), "a pipeline of four stages"


def test_a_copy_with_fewer_shards_leaves_the_cores_to_others() -> None:
    """Three copies compute three, three and two shards: for the last third of the time two ranks are left."""
    found = by_layout(choices(on_cores(2), 3))[1, 1, "1f1b", 1].seconds
    assert found == pytest.approx((2 * 2.0 + 1.4) * 0.24, rel=0.02)


def test_ranks_that_are_alike_need_no_speeds() -> None:
    assert choices(survey(), 4, (7, 7, 7, 7)) == choices(survey(), 4)


def test_a_faster_copy_computes_more_shards() -> None:
    found = by_layout(choices(survey(), 2, (3, 1)))
    assert found[1, 1, "1f1b", 1].seconds == pytest.approx(6 * 0.24 + 3 * 0.008, rel=0.01), "six shards and two"


def test_slow_ranks_among_fast_ones_speak_for_stages_where_shards_are_few() -> None:
    """A slow rank can hold a small stage, but no less than a shard."""
    two = survey(parts=1, shards=2)
    assert (choices(two, 2)[0].copies, choices(two, 2, (3, 1))[0].copies) == (2, 1)


def test_the_slowest_rank_of_a_row_counts() -> None:
    alike, one_slow = (by_layout(choices(survey(), 2, speeds))[2, 1, "1f1b", 1] for speeds in ((1, 1), (2, 1)))
    assert one_slow.seconds == pytest.approx(2 * alike.seconds)
