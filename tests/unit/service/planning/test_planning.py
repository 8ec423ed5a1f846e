"""The planner's layout enumeration, and its step times compared with theory."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from service.planning.layouts import Choice, choices, slowness
from service.planning.pipeline import StageCost, pipeline_seconds
from workers.common.wire.costs import CellCost, Cost, Survey
from workers.numerics.schedules import VIRTUAL_STAGES

MB = 1 << 20


def cost(share: float = 1.0, blocks: int = 8, sums: int = 0) -> Cost:
    """Return the cost of a network of equal blocks, or of a share of their partitions."""
    cell = CellCost(0.01 * share, round(4 * MB * share), MB)
    weights = blocks * cell.weights
    return Cost((cell,) * blocks, 0.03 * blocks * share, 0.008 * share, 3 * weights, round(80 * MB * share), sums)


def survey(parts: int = 4, micro_batch_count: int = 8, copied: float = 1e12, sums: int = 0) -> Survey:
    part = cost(1 / parts, sums=sums) if parts > 1 else None
    return Survey(cost(), parts, part, 400 * MB, copied, micro_batch_count)


def by_layout(found: list[Choice]) -> dict[tuple[int, int, str, int], Choice]:
    return {(each.tensor, each.stages, each.schedule, each.optimizer): each for each in found}


@given(st.integers(1, 6), st.integers(1, 20), st.floats(0.1, 3))
def test_equal_stages_idle_only_during_fill_and_drain(stages: int, micro_batch_count: int, forward: float) -> None:
    """The last stage fuses the forward and backward passes that the others run separately."""
    costs = [StageCost(forward, 2 * forward)] * (stages - 1) + [StageCost(0, 3 * forward)]
    found = pipeline_seconds("1f1b", costs, {micro_batch_count: 1})
    assert found == pytest.approx(3 * forward * (micro_batch_count + stages - 1))


def test_virtual_stages_shrink_the_bubble() -> None:
    whole = StageCost(1, 2)
    half = StageCost(0.5, 1)
    assert pipeline_seconds("interleaved", [half] * 4 * VIRTUAL_STAGES, {16: 1}) < pipeline_seconds(
        "1f1b", [whole] * 4, {16: 1}
    )


@given(st.integers(1, 16), st.integers(1, 6), st.integers(1, 16))
@pytest.mark.slow
def test_every_layout_uses_all_ranks_and_gives_each_copy_a_micro_batch(
    ranks: int, parts: int, micro_batch_count: int
) -> None:
    found = choices(survey(parts, micro_batch_count), ranks)
    assert all(each.tensor * each.stages * each.copies == ranks for each in found)
    assert all(
        each.tensor <= parts and each.copies <= micro_batch_count and each.copies % each.optimizer == 0
        for each in found
    )
    assert found == sorted(found, key=lambda each: (each.seconds, each.memory))
    assert bool(found) or ranks > micro_batch_count


def test_slowest_rank_determines_the_step_time() -> None:
    found = by_layout(choices(survey(), 4))
    assert found[1, 1, "1f1b", 1].seconds == pytest.approx(2 * 0.24 + 0.008, rel=0.01), "two micro-batches each"
    assert found[4, 1, "1f1b", 1].seconds == pytest.approx(8 * 0.06 + 0.002, rel=0.01), "a quarter of all eight"


def test_model_parallelism_reduces_memory() -> None:
    found = by_layout(choices(survey(), 4))
    whole = found[1, 1, "1f1b", 1].memory
    assert found[1, 1, "1f1b", 4].memory == whole - 2 * 0.75 * 2 * 32 * MB, "three quarters of what Adam keeps"
    assert found[4, 1, "1f1b", 1].memory - 400 * MB == pytest.approx((whole - 400 * MB) / 4)


def test_uneven_partitions_cost_as_much_as_the_largest() -> None:
    found = by_layout(choices(survey(parts=4), 3))
    assert found[3, 1, "1f1b", 1].seconds == pytest.approx(8 * 0.12 + 0.004, rel=0.01), "one rank holds two of four"


def test_slow_link_favors_less_communication() -> None:
    assert choices(survey(copied=1e7, sums=32), 2)[0].stages == 2, "a stage gives less than gradients take"
    assert choices(survey(copied=1e12, sums=32), 2)[0].copies == 2


CROWD = ((0.5, 1.0), (1.0, 1.4), (2.0, 2.6))


def on_cores(cores: int, pause: float = 0.0, micro_batch_count: int = 8) -> Survey:
    whole = msgspec.structs.replace(cost(), crowd=CROWD)
    return Survey(whole, 1, None, 400 * MB, 1e12, micro_batch_count, cores, pause)


def test_cpu_contention_follows_the_measurement() -> None:
    whole = on_cores(2).whole
    assert [slowness(whole, each) for each in (0.1, 0.5, 1.0, 2.0)] == pytest.approx([1.0, 1.0, 1.4, 2.6])
    assert slowness(whole, 0.75) == pytest.approx(1.2), "between two measured numbers"
    assert slowness(whole, 4.0) == pytest.approx(5.2), "cores cannot do more than when they were full"


def test_oversubscribed_cores_slow_the_step() -> None:
    few, many = (by_layout(choices(on_cores(cores), 4))[1, 1, "1f1b", 1].seconds for cores in (2, 64))
    assert many == pytest.approx(2 * 0.24 + 0.008, rel=0.01)
    assert few == pytest.approx(2.6 * many, rel=0.01)


def test_pacing_uses_no_core() -> None:
    """Four ranks sleep concurrently, and compute on two cores in between."""
    found = by_layout(choices(on_cores(2, pause=10.0), 4))
    assert found[1, 1, "1f1b", 1].seconds == pytest.approx(2 * (10 + 2.6 * 0.24), rel=0.01)
    assert found[1, 4, "1f1b", 1].seconds == pytest.approx(10 / 4 * (8 + 3), rel=0.2), "a pipeline of four stages"


def test_copy_with_fewer_micro_batches_frees_its_cores() -> None:
    """Three copies get three, three and two micro-batches, so only two ranks compute in the last third."""
    found = by_layout(choices(on_cores(2), 3))[1, 1, "1f1b", 1].seconds
    assert found == pytest.approx((2 * 2.0 + 1.4) * 0.24, rel=0.02)


def test_equal_speeds_change_nothing() -> None:
    assert choices(survey(), 4, (7, 7, 7, 7)) == choices(survey(), 4)


def test_faster_copy_gets_more_micro_batches() -> None:
    found = by_layout(choices(survey(), 2, (3, 1)))
    assert found[1, 1, "1f1b", 1].seconds == pytest.approx(6 * 0.24 + 3 * 0.008, rel=0.01), "six micro-batches and two"


def test_stragglers_favor_pipelines_when_micro_batches_are_few() -> None:
    """A slow rank can hold a small stage, but cannot compute less than one micro-batch."""
    two = survey(parts=1, micro_batch_count=2)
    assert (choices(two, 2)[0].copies, choices(two, 2, (3, 1))[0].copies) == (2, 1)


def test_slowest_tensor_parallel_rank_determines_the_time() -> None:
    alike, one_slow = (by_layout(choices(survey(), 2, speeds))[2, 1, "1f1b", 1] for speeds in ((1, 1), (2, 1)))
    assert one_slow.seconds == pytest.approx(2 * alike.seconds)
