"""Decisions and reasons of single reconciliation steps."""

from dataclasses import replace
from datetime import datetime, timedelta
from typing import Any

import pytest

from service.control.decide import decide
from service.control.health.nodes import UNREACHABLE
from service.control.health.retries import compute_backoff
from service.control.lifecycle.draft import Decision
from service.control.scheduling.claims import Offer
from service.control.state.job import Generation, GenerationState, Host, HostState, Job, PastFailure, Phase, Snapshot
from service.control.state.observation import Dead, HostSeen, Notice, SealSeen, Seen, Starting
from tests.support.builders import at, capacity, failed, generation, host, job, killed, live, report, spec
from tests.support.messages import has_code, pattern
from tests.unit.service.control.scheduling.builders import claim, fifo_claim, offers_for
from workers.common.messages.reason import Reason
from workers.common.wire.reports import Lost, Restored

ROOM = Offer(("a", "b", "a", "b"), "{cpu 1}; free: node-a cpu 2, node-b cpu 2")
NO_ROOM = Offer((), "1 CPU per rank; free: 0 CPUs on node-a")
SOON = at(1)
RESULT = {"steps": 12, "samples": 384, "weights_sha256": "w"}


def turn(
    state: Job,
    current: Generation | None = None,
    hosts: tuple[Host, ...] = (),
    seen: dict[int, HostSeen] | Seen | None = None,
    *,
    offer: Offer = ROOM,
    now: datetime = SOON,
    past: tuple[PastFailure, ...] = (),
) -> Decision:
    seal = SealSeen(current.number, current.seal) if current is not None and current.seal is not None else None
    observations = seen if isinstance(seen, Seen) else Seen(seen or {}, seal)
    last = current.number if current is not None else 0
    return decide(Snapshot(state, current, hosts, past, None, last), offer, observations, now, lambda: "ab" * 32)


def two_hosts() -> tuple[Host, ...]:
    return (host(1), host(2))


def running(**changes: Any) -> Job:
    return job(Phase.RUNNING, generation=1, next_host=3, **changes)


def both(state: str = "training", **changes: Any) -> dict[int, HostSeen]:
    return {1: report(1, state, **changes), 2: report(2, state, **changes)}


def texts(decision: Decision) -> str:
    return "\n".join(f"{event.kind} {event.text}" for event in decision.events)


@pytest.mark.parametrize("lost", [killed(2, lived=1, applied=900), Starting()], ids=["killed", "node away"])
def test_what_ranks_trained_while_nobody_looked_is_not_redone_when_one_of_them_dies(lost: HostSeen) -> None:
    """The other one waits with the newest state, of a generation that no controller saw begin."""
    starting = job(Phase.LAUNCHING, generation=1, next_host=3)
    seen: dict[int, HostSeen] = {
        1: report(1, "parked", lived=1, step=899, applied=900, lost=Lost((1,), "closed its connection")),
        2: lost,
    }
    first = turn(starting, generation(seal=1, addresses=("x:1", "x:2")), two_hosts(), seen)
    assert (first.job.phase, first.job.step) == (Phase.RUNNING, 899)
    assert first.generation is not None
    waits = turn(first.job, first.generation, first.hosts, seen)
    then = turn(waits.job, waits.generation, waits.hosts, seen, now=at(2)) if waits.next is None else waits
    assert then.next is not None
    assert (then.next.hosts, then.next.is_in_place) == ((1,), True)


def test_a_job_starts_with_what_it_aims_for() -> None:
    decision = turn(job())
    assert decision.job.phase is Phase.LAUNCHING
    assert decision.generation is not None
    assert decision.generation.hosts == (1, 2)
    assert [item.node for item in decision.hosts] == ["a", "b"]
    assert "starting 2 ranks as generation 1" in texts(decision)


def test_a_job_starts_with_fewer_when_there_is_room_for_no_more() -> None:
    decision = turn(job(), offer=Offer(("a",), "x"))
    assert decision.generation is not None
    assert len(decision.generation.hosts) == 1
    assert has_code(decision.job.reason, "starting_some", wanted=2)


def test_a_plan_has_a_rank_on_each_of_two_nodes_to_measure_the_way_between_them() -> None:
    made = job(spec=spec(goal="plan"))
    both = turn(made)
    assert [(item.node, item.mesh_position) for item in both.hosts] == [("a", 0), ("b", 0)]
    assert len(turn(made, offer=Offer(("a", "a"), "one node")).hosts) == 1
    assert fifo_claim(Snapshot(made, None, ()), SOON).preferred_ranks_per_node == 1


def test_a_job_without_room_says_what_is_missing_once() -> None:
    first = turn(job(), offer=NO_ROOM)
    assert first.job.reason == "needs 1 rank with 1 CPU per rank; free: 0 CPUs on node-a"
    assert turn(first.job, offer=NO_ROOM).events == ()


def test_room_that_comes_and_goes_changes_the_reason_and_is_no_event() -> None:
    """Each end of another job changes it: overnight that would be thousands."""
    state = job(spec=spec(ranks={"initial": 4, "min": 4}))
    told = list[str]()
    for held, free in ((4, "0 CPUs"), (2, "2 CPUs"), (3, "1 CPU"), (1, "3 CPUs")):
        others = claim("others", held, on="a" * held)
        offer = offers_for([others, fifo_claim(Snapshot(state, None, ()), SOON)], capacity(a=4))["j1"]
        decision = turn(state, offer=offer)
        state = decision.job
        told = told + [event.kind for event in decision.events]
        assert state.reason == f"needs 4 ranks with 1 CPU per rank; free: {free} on node-a"
    assert told == ["WAITING"]


def test_a_pinned_number_is_a_condition_of_starting() -> None:
    decision = turn(job(desired_ranks=3), offer=Offer(("a", "b"), "x"))
    assert decision.job.phase is Phase.WAITING
    assert decision.job.reason.startswith("needs 3 ranks")


def test_host_numbers_never_repeat() -> None:
    decision = turn(job(generation=4, next_host=9, reason="again"))
    assert [item.number for item in decision.hosts] == [9, 10]


def test_addresses_are_fixed_when_all_are_ready_and_the_border_is_sealed() -> None:
    state = job(Phase.LAUNCHING, generation=1, next_host=3)
    unsealed = turn(state, generation(), two_hosts(), both("ready"))
    assert unsealed.generation is not None
    assert unsealed.generation.addresses == ()
    sealed = turn(state, generation(), two_hosts(), Seen(both("ready"), SealSeen(1, 7)))
    assert sealed.generation is not None
    assert sealed.generation.seal == 7
    assert sealed.generation.addresses == ("127.0.0.1:1001", "127.0.0.1:1002")
    assert sealed.job.probe == {"result": "p"}


@pytest.mark.parametrize("seal", [None, SealSeen(1, 1)], ids=["no seal", "an earlier seal"])
def test_a_new_controller_fixes_no_addresses_before_it_has_checked_the_recorded_seal(seal) -> None:
    state = job(Phase.LAUNCHING, generation=2)
    decision = turn(state, generation(2, seal=7), two_hosts(), Seen(both("ready"), seal))
    assert decision.generation.addresses == ()


def test_a_rank_of_another_class_is_refused_with_the_part_that_differs() -> None:
    seen: dict[int, HostSeen] = {1: report(1, "ready"), 2: report(2, "ready", numeric_class={"device": "other"})}
    decision = turn(job(Phase.LAUNCHING, generation=1), generation(seal=1), two_hosts(), seen)
    assert has_code(
        texts(decision),
        "rank_refused",
        rank=1,
        why=pattern("class_differs", parts="device", its="'other'", wanted="'CPU'"),
    )
    assert decision.job.phase is Phase.DRAINING


@pytest.mark.parametrize(
    ("part", "code"), [("data", "elastic_data_differs"), ("initial_weights", "elastic_weights_differ")]
)
def test_an_elastic_script_that_starts_differently_on_each_rank_is_not_launched_again(part: str, code: str) -> None:
    field = "numeric_class" if part == "data" else "probe"
    seen: dict[int, HostSeen] = {host: report(host, "ready", **{field: {part: str(host)}}) for host in (1, 2)}
    program = job(Phase.LAUNCHING, generation=1)
    script = replace(program, spec=program.spec.model_copy(update={"elastic": True}))
    retried, failed = (turn(each, generation(seal=1), two_hosts(), seen) for each in (program, script))
    assert has_code(texts(failed), code)
    assert (retried.job.ending, failed.job.ending) == (Phase.WAITING, Phase.FAILED)


def test_when_only_packages_keep_a_job_from_its_bits_they_are_named_with_ways_to_go_on() -> None:
    had = {"device": "CPU", "mindspore": "2.9.0", "numpy": "1.26.4"}
    state = job(Phase.LAUNCHING, generation=2, probe={"result": "p"}, numeric_class=had)
    other = both("ready", numeric_class=had | {"mindspore": "2.10.0", "numpy": "1.26.3"})
    told = texts(turn(state, generation(2, seal=1), two_hosts(), other))
    assert has_code(told, "all_refused_packages", packages="mindspore==2.9.0 numpy==1.26.4")
    assert "`muster clone j1 --resume`" in told
    elsewhere = both("ready", numeric_class=had | {"device": "other", "numpy": "1.26.3"})
    assert not has_code(texts(turn(state, generation(2, seal=1), two_hosts(), elsewhere)), "all_refused_packages")


@pytest.mark.parametrize(
    "fields", [{"early_stopping": {"patience": 2}}, {"execution": "blocks"}, {"data": {"a": "0" * 64}}]
)
def test_an_older_node_does_not_ignore_new_fields(fields):
    state = job(Phase.LAUNCHING, generation=1, spec=spec(**fields))
    decision = turn(state, generation(1, seal=1), two_hosts(), both("ready", features=()))
    assert has_code(texts(decision), "node_too_old")
    assert not decision.job.numeric_class, "an upgraded node can still start the job"


def test_an_older_node_is_refused_for_s3_although_its_rank_reports_another_failure():
    """Such a host takes the URL for a folder, and finds neither the nonce nor the code there."""
    state = job(Phase.LAUNCHING, generation=1)
    hosts = {1: report(1, "building", features=()), 2: failed(2, "user", "no bundle")}
    decision = turn(state, generation(1, seal=1), two_hosts(), Seen(hosts, is_storage_remote=True))
    assert has_code(texts(decision), "s3_node_too_old")
    assert decision.job.ending is Phase.WAITING, "another node can run the job"
    assert not has_code(texts(turn(state, generation(1, seal=1), two_hosts(), hosts)), "s3_node_too_old")


def test_a_starting_job_shows_that_it_waits_for_the_storage():
    state = job(Phase.LAUNCHING, generation=1)
    trouble = Reason.of("storage_awaited", why="503")
    waiting = turn(state, generation(1, seal=1), two_hosts(), both("starting", trouble=trouble)).job
    assert has_code(waiting.reason, "storage_awaited")
    assert not has_code(
        turn(waiting, generation(1, seal=1), two_hosts(), both("building")).job.reason, "storage_awaited"
    )


def test_a_planning_job_needs_no_numeric_class():
    state = job(Phase.LAUNCHING, generation=1, spec=spec(goal="plan", execution="blocks"))
    decision = turn(state, generation(1, seal=1), two_hosts(), both("ready", numeric_class={}))
    assert decision.generation.addresses


def test_a_rank_with_another_probe_is_refused() -> None:
    state = job(Phase.LAUNCHING, generation=2, probe={"result": "first"}, numeric_class={"device": "CPU"})
    decision = turn(state, generation(2, seal=1), two_hosts(), both("ready"))
    assert has_code(texts(decision), "probe_differs", parts="result")


def test_a_job_of_an_earlier_release_starts_again_by_the_rules_of_this_one() -> None:
    """The probe differs because of a bug in the previous release. One event reports this, and no rank is blamed."""
    stored = {"device": "CPU", "data": "old"}
    state = job(Phase.LAUNCHING, generation=2, probe={"result": "first"}, numeric_class=stored)
    ready = both("ready", numeric_class={"device": "CPU", "data": "new", "rules": "2"})
    decision = turn(state, generation(2, seal=1), two_hosts(), ready)
    assert has_code(texts(decision), "by_new_rules")
    assert decision.generation is not None
    assert decision.generation.addresses
    assert decision.job.numeric_class == {"device": "CPU", "data": "new", "rules": "2"}
    other = both("ready", numeric_class={"device": "other", "rules": "2"})
    assert has_code(texts(turn(state, generation(2, seal=1), two_hosts(), other)), "class_differs", parts="device")
    again = turn(replace(decision.job, probe={"result": "first"}), generation(2, seal=1), two_hosts(), ready)
    assert has_code(texts(again), "probe_differs", parts="result")


def test_an_upgraded_job_adopts_the_choice_of_fused_kernels_once() -> None:
    stored = {"device": "Ascend910B2", "rules": "4", "attention": "fused"}
    state = job(Phase.LAUNCHING, generation=2, probe={"result": "first"}, numeric_class=stored)
    upgraded = stored | {"rules": "5", "attention": "fused portable", "adamw": "fused"}
    decision = turn(state, generation(2, seal=1), two_hosts(), both("ready", numeric_class=upgraded))
    assert has_code(texts(decision), "by_new_rules")
    assert decision.generation.addresses
    other = both("ready", numeric_class=upgraded | {"adamw": "portable"})
    again = turn(decision.job, generation(2, seal=1), two_hosts(), other)
    assert has_code(texts(again), "class_differs", parts="adamw")


def test_a_generation_is_live_when_all_its_members_train() -> None:
    state = job(Phase.LAUNCHING, generation=1)
    planned = generation(seal=1, addresses=("x", "y"))
    half: dict[int, HostSeen] = {1: report(1), 2: report(2, "forming", received=0)}
    assert turn(state, planned, two_hosts(), half).job.phase is Phase.LAUNCHING
    whole = turn(state, planned, two_hosts(), both(step=0))
    assert whole.job.phase is Phase.RUNNING
    assert whole.generation is not None
    assert (whole.generation.state, whole.generation.from_step) == (GenerationState.LIVE, 0)


def test_steps_that_were_committed_unseen_count_for_the_generation_that_made_them() -> None:
    """As while Muster was taken down: the checkpoint of step 8 came after the last report, of step 5."""
    before = generation(
        1, (1, 2), state=GenerationState.ENDED, live_at=at(0), ended_at=at(1), from_step=0, ended_step=5
    )
    restored = Restored(3, 8, ())
    seen = {number: report(number, received=2, restored=restored, lived=2) for number in (3, 4)}
    state = job(Phase.LAUNCHING, generation=2, step=5)
    snapshot = Snapshot(state, generation(2, (3, 4)), (host(3, 2), host(4, 2)), last=2, before=before)
    decision = decide(snapshot, ROOM, Seen(seen), SOON, lambda: "ab" * 32)
    assert decision.job.phase is Phase.RUNNING
    assert [(item.number, item.ended_step) for item in decision.closed] == [(1, 8)]


def test_what_ranks_note_of_their_program_is_an_event_once_a_job() -> None:
    note = "the loss is a sum, not a mean"
    seen = both(step=0, notes=(note,))
    first = Snapshot(job(Phase.LAUNCHING, generation=1), generation(seal=1), two_hosts(), last=1)
    later = replace(first, before=live())
    told = [decide(snapshot, ROOM, Seen(seen), SOON, lambda: "ab" * 32) for snapshot in (first, later)]
    assert [f"NOTE {note}" in texts(decision) for decision in told] == [True, False]


@pytest.mark.parametrize(
    "added",
    [Reason.of("tokens_added_ignored", files="b.bin"), Reason.of("text_rows_not_split", count=1, total=2, where="a")],
    ids=["added files", "packed rows after an upgrade"],
)
def test_a_rank_that_starts_later_reports_new_notes_on_the_data(added) -> None:
    old = Reason.of("note_label_column", column="a")
    seen = {1: report(1, step=0, notes=(old,)), 2: report(2, step=0, notes=(old, added))}
    snapshot = Snapshot(job(Phase.LAUNCHING, generation=1), generation(seal=1), two_hosts(), last=1)
    decision = decide(replace(snapshot, before=live()), ROOM, Seen(seen), SOON, lambda: "ab" * 32)
    assert [event.text for event in decision.events if event.kind == "NOTE"] == [added]


def test_a_note_of_the_last_pipeline_stage_alone_is_an_event() -> None:
    shared, other = (Reason.of("note_label_column", column=name) for name in "ab")
    own = Reason.of("note_loss_terms", who="the loss")
    seen = {1: report(1, step=0, notes=(shared,)), 2: report(2, step=0, notes=(other, own))}
    snapshot = Snapshot(job(Phase.LAUNCHING, generation=1), generation(seal=1), two_hosts(), last=1)
    decision = decide(snapshot, ROOM, Seen(seen), SOON, lambda: "ab" * 32)
    assert [event.text for event in decision.events if event.kind == "NOTE"] == [shared, own]


def test_restored_but_from_zero() -> None:
    """Ranks that restored different steps never train together."""
    seen: dict[int, HostSeen] = {1: report(1, restored=Restored(3, 8, ())), 2: report(2, restored=Restored(0, 0, ()))}
    decision = turn(job(Phase.LAUNCHING, generation=1), generation(seal=4, addresses=("x", "y")), two_hosts(), seen)
    assert decision.job.phase is Phase.DRAINING
    assert decision.job.ending is Phase.FAILED
    assert "restored different steps: [0, 8]" in decision.job.reason


def test_a_skipped_checkpoint_is_an_event_with_file_and_reason() -> None:
    why = "checkpoint 4 (step 8): saves/x/piece-0 has 3 bytes, not 9"
    seen = both(restored=Restored(3, 4, (why,)))
    told = {number: with_received(observed, 2) for number, observed in seen.items()}
    state = job(Phase.LAUNCHING, generation=2, step=8)
    decision = turn(state, generation(2, seal=5, addresses=("x", "y")), two_hosts(), told)
    assert f"CHECKPOINT_SKIPPED {why}" in texts(decision)
    assert decision.job.replaying_from == 4


def with_received(observed: HostSeen, told: int) -> HostSeen:
    number = observed.report.host  # type: ignore[union-attr]
    return report(number, received=told, restored=observed.report.rank.restored)  # type: ignore[union-attr]


def test_non_finite_metrics_are_kept_and_do_not_rewrite_the_job() -> None:
    texts = {"up": "inf", "down": "-inf", "gap": "nan"}
    job = running(step=5)
    for _ in range(2):
        metrics = {name: float(text) for name, text in texts.items()}
        job = turn(job, live(), two_hosts(), both(step=7, metrics=metrics)).job
        assert job.metrics == texts


def test_the_shown_step_is_a_high_water_mark() -> None:
    ahead = turn(running(step=5), live(), two_hosts(), both(step=7, samples=9, metrics={"loss": 1.0}))
    assert (ahead.job.step, ahead.job.metrics) == (7, {"loss": 1.0})
    behind = turn(running(step=9, replaying_from=4), live(), two_hosts(), both(step=7))
    assert (behind.job.step, behind.job.replaying_from) == (9, 4)
    caught_up = turn(running(step=9, replaying_from=4), live(), two_hosts(), both(step=9))
    assert caught_up.job.replaying_from is None


def test_reports_of_another_generation_say_nothing_about_this_one() -> None:
    assert turn(running(step=5), live(), two_hosts(), both(received=0, step=7)).job.step == 5


def both_killed(**changes: Any) -> dict[int, HostSeen]:
    return {1: killed(1, **changes), 2: killed(2, **changes)}


def test_when_no_rank_is_left_the_job_starts_again_from_a_checkpoint() -> None:
    decision = turn(running(step=5), live(), two_hosts(), both_killed(applied=5))
    assert decision.job.phase is Phase.DRAINING
    assert decision.job.ending is Phase.WAITING
    assert decision.generation is not None
    assert (decision.generation.outcome, decision.generation.ended_step) == ("RANK_CRASH", 5)
    assert {item.state for item in decision.hosts} == {HostState.DOOMED}
    assert decision.job.not_before is not None
    assert has_code(
        decision.job.reason,
        "counted",
        why=pattern("crashed", rank=0, how="signal 9"),
        count=pattern("budget_in_a_row", count=1, budget=5, outcome="RANK_CRASH"),
    )


def test_peers_lost_while_starting_is_a_symptom_that_waits_for_its_cause() -> None:
    parked = report(1, "parked", lost=Lost((1,), "closed its connection"))
    starting = job(Phase.LAUNCHING, generation=1)
    planned = generation(addresses=("x:1", "x:2"), seal=1)
    early = turn(starting, planned, two_hosts(), {1: parked, 2: report(2, "forming")})
    assert early.job.phase is Phase.LAUNCHING
    assert early.requeue_time == at(2)
    with_cause = turn(starting, early.generation, two_hosts(), {1: parked, 2: killed(2)}, now=at(1.1))
    assert with_cause.generation is not None
    assert has_code(with_cause.generation.cause, "crashed", rank=1, how="signal 9")
    late = turn(starting, early.generation, two_hosts(), {1: parked, 2: report(2, "forming")}, now=at(3))
    assert has_code(late.job.reason, "no_cause")


def test_the_budget_ends_a_job() -> None:
    past = tuple(PastFailure("RANK_CRASH", step, "rank 0 ended with signal 9 and no end record") for step in range(5))
    decision = turn(running(), live(), two_hosts(), {1: report(1), 2: killed(2)}, past=past)
    assert decision.job.ending is Phase.FAILED
    assert has_code(decision.job.reason, "budget_in_a_row", count=6, budget=5)


def test_a_program_that_does_not_import_is_never_retried() -> None:
    decision = turn(job(Phase.LAUNCHING, generation=1), generation(), two_hosts(), {1: Starting(), 2: failed(2)})
    assert decision.job.ending is Phase.FAILED
    assert decision.job.reason == "USER: rank 1: it broke"


def test_cluster_shutdown_does_not_use_the_failure_budget() -> None:
    """Hosts lost to repeated `muster down` and `muster up` do not count against the failure budget."""
    past = tuple(PastFailure("PREEMPTED", -1, "taken down") for _ in range(50))
    seen = Seen({}, displaced=frozenset({1, 2}))
    decision = turn(running(), live(), two_hosts(), seen, past=past)
    assert decision.generation is not None
    assert (decision.generation.outcome, decision.job.ending) == ("PREEMPTED", Phase.WAITING)
    assert has_code(decision.job.reason, "cluster_down")


@pytest.mark.parametrize("hosts", [{}, {1: Dead("its node does not exist", False, False)}], ids=["unknown", "dead"])
def test_cluster_shutdown_during_a_launch_is_no_crash(hosts) -> None:
    seen = Seen(hosts, displaced=frozenset({1, 2}))
    decision = turn(job(Phase.LAUNCHING, generation=1), generation(), two_hosts(), seen)
    assert (decision.generation.outcome, decision.job.ending) == ("PREEMPTED", Phase.WAITING)
    assert has_code(decision.job.reason, "cluster_down")


@pytest.mark.parametrize("second", [Starting(), Dead("its node is gone", True, False)], ids=["starting", "lost"])
def test_a_launch_leaves_a_draining_node_without_using_a_retry(second) -> None:
    seen = Seen({1: Starting(), 2: second}, notices={2: Notice(Reason.of("node_drains"))})
    decision = turn(job(Phase.LAUNCHING, generation=1), generation(), two_hosts(), seen)
    assert (decision.generation.outcome, decision.job.ending, decision.job.not_before) == (
        "RESCALE",
        Phase.WAITING,
        None,
    )
    assert has_code(decision.job.reason, "leaves", rank=1)


def test_unreachable_is_not_dead() -> None:
    silent = replace(report(2), is_reachable=False)
    assert turn(running(), live(), two_hosts(), {1: report(1), 2: silent}).job.phase is Phase.RUNNING


def test_finished_during_partition() -> None:
    """The durable end record is read before anything is launched again."""
    waiting = turn(job(generation=1, reason="x"), seen=Seen({}, None, RESULT))
    assert (waiting.job.phase, waiting.job.result) == (Phase.SUCCEEDED, RESULT)
    dead = Dead("gone", True, False)
    lost = turn(running(), live(), two_hosts(), Seen({1: dead, 2: dead}, None, RESULT))
    assert lost.job.ending is Phase.SUCCEEDED


def test_an_end_waits_a_second_for_the_last_records() -> None:
    seen: dict[int, HostSeen] = {1: report(1, "saving"), 2: report(2, "saving")}
    early = turn(running(), live(), two_hosts(), Seen(seen, None, RESULT))
    assert early.job.phase is Phase.RUNNING
    late = turn(running(), early.generation, two_hosts(), Seen(seen, None, RESULT), now=at(3))
    assert late.job.ending is Phase.SUCCEEDED


def test_cancel_while_recovering() -> None:
    """A cancel is looked at before every launch and after it, and after the drain."""
    assert turn(job(desired_run="cancel")).job.phase is Phase.CANCELLED
    launching = turn(job(Phase.LAUNCHING, generation=1, desired_run="cancel"), generation(), two_hosts())
    assert launching.job.ending is Phase.CANCELLED
    gone = Dead("ended", False, True)
    draining = job(Phase.DRAINING, generation=1, ending=Phase.WAITING, desired_run="cancel", reason="x")
    ended = live(state=GenerationState.ENDED, ended_at=at(0))
    doomed = tuple(replace(item, state=HostState.DOOMED) for item in two_hosts())
    assert turn(draining, ended, doomed, {1: gone, 2: gone}).job.phase is Phase.CANCELLED


def test_hosts_must_be_seen_gone_before_anything_starts_again() -> None:
    draining = job(Phase.DRAINING, generation=1, ending=Phase.WAITING, reason="x")
    ended = live(state=GenerationState.ENDED, ended_at=at(0))
    doomed = tuple(replace(item, state=HostState.DOOMED) for item in two_hosts())
    unclean = turn(draining, ended, doomed, {1: Dead("ended", False, True), 2: Dead("died", False, False)})
    assert unclean.job.phase is Phase.DRAINING
    assert [item.state for item in unclean.hosts] == [HostState.GONE, HostState.DOOMED]
    node_gone = turn(draining, ended, doomed, {1: Dead("ended", False, True), 2: Dead("node", True, False)})
    assert node_gone.job.phase is Phase.WAITING


def test_a_node_that_does_not_answer_holds_its_job_for_a_while_only() -> None:
    """Ray does not call it dead, and the rank on it cannot be ended."""
    draining = job(Phase.DRAINING, generation=1, ending=Phase.WAITING, reason="x", spec=spec(limits={"lost_node": 30}))
    ended = live(state=GenerationState.ENDED, ended_at=at(0))
    doomed = tuple(replace(item, state=HostState.DOOMED) for item in two_hosts())
    seen: dict[int, HostSeen] = {1: Dead("ended", False, True), 2: Dead("no answer", False, False, is_away=True)}
    held = turn(draining, ended, doomed, seen, now=at(10))
    assert (held.job.phase, held.requeue_time) == (Phase.DRAINING, at(40))
    assert texts(held) == ("TROUBLE " + Reason.of("node_away", host=2, seconds=30))
    assert (held.hosts[1].fault, held.hosts[1].lost_at) == (UNREACHABLE, at(10))
    still = turn(held.job, held.generation, held.hosts, seen, now=at(39))
    assert (still.job.phase, still.events) == (Phase.DRAINING, ())
    assert turn(held.job, held.generation, held.hosts, seen, now=at(40)).job.phase is Phase.WAITING
    seen[2] = Dead("ended", False, True)
    assert turn(held.job, held.generation, held.hosts, seen, now=at(11)).job.phase is Phase.WAITING, "it answers again"


def test_a_generation_that_redoes_steps_ends_where_it_stood_itself() -> None:
    wish = running(step=55, replaying_from=40)
    closed = turn(wish, live(is_closing=True, why="parked"), two_hosts(), both("stopped", step=41))
    assert closed.generation is not None
    assert (closed.generation.ended_step, closed.job.step) == (41, 55)
    assert closed.job.reason == Reason.of("saved_and_waits", why="parked", step=41)
    crashed = turn(wish, live(), two_hosts(), {1: killed(1, step=43), 2: Dead("gone", False, True)})
    assert crashed.generation is not None
    assert crashed.generation.ended_step == 43


def test_a_generation_says_why_it_was_started_though_its_job_waited_for_room() -> None:
    crashed = turn(running(step=5), live(), two_hosts(), both_killed())
    assert crashed.generation is not None
    waiting = job(generation=1, next_host=3)
    for state in (waiting, turn(waiting, crashed.generation, offer=NO_ROOM).job):
        again = turn(state, crashed.generation)
        assert again.generation is not None
        assert again.generation.why == "RANK_CRASH: " + Reason.of("crashed", rank=0, how="signal 9")
    stopped = turn(running(), live(is_closing=True, why="parked"), two_hosts(), both("stopped", step=6))
    again = turn(job(generation=1, next_host=3), stopped.generation, offer=Offer(("a",), "x"))
    assert again.generation is not None
    assert again.generation.why == Reason.of("saved_and_waits", why="parked", step=6)
    assert has_code(again.job.reason, "starting_some", ranks="1 rank", wanted=2)


def test_a_start_that_takes_too_long_is_given_up() -> None:
    decision = turn(job(Phase.LAUNCHING, generation=1), generation(), two_hosts(), {1: Starting()}, now=at(301))
    assert decision.generation is not None
    assert decision.generation.outcome == "STARTUP"
    assert has_code(decision.generation.cause, "host_is", host=1, state="starting")
    assert has_code(decision.generation.cause, "host_is", host=2, state=pattern("not_there"))


def test_a_last_save_that_takes_too_long_is_given_up() -> None:
    decision = turn(running(), live(is_closing=True), two_hosts(), both("saving"), now=at(121))
    assert decision.generation is not None
    assert decision.generation.outcome == "HANG"


def test_an_ended_job_is_never_touched() -> None:
    for phase in (Phase.SUCCEEDED, Phase.FAILED, Phase.CANCELLED):
        before = job(phase, desired_run="cancel", desired_ranks=3)
        assert turn(before).job == before


def test_backoff_doubles() -> None:
    state = running()
    past = tuple(PastFailure("RANK_CRASH", step, "other") for step in range(3))
    decision = turn(state, live(), two_hosts(), both_killed(), past=past)
    assert decision.job.not_before == at(1 + 0.2 * 8)


def test_a_backoff_is_waited_for() -> None:
    state = job(generation=1, not_before=at(5), reason="again")
    assert turn(state).requeue_time == at(5)
    assert turn(state, now=at(5)).job.phase is Phase.LAUNCHING


def test_a_spec_with_one_rank_only_runs_with_one() -> None:
    alone = job(spec=spec(ranks={"initial": 1, "min": 1, "max": 1}))
    assert len(turn(alone).hosts) == 1


def test_a_failure_without_a_budget_may_come_thousands_of_times() -> None:
    assert compute_backoff(spec(), "PREEMPTED", 5000) == timedelta(seconds=60)


@pytest.mark.parametrize(
    ("kind", "ending"), [("storage", Phase.WAITING), ("rendezvous", Phase.WAITING), ("muster", Phase.FAILED)]
)
def test_a_hiccup_of_the_storage_is_tried_again_and_a_broken_promise_is_not(kind: str, ending: Phase) -> None:
    decision = turn(running(), live(), two_hosts(), {1: failed(1, kind, "disk full"), 2: failed(2, kind, "disk full")})
    assert decision.job.ending is ending
    assert decision.generation is not None
    assert decision.generation.outcome == "STARTUP"


def test_a_paused_job_waits_without_asking_for_room() -> None:
    paused = turn(job(desired_paused=True, step=7))
    assert (paused.job.phase, paused.job.reason) == (Phase.WAITING, Reason.of("paused", step=7))
    assert turn(paused.job).events == ()
    assert fifo_claim(Snapshot(paused.job, None, ()), SOON).max_ranks == 0
    assert turn(replace(paused.job, desired_paused=False)).job.phase is Phase.LAUNCHING


def test_a_job_that_is_paused_before_it_trains_gives_its_hosts_back() -> None:
    decision = turn(job(Phase.LAUNCHING, generation=1, desired_paused=True), generation(), two_hosts(), {1: Starting()})
    assert (decision.job.phase, decision.job.ending) == (Phase.DRAINING, Phase.WAITING)


def test_a_job_that_is_paused_while_it_trains_saves_first() -> None:
    planned = turn(running(desired_paused=True), live(), two_hosts(), both())
    assert planned.next is not None
    assert (planned.next.is_closing, planned.next.why) == (True, Reason.of("pausing"))
    closing = live(is_closing=True, why=Reason.of("pausing"))
    saved = turn(running(desired_paused=True), closing, two_hosts(), both("stopped", step=6))
    assert saved.generation is not None
    assert (saved.job.ending, saved.generation.outcome) == (Phase.WAITING, "PAUSED")
