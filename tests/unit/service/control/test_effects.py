"""Side effects derived from committed job state."""

from dataclasses import replace

from service.control.effects import EndHost, LaunchHost, SealLineage, SendCommand, required_effects, work_of
from service.control.state.job import Generation, Host, HostState, Job, Phase, Snapshot
from service.control.state.observation import Dead, HostSeen, Seen, Starting
from tests.support.builders import generation, host, job, live, report, spec
from workers.common.wire.protocol import Plan, Restore, SaveCommand


def effects(state: Job, current: Generation, hosts: tuple[Host, ...], seen: dict[int, HostSeen]) -> list[object]:
    return list(required_effects(Snapshot(state, current, hosts), Seen(seen), term=3))


def launching() -> Job:
    return job(Phase.LAUNCHING, generation=1, next_host=3)


def test_missing_hosts_are_launched_and_the_lineage_is_sealed() -> None:
    found = effects(launching(), generation(), (host(1), host(2)), {1: Starting()})
    assert found == [SealLineage("j1", 1, 0), LaunchHost("j1", 2, "a", ())]


def test_earlier_hosts_are_listed_for_cleanup() -> None:
    found = effects(launching(), generation(2, (3, 4), seal=1), (host(3),), {})
    assert found == [SealLineage("j1", 2, 0), LaunchHost("j1", 3, "a", (1, 2))]


def test_previously_ready_host_is_never_relaunched() -> None:
    assert effects(job(Phase.RUNNING, generation=1), live(), (host(1), host(2)), {1: report(1)}) == []


def test_a_replacement_does_not_check_its_connection_to_an_evicted_rank() -> None:
    hosts = (replace(host(1), leaves="an operator asks"), host(2), host(3))
    found = effects(job(Phase.RUNNING, generation=1), live(), hosts, {1: report(1), 2: report(2)})
    assert [effect.peer for effect in found if isinstance(effect, LaunchHost)] == ["127.0.0.1:1002"]


def test_plan_is_resent_until_acknowledged() -> None:
    planned = generation(seal=1, addresses=("x:1", "y:2"))
    found = effects(launching(), planned, (host(1), host(2)), {1: report(1, received=0), 2: report(2, received=1)})
    assert len(found) == 1
    effect = found[0]
    assert isinstance(effect, SendCommand)
    plan = effect.command
    assert isinstance(plan, Plan)
    assert (plan.term, plan.restore) == (3, Restore(1))
    assert [(m.rank, m.host, m.begin, m.end, m.address) for m in plan.members] == [
        (0, 1, 0, 2, "x:1"),
        (1, 2, 2, 4, "y:2"),
    ]


def test_doomed_hosts_are_terminated_until_cleanup_is_confirmed() -> None:
    doomed = tuple(replace(item, state=HostState.DOOMED) for item in (host(1), host(2), host(3)))
    seen: dict[int, HostSeen] = {1: report(1), 2: Dead("x", False, False), 3: Dead("x", False, True)}
    found = effects(job(Phase.DRAINING, generation=1, ending=Phase.WAITING), live(), doomed, seen)
    assert found == [EndHost("j1", 1, "a"), EndHost("j1", 2, "a")]


def test_rank_configuration_is_complete_and_has_no_service_secret() -> None:
    work = work_of(job(spec=spec(pace_ms=50, params={"rate": 1})), 2, "/storage")
    assert (work.host, work.shards, work.shard_batch, work.steps, work.pace_seconds) == (2, 4, 8, 12, 0.05)
    assert work.params == {"rate": 1}


def test_job_keeps_its_original_device() -> None:
    """An earlier release accepted `npu` but trained on the CPU."""
    asked = job(spec=spec(resources={"npu": 1}))
    assert work_of(asked, 1, "/storage").npu == 1
    assert work_of(replace(asked, numeric_class={"device": "NPU Ascend910B3"}), 1, "/storage").npu == 1
    assert work_of(replace(asked, numeric_class={"device": "CPU Intel(R) Xeon(R)"}), 1, "/storage").npu == 0


def test_gpu_job_uses_its_device_unless_it_began_on_the_cpu() -> None:
    asked = job(spec=spec(resources={"gpu": 1}))
    stored = replace(asked, numeric_class={"device": "CPU Intel(R) Xeon(R)"})
    assert [work_of(each, 1, "/storage").device for each in (asked, stored)] == ["gpu", "cpu"]


def test_checkpoint_is_requested_until_published() -> None:
    state = job(Phase.RUNNING, generation=1, desired_save=7)
    hosts = (host(1), host(2))
    asked = effects(state, live(), hosts, {1: report(1, saved_step=4), 2: report(2)})
    assert asked == [SendCommand("j1", 1, SaveCommand(1, 3, 7))]
    assert effects(state, live(), hosts, {1: report(1, saved_step=4), 2: report(2, saved_step=8)}) == []
