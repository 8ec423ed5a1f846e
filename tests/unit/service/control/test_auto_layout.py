"""`layout: auto` selects the fastest layout that fits a job's ranks."""

from dataclasses import replace
from typing import Any

import msgspec
import pytest

from service.control.effects import SendCommand, required_effects
from service.control.lifecycle.draft import Draft
from service.control.policies.auto_layout import propose_layout
from service.control.state.job import GenerationSpeed, Job, Snapshot
from service.control.state.observation import HostSeen, Reporting, Seen
from service.store.rows import spec_in_layout
from tests.support.builders import at, host, in_state, live, report, spec, with_feature
from tests.support.fakes.world import LINK, SURVEY
from tests.unit.service.control.test_regroup import again, running, turn
from tests.unit.workers.memory.test_memory_planning import make_trained_profile
from workers.common.messages.reason import Reason
from workers.common.spec.model import JobSpec, Layout
from workers.common.wire import protocol
from workers.common.wire.costs import Survey
from workers.common.wire.features import Feature
from workers.common.wire.protocol import Measure, Plan
from workers.common.wire.reports import Exit, Failure, RankReport, Standby
from workers.memory.costs import tabulate_costs

FOUR: dict[str, Any] = {"layout": "auto", "shards": 6, "steps": 1000, "ranks": {"initial": 4, "max": 4}}


def takes(micro_batch_count: int) -> Survey:
    return msgspec.structs.replace(SURVEY, shards=micro_batch_count)


SIX = takes(6)


LATER = at(2400)
"""The time after 100 steps of two micro-batches, at 24 seconds per step."""


def seen(count: int = 4, survey: Survey | str | None = SIX) -> dict[int, HostSeen]:
    """Return reports of training ranks, the first of which has a cost profile."""
    found = dict[int, HostSeen]()
    for number in range(1, count + 1):
        host = with_feature(report(number), Feature.STANDBY).report
        found[number] = Reporting(msgspec.structs.replace(host, survey=survey if number == 1 else None))
    return found


def job(**changes: Any) -> Job:
    made = spec(**FOUR | changes)
    return running(spec=made, steps_total=made.steps or 0, step=100)


def choice(
    of: Job,
    observations: dict[int, HostSeen] | None = None,
    room: int = 0,
    generation_speeds: tuple[GenerationSpeed, ...] = (),
) -> tuple[Layout | None, list[str]]:
    """Return the selected layout and its event messages."""
    observations = seen() if observations is None else observations
    numbers = tuple(observations)
    snapshot = Snapshot(of, live(hosts=numbers), tuple(host(n) for n in numbers), (), None, 1, generation_speeds)
    draft = Draft(of, snapshot.generation, snapshot.hosts, Seen(observations), LATER, snapshot, [])
    found = propose_layout(draft, room)
    return None if found is None else found.spec.layout, [event.text for event in draft.events]


def test_the_only_copy_of_the_weights_is_sharded_only_if_nothing_else_fits() -> None:
    profile = make_trained_profile(is_on_device=False)
    profile = replace(profile, trace=replace(profile.trace, pipeline_obstacle="one block"))
    slow_update = tabulate_costs(profile, 1, 100.0, ())
    hosts = seen(survey=Survey(slow_update, 1, None, 0, 1e12, 8, memory=10**12, blocks=profile.to_json()))
    assert choice(job(execution="blocks", shards=8), hosts)[0].ranks == 2
    tight = job(execution="blocks", shards=8, resources={"memory": "1.8GB"})
    assert choice(tight, hosts)[0].cli_syntax == "weights=4"
    released = report(4, features=set(Feature) - {Feature.WEIGHT_SHARDING})
    assert choice(tight, hosts | {4: released})[0] is None


def test_fastest_layout_is_selected_with_a_reason() -> None:
    """With six micro-batches, two of four data-parallel ranks get two. Tensor parallelism balances the load."""
    layout, messages = choice(job())
    assert layout is not None
    assert (layout.choice, layout.cli_syntax, layout.min) == ("auto", "tensor=2", 1)
    assert messages == [
        Reason.of("chose_layout", ranks="4 ranks", faster="25%", then="tensor=2", now="tensor=1, stages=1")
    ]


def test_layout_is_kept_without_a_speedup() -> None:
    assert choice(job(shards=4), seen(survey=takes(4)))[0] is None, "one micro-batch each"
    assert choice(job(steps=100))[0] is None, "nearly done"
    assert choice(job(scaling={"least_gain": 0.3}))[0] is None, "less than is asked for"
    assert choice(job(layout={}))[0] is None, "not left to Muster"
    assert choice(replace(job(), desired_layout=Layout()))[0] is None, "not any more"


def test_job_with_a_coupled_optimizer_keeps_its_layout():
    survey = msgspec.structs.replace(SIX, sharding_obstacle="it clips by the global norm")
    assert choice(job(), seen(survey=survey))[0] is None


def test_speed_does_not_sacrifice_the_second_state_holder() -> None:
    """With three micro-batches on two ranks, tensor parallelism would be faster."""
    two = {"shards": 3, "ranks": {"initial": 2, "max": 2}}
    assert choice(job(**two), seen(2, takes(3)))[0] is None


def test_oversized_layout_is_excluded_and_reported() -> None:
    layout, messages = choice(job(resources={"memory": "325MB"}))
    assert layout is not None
    assert layout.cli_syntax == "tensor=4"
    assert messages[1:] == [Reason.of("layout_too_large", layout="tensor=2", needs="0.354 GB", there="0.325 GB")]


def test_measurements_override_predictions() -> None:
    """The job has had this layout, and it was slower."""
    before = GenerationSpeed(4, 100, 3000.0, 0.1, 0.0, Layout(tensor=2))
    assert choice(job(), generation_speeds=(before,))[0] is None
    assert choice(job(), generation_speeds=(replace(before, seconds=1500.0),))[0] is not None


def test_layout_follows_the_rank_count() -> None:
    shared = {"layout": {"choice": "auto", "tensor": 4}}
    pinned = replace(job(**shared), desired_ranks=2)
    assert pinned.target == 4, "whole replicas stay until there is another layout"
    layout, _ = choice(pinned)
    assert layout is not None
    assert layout.ranks <= 2
    layout, _ = choice(job(**shared, ranks={"initial": 6, "max": 6}), room=2)
    assert layout is not None
    assert layout.ranks in (1, 2, 3)


def test_one_host_profiles_the_cells_once() -> None:
    of = job()
    snapshot = Snapshot(of, live(hosts=(1, 2)), (host(1), host(2)), (), None, 1)

    def measuring_hosts(observations: dict[int, HostSeen]) -> list[int]:
        effects = required_effects(snapshot, Seen(observations), 5)
        return [each.number for each in effects if isinstance(getattr(each, "command", None), Measure)]

    assert measuring_hosts(seen(2, None)) == [1]
    assert measuring_hosts(seen(2)) == []
    assert measuring_hosts(seen(2, "its program needs a network")) == [], "it would fail again"


def test_two_hosts_measure_the_inter_node_link_once() -> None:
    hosts = (host(1), host(2), host(3, node="b"))

    def link_plans(survey: Survey | str, listens: str = "10.0.0.1:99") -> dict[int, Plan | None]:
        observations = {
            number: Reporting(msgspec.structs.replace(observed.report, listens=listens))
            for number, observed in seen(3, survey).items()
            if isinstance(observed, Reporting)
        }
        snapshot = Snapshot(job(), live(hosts=(1, 2, 3)), hosts, (), None, 1)
        effects = [each for each in required_effects(snapshot, Seen(observations), 5) if isinstance(each, SendCommand)]
        return {each.number: each.command.pair for each in effects if isinstance(each.command, Measure)}

    found = link_plans(SIX)
    assert [*found] == [1, 3]
    assert found[1] == found[3]
    assert found[1] is not None
    assert [(each.rank, each.host, each.address) for each in found[1].members] == [
        (0, 1, "10.0.0.1:99"),
        (1, 3, "10.0.0.1:99"),
    ]
    assert link_plans(msgspec.structs.replace(SIX, link=LINK)) == {}
    assert link_plans("its program needs a network") == {}
    assert link_plans(SIX, "") == {}, "hosts of an earlier release cannot"


def test_profiling_start_or_failure_is_reported_once() -> None:
    assert choice(job(), seen(survey=None)) == (None, [Reason.of("measures_cells", ranks="4 ranks")])
    before = GenerationSpeed(4, 100, 3000.0, 0.1, 0.0, parts=frozenset({"measure_begun", "measure_failed"}))
    assert choice(job(), seen(survey=None), generation_speeds=(before,)) == (None, [])
    _, messages = choice(job(), seen(survey="the program reads a file that is gone"))
    assert messages == [
        Reason.of("not_measured", now="tensor=1, stages=1", why="the program reads a file that is gone")
    ]
    assert choice(job(), seen(survey="the program reads a file that is gone"), generation_speeds=(before,)) == (
        None,
        [],
    )


def test_kept_layout_is_explained_once_per_generation() -> None:
    of = job(scaling={"least_gain": 0.3})
    hosts = tuple(host(number) for number in range(1, 5))
    first = turn(of, live(hosts=(1, 2, 3, 4)), hosts, seen(), now=LATER)
    assert [str(event.text) for event in first.events] == [
        Reason.of("keeps_layout", ranks="4 ranks", now="tensor=1, stages=1", then="tensor=2", faster="25%")
    ]
    assert again(first, seen(), now=at(2401)).events == ()
    two = {"shards": 3, "ranks": {"initial": 2, "max": 2}}
    assert choice(job(**two), seen(2, takes(3)))[1] == [
        Reason.of("no_better_layout", ranks="2 ranks", now="tensor=1, stages=1")
    ]


def test_ranks_prepare_the_chosen_layout_while_they_train() -> None:
    decision = turn(job(), live(hosts=(1, 2, 3, 4)), tuple(host(n) for n in range(1, 5)), seen(), now=LATER)
    assert [item.next_layout.tensor for item in decision.hosts] == [2, 2, 2, 2]
    assert sorted(item.next_mesh_position or 0 for item in decision.hosts) == [0, 0, 1, 1]


def beside(observed: HostSeen, standby: Standby) -> HostSeen:
    """Build the report of a host with this standby rank."""
    assert isinstance(observed, Reporting)
    return Reporting(msgspec.structs.replace(observed.report, standby=standby))


@pytest.mark.parametrize(
    ("rank", "end", "why"),
    [
        (RankReport("failed", failure=Failure("user", "it has too few cells", "", 0)), None, "it has too few cells"),
        (RankReport("starting"), Exit(None, 9, False, ""), Reason.of("process_ended")),
    ],
    ids=["refused", "killed"],
)
def test_a_chosen_layout_that_cannot_start_is_not_tried_again(rank: RankReport, end: Exit | None, why: str) -> None:
    begun = turn(job(), live(hosts=(1, 2, 3, 4)), tuple(host(n) for n in range(1, 5)), seen(), now=LATER)
    observations = seen()
    mesh_position = begun.hosts[1].next_mesh_position or 0
    observations[2] = beside(observations[2], Standby(protocol.Layout(tensor=2), mesh_position, rank, end))
    refused = again(begun, observations, now=at(2401))
    assert [str(event.text) for event in refused.events] == [Reason.of("layout_refused", why=why)]
    later = again(again(refused, seen(), now=at(2402)), seen(), now=at(2403))
    assert [item.next_layout for item in later.hosts] == [None] * 4
    given = replace(later.job, desired_layout=Layout(tensor=4))
    assert again(replace(later, job=given), seen(), now=at(2404)).job.refused_layout is None, "another wish"


def test_last_rank_of_a_redundant_job_keeps_its_layout() -> None:
    two = job(redundancy=1, ranks={"initial": 2, "max": 4})
    assert choice(two, seen(1, msgspec.structs.replace(SIX, link=LINK)))[0] is None


def test_failed_automatic_handover_causes_no_restart() -> None:
    begun = turn(job(), live(hosts=(1, 2, 3, 4)), tuple(host(n) for n in range(1, 5)), seen(), now=LATER)
    observations = seen()
    for item in begun.hosts:
        rank = RankReport("ready", address=f"x:{item.number}", numeric_class={"device": "CPU"})
        standby = Standby(protocol.Layout(tensor=2), item.next_mesh_position or 0, rank)
        observations[item.number] = beside(observations[item.number], standby)
    planned = again(begun, observations, now=at(2401))
    assert planned.next is not None
    assert planned.next.layout.tensor == 2
    transferring = {number: in_state(each, "forming") for number, each in observations.items()}
    late = again(again(planned, transferring, now=at(2402)), transferring, now=at(2500))
    assert late.next is not None
    assert (late.next.number, late.next.hosts, late.next.is_closing) == (3, (1, 2, 3, 4), False)
    assert (late.next.layout, late.job.refused_layout) == (
        begun.job.spec.layout,
        planned.next.layout,
    )
    assert str(late.events[0].text) == (Reason.of("layout_refused", why=Reason.of("handover_timeout")))


def test_job_stays_readable_after_switching_to_auto_layout() -> None:
    """The layout fits the current rank count, but not the initial one."""
    begun = job(layout={}, resources={"memory": "335MB"}, shards=8, ranks={"initial": 4, "max": 6})
    later = replace(begun, desired_layout=Layout(choice="auto"), aim=6)
    layout, _ = choice(later, seen(6, takes(8)))
    assert layout is not None
    assert layout.ranks == 6
    row = {"spec": begun.spec.model_dump(mode="json"), "layout": layout.model_dump(mode="json"), "whole_layout": None}
    assert JobSpec.model_validate(spec_in_layout(row)).layout == layout
