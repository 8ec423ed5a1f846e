"""Goodput accounting from a job's generations."""

from dataclasses import replace
from typing import Any

import pytest

from service.control.lifecycle.goodput import GoodputSummary, compute_kept_share, measure_throughput, summarize_goodput
from service.control.state.idle_time import Moment, end_stall, set_time
from service.control.state.job import Generation, GenerationState
from tests.support.builders import at, generation, live
from workers.common.messages.reason import Reason, in_ranks


def ended(number: int, first: float, last: float, **changes: Any) -> Generation:
    values: dict[str, Any] = {
        "state": GenerationState.ENDED,
        "live_at": at(first),
        "ended_at": at(last),
        "outcome": "RANK_CRASH",
    }
    return live(number, **(values | changes))


def test_a_job_that_never_trained_has_no_goodput() -> None:
    assert summarize_goodput([generation()], at(9)) == GoodputSummary(None, 0.0, 0)


def test_an_undisturbed_job_wastes_nothing() -> None:
    assert summarize_goodput([live(live_at=at(0))], at(10)) == GoodputSummary(1.0, 0.0, 0)


def test_discarded_steps_count_once_and_inherited_ones_not_at_all() -> None:
    generations = [live(live_at=at(0), from_step=100)]
    discarded = [range(141, 161), range(91, 111), range(131, 171), range(180, 181)]
    share = compute_kept_share(generations, 200, discarded)
    assert summarize_goodput(generations, at(10), share).goodput == pytest.approx(1 - (10 + 40 + 1) / 100)
    assert compute_kept_share([generation()], 100, discarded) == compute_kept_share(generations, 100, discarded) == 1


def test_regroup_stall_is_the_sum_of_its_phases() -> None:
    parts = {"detect": 0.1, "decide": 0.2, "form": 0.1, "copy": 0.1, "import": 7.0, "cause_step": 5}
    generations = [
        ended(1, 0, 4, from_step=0, ended_step=40),
        live(2, live_at=at(4.5), from_step=40, is_in_place=True, seconds=parts),
    ]
    summary = summarize_goodput(generations, at(10))
    assert summary.goodput == pytest.approx(0.95)
    assert summary.stalled == pytest.approx(0.5)
    assert summary.steps_redone == 0


def test_restart_costs_startup_time_and_repeated_steps() -> None:
    generations = [
        ended(1, 0, 4, from_step=0, ended_step=40),
        ended(2, 6, 10, from_step=20, ended_step=60, outcome="FINISHED"),
    ]
    summary = summarize_goodput(generations, at(99))
    assert summary.goodput == pytest.approx(1 - (2 + 2) / 10)
    assert (summary.stalled, summary.steps_redone) == (2.0, 20)


def test_ongoing_stall_counts_until_now() -> None:
    parked = live(live_at=at(0), parked_at=at(6), from_step=0)
    assert summarize_goodput([parked], at(10)).goodput == pytest.approx(0.6)


def test_unfinished_regroup_is_a_stall() -> None:
    broken = live(live_at=at(0), from_step=0, outcome="RANK_CRASH")
    tried = [generation(2, (1,), planned_at=at(6)), generation(3, (1,), planned_at=at(8))]
    assert summarize_goodput([broken, *tried], at(10)).goodput == pytest.approx(0.6)
    assert summarize_goodput([live(live_at=at(0)), tried[0]], at(10)) == GoodputSummary(1.0, 0.0, 0), (
        "a growth stops nobody"
    )


def test_pause_is_not_a_stall() -> None:
    generations = [ended(1, 0, 4, from_step=0, ended_step=40, outcome="PAUSED"), live(2, live_at=at(90), from_step=40)]
    assert summarize_goodput(generations, at(96)) == GoodputSummary(1.0, 0.0, 0)
    assert summarize_goodput(generations[:1], at(96)) == GoodputSummary(1.0, 0.0, 0)


def stall(item, first, last=None):
    item = set_time(item, Moment.STALL, at(first))
    return item if last is None else end_stall(item, at(last))


def test_stalls_add_up_and_do_not_lower_the_throughput():
    item = stall(stall(live(), 10, 30), 50, 60)
    assert summarize_goodput([item], at(100)) == GoodputSummary(pytest.approx(0.7), 30.0, 0)
    assert summarize_goodput([stall(item, 80)], at(100)).stalled == 50
    assert measure_throughput([item], 140, at(100)) == 2


@pytest.mark.parametrize("recovery", [None, 40])
@pytest.mark.parametrize("is_in_place", [False, True])
def test_a_stall_that_ends_in_a_hang_counts_once(is_in_place, recovery):
    """The survivors' `detect` phase begins at their last step."""
    hung = replace(stall(live(), 10, recovery), ended_at=at(41 if is_in_place else 40), outcome="HANG")
    after = live(2, live_at=at(41), is_in_place=is_in_place, seconds={"detect": 30.0, "form": 1.0})
    assert summarize_goodput([hung, after], at(100)).stalled == 31


def test_a_stall_before_a_pause_counts_until_the_pause():
    paused = stall(ended(1, 0, 40, outcome="PAUSED"), 10)
    assert summarize_goodput([paused], at(500)).goodput == 0.25
    assert summarize_goodput([paused, live(2, live_at=at(500))], at(560)).goodput == pytest.approx(0.7)


def test_a_shutdown_during_a_restart_ends_the_lost_time():
    launch = set_time(generation(2, planned_at=at(11), outcome="RESCALE"), Moment.SHUTDOWN, at(20))
    generations = [ended(1, 0, 10), launch]
    assert summarize_goodput(generations, at(5000)).goodput == 0.5
    assert summarize_goodput([*generations, live(3, live_at=at(5000))], at(5080)).goodput == pytest.approx(0.9)


@pytest.mark.parametrize(("shutdown", "faults"), [(13, 0), (900, 1)])
def test_a_node_that_leaves_just_before_the_shutdown_is_no_fault(shutdown, faults):
    leaves = Reason.of("leaves", rank=1, why=Reason.of("node_told"))
    smaller = ended(2, 11, shutdown + 1, outcome="RESCALE", planned_at=at(10), why=leaves, is_in_place=True)
    restart = live(3, planned_at=at(5000), live_at=at(5010), why=leaves)
    generations = [ended(1, 0, 11, outcome="RESCALE"), set_time(smaller, Moment.SHUTDOWN, at(shutdown)), restart]
    assert summarize_goodput(generations, at(6000)).faults == faults


def grown(number: int, hosts: tuple[int, ...], why: Reason, outcome: str = "RESCALE", cause: str = "") -> Generation:
    return live(number, hosts, live_at=at(10 * number), why=why, outcome=outcome, cause=Reason(cause))


def test_a_lost_rank_that_was_replaced_is_one_fault_and_no_rescale() -> None:
    generations = [
        grown(1, (1, 2), Reason.of("first_start"), "RANK_CRASH", "rank 1 ended"),
        grown(2, (1,), Reason.of("without", ranks="1", why="RANK_CRASH")),
        grown(3, (1, 3), Reason.of("more", ranks=in_ranks(1))),
        grown(4, (1, 3, 4), Reason.of("more", ranks=in_ranks(1)), ""),
    ]
    summary = summarize_goodput(generations, at(99))
    assert (summary.faults, summary.rescales) == (1, 1)


def test_eviction_counts_as_a_recovered_fault() -> None:
    leaves = Reason.of("leaves", rank=0, why="told to go by SIGTERM")
    generations = [
        grown(1, (1, 2), Reason.of("first_start")),
        grown(2, (2, 3), Reason.all([Reason.of("more", ranks=in_ranks(1)), leaves]), ""),
    ]
    summary = summarize_goodput(generations, at(99))
    assert (summary.faults, summary.rescales) == (1, 0)


def test_fault_that_ends_two_generations_counts_once() -> None:
    generations = [
        grown(1, (1, 2), Reason.of("first_start"), "HANG", "rank 1 is stopped"),
        generation(2, (1, 2, 3), outcome="HANG", cause="rank 1 is stopped"),
        generation(3, (1, 3), outcome="RANK_CRASH", cause="rank 1 ended"),
        grown(4, (1,), Reason.of("without", ranks="1", why="HANG"), "USER", "it broke"),
    ]
    assert summarize_goodput(generations, at(99)).faults == 2, "the last one ended the job"


def test_throughput_uses_the_latest_generation_with_enough_steps() -> None:
    first = ended(1, 0, 10, from_step=0, ended_step=40)
    fresh = live(2, live_at=at(12), from_step=40)
    assert measure_throughput([first, fresh], 42, at(13)) == 4.0
    assert measure_throughput([first, fresh], 60, at(14)) == 10.0
    assert measure_throughput([], 0, at(14)) is None
