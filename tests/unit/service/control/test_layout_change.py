"""Controller decisions during a requested layout change."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import msgspec
import pytest

from service.control.effects import SendCommand, required_effects
from service.control.lifecycle.draft import Decision
from service.control.scheduling.claims import Offer
from service.control.state.job import Job, Phase, Snapshot
from service.control.state.observation import HostSeen, Reporting, Seen
from service.store.rows import spec_in_layout
from tests.support.builders import at, host, in_state, job, killed, live, report, spec, with_feature
from tests.support.messages import has_code
from tests.unit.service.control.test_decide import texts
from tests.unit.service.control.test_regroup import again, parked, running, states, trains, turn
from workers.common.messages.reason import Reason
from workers.common.spec import model as spec_model
from workers.common.spec.model import JobSpec
from workers.common.wire.features import Feature
from workers.common.wire.protocol import Layout, Plan, Prepare
from workers.common.wire.reports import Failure, RankReport, Standby

PAIR = spec_model.Layout(tensor=2)
HALVES = Layout(tensor=2)
ONE = Offer(("b",), "")


def asked(**changes: Any) -> Job:
    return running(desired_layout=PAIR, **changes)


def of_new(observed: HostSeen) -> HostSeen:
    """A host of this release."""
    assert isinstance(observed, Reporting)
    return with_feature(observed, Feature.STANDBY)


def ready(number: int, mesh_position: int, **changes: Any) -> HostSeen:
    """Build the report of a training host with a ready standby rank."""
    rank = RankReport(**{"state": "ready", "address": f"x:{number}", "numeric_class": {"device": "CPU"}} | changes)
    observed = of_new(report(number))
    assert isinstance(observed, Reporting)
    return Reporting(msgspec.structs.replace(observed.report, standby=Standby(HALVES, mesh_position, rank)))


def new(*numbers: int) -> dict[int, HostSeen]:
    return {number: of_new(observed) for number, observed in trains(*numbers).items()}


def first(seen: Mapping[int, HostSeen] | None = None, **changes: Any) -> Decision:
    """Run the first reconciliation after the request, with two ranks training."""
    return turn(asked(**changes), live(), (host(1), host(2)), seen or new(1, 2))


def get_commands(decision: Decision, seen: Mapping[int, HostSeen]) -> dict[int, Any]:
    snapshot = Snapshot(decision.job, decision.generation, decision.hosts, next=decision.next, last=2)
    effects = required_effects(snapshot, Seen(seen), 1)
    return {effect.number: effect.command for effect in effects if isinstance(effect, SendCommand)}


def taken_over() -> Decision:
    """The plan by which the prepared ranks take over."""
    return again(first(), {1: ready(1, 0), 2: ready(2, 1)})


def test_hosts_prepare_the_layout_while_their_ranks_train() -> None:
    decision = first()
    assert (decision.next, decision.job.phase) == (None, Phase.RUNNING)
    assert get_commands(decision, new(1, 2)) == {1: Prepare(2, 1, HALVES, 0), 2: Prepare(2, 1, HALVES, 1)}
    assert get_commands(decision, {1: ready(1, 0), 2: ready(2, 1)}) == {}, "once is enough"


def test_standbys_take_over_once_all_are_ready() -> None:
    waiting = again(first(), {1: ready(1, 0), 2: ready(2, 1, state="compiling")})
    assert waiting.next is None
    decision = taken_over()
    assert decision.next is not None
    assert (decision.next.hosts, decision.next.addresses, decision.next.layout) == ((1, 2), ("x:1", "x:2"), PAIR)
    plan = get_commands(decision, {1: ready(1, 0), 2: ready(2, 1)})[1]
    assert isinstance(plan, Plan)
    assert (plan.layout, plan.given_in, [giver.host for giver in plan.givers]) == (HALVES, Layout(), [1, 2])
    after = again(decision, new(1, 2) | trains(1, 2, generation=2, lived=2, probe={"result of seat 0": "q"}))
    assert after.generation is not None
    assert (after.generation.number, after.job.spec.layout.tensor) == (2, 2)
    assert after.job.probe == {"result of seat 0": "q"}
    assert [item.mesh_position for item in after.hosts] == [0, 1]


def test_additional_hosts_are_launched_in_advance() -> None:
    decision = turn(asked(), live(hosts=(1,)), (host(1),), new(1), offer=ONE)
    ahead = decision.hosts[-1]
    assert (ahead.node, ahead.mesh_position, ahead.is_ahead) == ("b", 1, True)
    seen = {1: ready(1, 0), 4: report(4, "ready", generation=0, received=0, probe={})}
    taken = again(decision, seen)
    assert taken.next is not None
    assert taken.next.hosts == (1, 4)


def test_failed_additional_host_costs_no_step_and_backs_off() -> None:
    first_one = turn(asked(), live(hosts=(1,)), (host(1),), new(1), offer=ONE)
    decision = again(first_one, {1: ready(1, 0), 4: killed(4)}, offer=ONE)
    assert (states(decision), decision.next) == ({1: "WANTED", 4: "DOOMED"}, None)
    assert decision.job.not_before is not None
    assert decision.job.not_before > at(1)


def test_job_keeps_training_until_capacity_is_free() -> None:
    decision = turn(asked(), live(hosts=(1,)), (host(1),), new(1))
    assert (decision.next, decision.job.phase, len(decision.hosts)) == (None, Phase.RUNNING, 1)
    assert has_code(decision.job.reason, "layout_waits")


def test_unsupported_layout_costs_no_step() -> None:
    refused = ready(1, 0, state="failed", failure=Failure("user", "it has too few cells", "", 0))
    decision = again(first(), {1: refused, 2: ready(2, 1)})
    assert (decision.next, decision.job.phase, decision.job.refused_layout) == (None, Phase.RUNNING, PAIR)
    assert decision.events[-1].text.endswith("it has too few cells")
    assert get_commands(decision, {1: refused, 2: ready(2, 1)}) == {1: Prepare(2, 1, None), 2: Prepare(2, 1, None)}


def test_ranks_of_an_earlier_release_checkpoint_and_restart() -> None:
    decision = first(trains(1, 2))
    assert decision.next is not None
    assert decision.next.is_closing


def test_hosts_with_an_npu_prepare_no_second_rank_on_it() -> None:
    on_npus = spec(ranks={"initial": 2, "max": 4}, resources={"npu": 1})
    decision = first(trains(1, 2), spec=on_npus)
    assert decision.next is not None
    assert (decision.next.is_closing, decision.next.why) == (True, Reason.of("device_graph_restart", kind="NPU"))


def test_failed_handover_keeps_the_state_on_the_old_ranks() -> None:
    seen = {1: parked(1, 3, 2), 2: ready(2, 1)}
    decision = again(again(taken_over(), seen, now=at(10)), seen, now=at(11))
    assert decision.next is not None
    assert (decision.next.number, decision.next.is_closing) == (3, True)
    assert decision.next.layout == spec_model.Layout()


@pytest.mark.parametrize("state", ["training", "evaluating"])
def test_the_timeout_of_a_handover_starts_after_the_last_step(state: str) -> None:
    def is_given_up(decision: Decision) -> bool:
        assert decision.next is not None
        return decision.next.is_closing

    transferring = {1: in_state(ready(1, 0), "forming"), 2: in_state(ready(2, 1), "forming")}
    waiting = again(taken_over(), transferring | {2: in_state(ready(2, 1), state)}, now=at(1000))
    begun = again(waiting, transferring, now=at(2000))
    slow = again(begun, transferring, now=at(2059))
    late = again(slow, transferring, now=at(2060))
    assert [*map(is_given_up, (waiting, begun, slow, late))] == [False, False, False, True]
    assert slow.requeue_time == at(2060)
    done = again(slow, trains(1, 2, generation=2, lived=2), now=at(2060))
    assert done.generation is not None
    assert (done.generation.number, done.generation.symptom_at) == (2, None)


def test_a_crash_during_the_handover_needs_no_restart_if_a_peer_reports_it_first() -> None:
    waiting = again(taken_over(), {1: parked(1, 3, 2), 2: ready(2, 1)}, now=at(10))
    decision = again(waiting, {1: parked(1, 3, 2), 2: killed(2)}, now=at(10.1))
    assert decision.next is not None
    assert (decision.next.hosts, decision.next.is_closing) == ((1,), False)


def test_a_lost_rank_is_left_out_before_the_layout_changes() -> None:
    decision = again(
        first(), {1: ready(1, 0), 2: report(2, end=None, state="failed", failure=Failure("storage", "x", "", 0))}
    )
    assert decision.next is not None
    assert (decision.next.hosts, decision.next.is_closing) == ((1,), False)
    assert states(decision)[2] == "DOOMED"


def test_withdrawn_request_cancels_the_standbys() -> None:
    before = first()
    decision = again(replace(before, job=replace(before.job, desired_layout=None)), {1: ready(1, 0), 2: ready(2, 1)})
    assert [item.next_layout for item in decision.hosts] == [None, None]


def test_layout_change_keeps_the_micro_batch_count() -> None:
    """The default micro-batch count depends on the rank count and the replica size."""
    state = job(spec=spec(shards=None, ranks={}))
    assert state.in_layout(spec_model.Layout(tensor=2)).spec.micro_batch_count == 1
    row = {"spec": state.spec.model_dump(mode="json"), "layout": PAIR.model_dump(), "whole_layout": None}
    assert JobSpec.model_validate(spec_in_layout(row)).micro_batch_count == 1


def test_current_layout_is_adopted_without_a_change() -> None:
    """As when an operator wants to keep what Muster chose."""
    chosen = {"tensor": 2, "choice": "auto", "min": 1}
    spread = running(
        spec=spec(ranks={"initial": 2}, layout=chosen), probe={"result of seat 0": "p"}, desired_layout=PAIR
    )
    mesh_positions = (host(1), replace(host(2), mesh_position=1))
    decision = turn(spread, live(layout=chosen), mesh_positions, new(1, 2))
    assert (decision.next, decision.hosts, decision.events) == (None, mesh_positions, ())
    assert decision.generation is not None
    assert (decision.job.spec.layout, decision.generation.layout) == (PAIR, PAIR)
    assert (decision.job.has_layout_request, decision.job.probe) == (False, spread.probe)


def test_scale_down_below_a_replica_waits_for_a_new_layout() -> None:
    """A partial replica would hold only part of the state."""
    one = spec_model.Layout()
    spread = running(spec=spec(ranks={"initial": 2}, layout=PAIR), desired_layout=one, desired_ranks=1)
    decision = turn(spread, live(layout=PAIR), (host(1), replace(host(2), mesh_position=1)), new(1, 2))
    assert (decision.next, [item.next_layout for item in decision.hosts]) == (None, [one, None])


def test_a_host_of_a_release_without_layouts_does_not_take_over() -> None:
    decision = turn(asked(), live(hosts=(1,)), (host(1),), new(1), offer=ONE)
    seen = {1: ready(1, 0), 4: report(4, "ready", generation=0, received=0, probe={}, features=())}
    assert has_code(texts(again(decision, seen)), "knows_no_layouts")
