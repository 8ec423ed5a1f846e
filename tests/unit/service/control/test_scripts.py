"""Controller decisions for script jobs, whose membership is fixed within a generation."""

import re
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import msgspec
import pytest
from pydantic import ValidationError

from service.control.decide import decide
from service.control.effects import SendCommand, required_effects, work_of
from service.control.health.nodes import NODE_FAILURE_KINDS
from service.control.lifecycle.draft import Decision
from service.control.scheduling.claims import Offer
from service.control.state.idle_time import is_stalled
from service.control.state.job import Generation, Job, Phase, Snapshot
from service.control.state.observation import HostSeen, Node, Reporting, Seen
from service.settings import ROOT
from tests.support.builders import DIGEST, at, capacity, failed, host, job, killed, live, report
from tests.support.messages import has_code
from tests.unit.service.control.scheduling.builders import claim, fifo_claim, offers_for
from workers.common.messages.reason import MESSAGES, Reason
from workers.common.spec.model import JobSpec
from workers.common.wire.devices import DeviceStatus
from workers.common.wire.protocol import Plan
from workers.common.wire.reports import Stuck

NO_ROOM = Offer((), "{cpu 1}; free: node-a cpu 0")
HOSTS = (host(1), host(2))


def script(**changes: Any) -> JobSpec:
    body = {"name": "s", "bundle": DIGEST, "script": "train.py --epochs 10", "ranks": {"initial": 2}}
    return JobSpec.model_validate(body | changes)


def running(**changes: Any) -> Job:
    return job(Phase.RUNNING, generation=1, next_host=3, step=7, spec=script(**changes.pop("spec", {})), **changes)


def turn(
    state: Job,
    seen: Mapping[int, HostSeen],
    after: Generation | None = None,
    offer: Offer = NO_ROOM,
    now: float = 1,
    current: Generation | None = None,
) -> Decision:
    snapshot = Snapshot(state, current or live(), HOSTS, next=after, last=after.number if after else 1)
    return decide(snapshot, offer, Seen(seen), at(now), lambda: "ab" * 32)


def trains(**changes: Any) -> dict[int, HostSeen]:
    return {number: report(number, step=7, **changes) for number in (1, 2)}


def test_first_step_reveals_the_resume_step() -> None:
    decision = turn(running(), trains(entered=5))
    assert decision.generation is not None
    assert decision.generation.from_step == 5


def test_one_lost_rank_restarts_all() -> None:
    decision = turn(running(), trains() | {2: killed(2)})
    assert (decision.job.phase, decision.job.ending) == (Phase.DRAINING, Phase.WAITING)
    assert [item.state for item in decision.hosts] == ["DOOMED", "DOOMED"]
    assert has_code(decision.job.reason, "script_restarting")
    assert decision.next is None


@pytest.mark.parametrize("phase", [Phase.RUNNING, Phase.LAUNCHING])
@pytest.mark.parametrize("reruns", [False, True])
def test_a_requested_restart_is_no_failure_even_if_a_peer_fails_with_it(phase, reruns):
    why = Reason.of("heard_resume_rerunning", why="x") if reruns else Reason.of("script_retry_hidden")
    decision = turn(replace(running(), phase=phase), {1: failed(1, "user"), 2: failed(2, "restart", why)})
    assert (decision.job.ending, decision.job.not_before) == (Phase.WAITING, None)
    assert (decision.generation.outcome, [item.fault for item in decision.hosts if item.fault]) == ("RESCALE", [])
    assert [event.text for event in decision.events if event.kind == "RERUN"] == [why] * reruns
    assert has_code(decision.job.reason, "script_restart_as_rerun" if reruns else "script_retry_hidden")


def test_a_placement_failure_does_not_count_toward_quarantine() -> None:
    """Rank 0 reports it, as a retried failure, whichever node is misplaced."""
    why = Reason.of("script_910a_counts", counts="2 + 1")
    decision = turn(running(), trains() | {1: failed(1, "storage", why)})
    assert (decision.job.phase, decision.job.ending) == (Phase.DRAINING, Phase.WAITING)
    assert not NODE_FAILURE_KINDS & {item.fault for item in decision.hosts}


def test_traceback_comes_from_the_failing_rank() -> None:
    decision = turn(running(), {1: killed(1), 2: failed(2, "user", "ValueError: bad", trace="line 3")})
    assert decision.job.ending is Phase.FAILED
    assert decision.job.failure is not None
    assert decision.job.failure["traceback"] == "line 3"


@pytest.mark.parametrize(
    ("wish", "why"),
    [
        ({"desired_ranks": 1}, Reason.of("less", ranks="1 rank")),
        ({"desired_paused": True}, Reason.of("pausing")),
        ({"desired_leaving": (2,)}, Reason.of("leaves", rank=1, why=Reason.of("operator_asks"))),
    ],
)
def test_change_ends_the_generation_gracefully(wish: dict[str, Any], why: str) -> None:
    decision = turn(running(**wish), trains())
    if decision.next is None:  # marking an evicted rank takes a separate reconciliation
        marked = Snapshot(decision.job, decision.generation, decision.hosts, last=1)
        decision = decide(marked, NO_ROOM, Seen(trains()), at(1), lambda: "ab" * 32)
    assert decision.next is not None
    assert (decision.next.is_closing, decision.next.hosts, decision.next.why) == (True, (1, 2), why)
    rows = Snapshot(decision.job, decision.generation, decision.hosts, next=decision.next)
    found = required_effects(rows, Seen(trains()), 1)
    plans = [effect.command for effect in found if isinstance(effect, SendCommand) and isinstance(effect.command, Plan)]
    assert [plan.is_closing for plan in plans] == [True, True]


def closing() -> Generation:
    return live(2, planned_at=at(1), is_closing=True, is_in_place=True, why=Reason.of("less", ranks="1 rank"))


def test_hosts_are_released_after_the_save() -> None:
    reported = {number: report(number, "stopped", received=2, step=9, lived=2, entered=9) for number in (1, 2)}
    decision = turn(running(desired_ranks=1), reported, closing(), now=3)
    assert (decision.job.phase, decision.job.ending, decision.job.step) == (Phase.DRAINING, Phase.WAITING, 9)
    assert has_code(decision.job.reason, "script_stopped", step=9)
    assert decision.closed[0].outcome == "RESCALE"


def test_stop_timeout_terminates_ranks_without_a_failure() -> None:
    state = running(desired_ranks=1, spec={"limits": {"stop": 20}})
    assert turn(state, trains(), closing(), now=20).job.phase is Phase.RUNNING
    decision = turn(state, trains(), closing(), now=21)
    assert decision.job.ending is Phase.WAITING
    assert decision.generation is not None
    assert decision.generation.outcome == "RESCALE"


def test_scale_up_waits_for_stable_capacity_for_all_ranks() -> None:
    one = live(hosts=(1,), live_at=at(0))
    state = running(spec={"ranks": {"initial": 2, "min": 1}, "scaling": {"patience": 30}})
    seen = {1: report(1, step=7)}
    assert turn(state, seen, offer=Offer(("a",), "x"), now=29, current=one).next is None
    found = turn(state, seen, offer=Offer(("a",), "x"), now=30, current=one).next
    assert found is not None
    assert found.why == Reason.of("more", ranks="1 rank")
    assert turn(state, seen, now=99, current=one).next is None


def test_missing_capacity_for_requested_ranks_is_reported() -> None:
    asked = turn(running(desired_ranks=3, spec={"ranks": {"initial": 2, "max": 3}}), trains())
    assert (asked.next, asked.job.reason) == (
        None,
        Reason.of("missing", ranks="2 ranks", wanted=3, missing=1, room="{cpu 1}; free: node-a cpu 0"),
    )
    taken_back = turn(replace(asked.job, desired_ranks=None), trains())
    assert taken_back.job.reason == Reason.of("in_training", ranks="2 ranks")


def test_insufficient_capacity_stays_free_for_other_jobs() -> None:
    state = running(spec={"ranks": {"initial": 4, "min": 2}})
    claims = [fifo_claim(Snapshot(state, live(), HOSTS), at(1)), claim("other", created=at(1).timestamp())]
    assert offers_for(claims, capacity(a=3))["other"].nodes == ("a",)
    assert offers_for(claims, capacity(a=4))["other"].nodes == ()


def standing(number: int, how: str = "idle") -> HostSeen:
    stuck = Stuck(how, "compute", 7, 20.0, stack=f"stack {number}")
    return Reporting(msgspec.structs.replace(report(number).report, stuck=stuck))


def test_deadlocked_ranks_are_terminated_with_their_stacks() -> None:
    stuck = {number: standing(number) for number in (1, 2)}
    first = turn(running(spec={"limits": {"step": 30}}), stuck)
    assert first.job.phase is Phase.RUNNING
    then = turn(first.job, stuck, now=31, current=first.generation)
    assert then.job.ending is Phase.WAITING
    found = "\n".join(event.text for event in then.events if event.kind == "EVIDENCE")
    assert "stack 1" in found
    assert "stack 2" in found


@pytest.mark.parametrize(
    ("states", "limits", "is_ended"),
    [
        (["idle"], {}, True),
        (["busy"], {}, False),
        (["busy"], {"step": 30}, True),
        (["busy"], {"step": 120}, False),
        (["idle", "busy"], {}, True),
        (["busy", "busy"], {}, False),
    ],
)
def test_cpu_time_on_all_ranks_is_a_sign_of_work_unless_the_timeout_is_lowered(states, limits, is_ended):
    stuck = {number: standing(number, how) for number, how in enumerate(states, 1)}
    first = turn(running(spec={"limits": limits}), stuck, current=live(hosts=tuple(stuck)))
    assert first.job.phase is Phase.RUNNING
    then = turn(first.job, stuck, now=121, current=first.generation)
    assert (then.job.phase is Phase.DRAINING) == is_ended


@pytest.mark.parametrize("do_all_spin", [True, False])
def test_ranks_that_spin_on_cpus_are_restarted_unless_one_computes(do_all_spin):
    evidence = {1: SPINNING, 2: SPINNING if do_all_spin else BUSY}
    hosts = {n: Reporting(msgspec.structs.replace(report(n).report, stuck=stuck)) for n, stuck in evidence.items()}
    first = turn(running(), hosts)
    then = turn(first.job, hosts, now=61, current=first.generation)
    assert (then.job.phase is Phase.DRAINING) == do_all_spin


BUSY = Stuck("busy", "compute", 7, 60.0)
IDLE = Stuck("idle", "compute", 7, 10.0)
SPINNING = Stuck("busy", "compute", 7, 600.0, is_deadlocked=True)
IDLE_SCRIPT = Stuck("idle", "script", 7, 600.0, is_deadlocked=True)


@pytest.mark.parametrize(
    ("evidence", "utilization", "is_shown", "is_ended"),
    [
        ([None, IDLE, IDLE], 0.0, False, False),  # rank 0 evaluates alone
        ([BUSY, IDLE], 0.0, True, False),
        ([BUSY, msgspec.structs.replace(IDLE, is_deadlocked=True)], 0.0, True, True),
        ([BUSY, msgspec.structs.replace(BUSY, is_certain=True)], 0.0, True, True),
        ([BUSY, SPINNING], 0.0, True, False),
        ([SPINNING, SPINNING], 0.0, True, True),
        ([SPINNING, SPINNING], 0.9, True, False),
        ([IDLE], 0.9, True, False),
        ([IDLE], None, True, True),
        ([IDLE_SCRIPT], 0.0, True, True),
        ([IDLE_SCRIPT], 0.9, False, False),
        ([IDLE_SCRIPT], None, False, False),
    ],
)
def test_stalls_and_deadlocks_on_accelerators(evidence, utilization, is_shown, is_ended):
    hosts = {
        number: Reporting(msgspec.structs.replace(report(number).report, stuck=stuck, devices=(0,), node="a"))
        for number, stuck in enumerate(evidence, 1)
    }
    nodes = {"a": Node("a", "a", {}, devices=(DeviceStatus("npu", 0, utilization=utilization),))}
    snapshot = Snapshot(running(), live(hosts=tuple(hosts)), tuple(map(host, hosts)), last=1)
    first = decide(snapshot, NO_ROOM, Seen(hosts, nodes=nodes), at(1), lambda: "ab" * 32)
    assert is_stalled(first.generation) == is_shown
    snapshot = replace(snapshot, job=first.job, generation=first.generation)
    then = decide(snapshot, NO_ROOM, Seen(hosts, nodes=nodes), at(61), lambda: "ab" * 32)
    assert (then.job.phase is Phase.DRAINING) == is_ended


def test_script_command_is_parsed_and_the_rank_count_is_fixed() -> None:
    spec = script()
    assert spec.script == ["train.py", "--epochs", "10"]
    assert script(script=["train.py", "--epochs", 10]) == spec
    assert (spec.ranks.min, spec.ranks.most) == (2, 2)
    assert JobSpec.model_validate(spec.model_dump(mode="json")) == spec
    work = work_of(job(spec=spec), 1, "/s")
    assert (work.script, work.entry) == (("train.py", "--epochs", "10"), "")


@pytest.mark.parametrize(
    ("field", "value", "words"),
    [
        ("epochs", 3, "pass it as an argument, as in `script: train.py --epochs …`"),
        ("params", {"a": 1}, "pass it as an argument"),
        ("program", "p:build", "remove it, or remove `script`"),
        ("shard_batch", 8, "remove it"),
        ("layout", {"tensor": 2}, "remove it"),
        ("precision", {"compute": "fp16"}, "remove it"),
        ("shards", 8, "remove it"),
        ("script", ["gpt2/config.json"], "cannot launch 'gpt2/config.json'"),
    ],
)
def test_program_only_fields_are_refused_by_name(field: str, value: Any, words: str) -> None:
    with pytest.raises(ValidationError, match=field) as caught:
        script(**{field: value})
    assert words in str(caught.value)


def test_resume_policy_must_fit_the_job():
    assert script().resume == "auto"
    with pytest.raises(ValidationError, match="ignores the checkpoint in start_from"):
        script(resume="script", start_from={"job": "other"})
    with pytest.raises(ValidationError, match="applies only to scripts"):
        script(resume="muster", script=[], program="a:b", shard_batch=1, steps=1)


def test_resume_messages_match_the_catalog():
    source = "".join(path.read_text() for path in ROOT.glob("workers/**/script/**/*.py"))
    used = set(re.findall(r"heard_resume_\w+", source.lower()))
    assert used == {code for code in MESSAGES if code.startswith("heard_resume_")}
