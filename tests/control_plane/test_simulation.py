"""Control plane invariants under random schedules and controller crashes."""

import pytest

from tests.control_plane.autoscaled import autoscaling
from tests.control_plane.database_failures import database_failures
from tests.control_plane.simulation import anything, choosing, databases, run_schedule, run_seed
from tests.support.selection.sampling import draw_seeds


@pytest.mark.slow
@draw_seeds()
def test_schedules_with_crashes_keep_every_invariant(seed) -> None:
    """Runs one schedule of each kind, among the 2,000 of `make endurance`."""
    first = 4 * (seed % 500)
    assert [run_seed(number) for number in range(first, first + 4)] == [None] * 4


@pytest.mark.slow
def test_five_cycles_from_zero_workers_meet_every_failure():
    with databases() as folder:
        run_schedule(folder, 1, lambda run: autoscaling(run, cycles=5))  # raises Broken


@pytest.mark.slow
@pytest.mark.parametrize(
    ("seed", "schedule"),
    [(170, anything), (130, choosing), (1857, anything), (516, database_failures), (1136, database_failures)],
    ids=[
        "layout change and eviction share one offer",
        "pinned count that the automatic layout does not divide",
        "survivor that holds a superseded plan",
        "failover that loses the recovery from another",
        "failover that loses a launch",
    ],
)
def test_schedules_that_once_broke_an_invariant(seed, schedule):
    with databases() as folder:
        run_schedule(folder, seed, schedule)  # raises Broken
