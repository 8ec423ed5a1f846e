"""Simulated days in which no node is bad: faults follow their jobs, and devices raise alarms that pass.

After every turn, a user's jobs have closed at most three nodes, and in the end all nodes are open again.
"""

from dataclasses import replace

from service.control.state.observation import Node
from service.store.job_state.jobs import JobStore
from service.store.job_state.queries import Queries
from service.store.job_state.requests import RequestStore
from tests.control_plane.bad_nodes import NO_RETRIES, list_exclusions
from tests.control_plane.run import Run
from tests.support.builders import spec
from tests.support.fakes.world import FakeHost
from workers.common.messages.reason import Reason
from workers.common.wire.devices import DeviceStatus
from workers.common.wire.reports import Exit, Failure

MINUTE = 60
HOUR = 3600
DAY = 24 * HOUR
INTERVALS = 5, 3 * MINUTE, 25 * MINUTE, 5 * HOUR, 3 * DAY
RANKS = 3
MAX_CLOSED = 3
MAX_FAILURES = {"crash": 2, "audit": 6, "samples": 6}
"""With one retry. Three failed audits exclude a node, and one more tests its node again."""
SUBMISSIONS = {"crash": 3, "audit": 2}
ALARMS = {
    "hot": {"health": "warning"},
    "failed query": {"health": "unknown"},
    "link down": {"health": "warning", "is_schedulable": False},
    "reset": {"health": "failed"},
}


def buggy_jobs(run: Run, bug: str = "", interval: float = 0, nodes: int = 0) -> None:
    """Submit and resubmit a job whose fault recurs at an interval, on whichever node it runs."""
    bug = bug or run.random.choice((*MAX_FAILURES, "slowness"))
    interval = interval or run.random.choice(INTERVALS)
    run.log.append(f"{bug} every {interval} s")
    # Without a spare node, every crash is on the same one.
    nodes = nodes or (run.random.choice((RANKS, RANKS + 1, 10)) if bug == "crash" else 10)
    _add_nodes(run, "abcdefghij"[:nodes])
    for _ in range(SUBMISSIONS.get(bug, 1)):
        job = _submit(run, budgets={"RANK_CRASH": 1, "CORRUPTION": 1})
        if bug == "slowness":
            _stay_slow(run, job, interval)
        else:
            _fail_repeatedly(run, job, bug, interval)
        _observe(run)
        assert not list_closed(run), f"healthy nodes stay closed: {list_closed(run)}"


def _fail_repeatedly(run: Run, job: str, bug: str, interval: float) -> None:
    rank = run.random.randrange(RANKS) if bug != "crash" else 0
    for _ in range(MAX_FAILURES[bug]):
        _disturb(run, job)
        _advance(run, interval * run.random.uniform(0.8, 1.2))
        host = list_ranks(run, job)[rank]
        if bug == "crash":
            crash(host)
        else:
            fail_audit(run, host, bug)
        _advance_until(run, lambda: run.phases[job] == "FAILED" or run.trains(job) == RANKS)
        if run.phases[job] == "FAILED":
            return
    raise AssertionError(f"{job} still restarts after {MAX_FAILURES[bug]} failures")


def _stay_slow(run: Run, job: str, interval: float) -> None:
    """Slow down the newest rank, as if it had more work. Moving it gains nothing, so the job must soon stop trying."""

    def count_moves(turns: int, enough: int) -> int:
        for _ in range(turns):
            newest = max(list_ranks(run, job), key=lambda host: host.order.name)
            run.world.bad = {newest.order.node: "straggler"}
            _advance(run, 31 if run.trains(job) else 1.1)
            if len(list_exclusions(run, job)) >= enough:
                break
        _advance_until(run, lambda: run.trains(job) == len(list_ranks(run, job)) == RANKS)
        return len(list_exclusions(run, job))

    assert count_moves(150, MAX_CLOSED) == MAX_CLOSED
    _observe(run, interval)
    limit = MAX_CLOSED if interval < DAY else 2 * MAX_CLOSED
    assert count_moves(15 if interval < DAY else 50, limit + 1) <= limit, f"{job} has left over {limit} healthy nodes"
    run.world.bad = {}
    RequestStore(run.engine).cancel(job, run.now)


def passing_alarms(run: Run, alarms: tuple[str, ...] = ()) -> None:
    """Raise alarms under a job without retries. Each penalty lasts as long as its alarm, and a few minutes more."""
    _add_nodes(run, "abcd")
    job = _submit(run, resources={"npu": 1}, budgets=NO_RETRIES | {"RANK_CRASH": 0})
    for alarm in alarms or run.random.choices(sorted(ALARMS), k=4):
        host = run.random.choice(list_ranks(run, job))
        node = host.order.node
        run.log.append(f"{alarm} on {node}")
        expected = {node} if alarm in ("link down", "reset") else set(), {node} if alarm == "reset" else set()
        set_device(run, node, **ALARMS[alarm])
        _observe(run)
        _advance_until(run, lambda: run.trains(job) == len(list_ranks(run, job)) == RANKS)
        _observe(run, run.random.choice(INTERVALS))
        assert (list_closed(run), _list_excluded(run, job)) == expected, f"wrong penalties for {alarm}"
        assert host.is_well == (alarm != "reset")
        set_device(run, node, health="ok")
        _observe(run, 2 * MINUTE)
        assert (list_closed(run), _list_excluded(run, job)) == expected, "a device that flaps would get ranks"
        _observe(run, 3 * MINUTE)
        assert not list_closed(run) | _list_excluded(run, job), f"a penalty outlasts {alarm}"
        _advance(run, DAY)
    RequestStore(run.engine).cancel(job, run.now)


def _add_nodes(run: Run, names: str) -> None:
    run.world.scales = True
    run.world.nodes = {name: Node(name, f"node-{name}", {"CPU": 1, "NPU": 1}) for name in names}
    for name in names:
        set_device(run, name, health="ok")


def _submit(run: Run, **changes: object) -> str:
    job = f"j{len(run.jobs)}"
    run.jobs.append(job)
    ranks = dict.fromkeys(("initial", "min", "max"), RANKS)
    never = {"every_steps": 0, "every_seconds": 0}
    made = spec(ranks=ranks, audit=0.1, shards=6, steps=1_000_000, checkpoint=never, **changes)
    RequestStore(run.engine).submit(job, made, run.now)
    _advance_until(run, lambda: run.trains(job) == RANKS)
    return job


def _disturb(run: Run, job: str) -> None:
    """At times, crash the controller, or pause and resume the job. Neither may erase what the job has done."""
    if run.random.random() < 0.4:
        run.burn()
    if run.random.random() < 0.2:
        run.log.append("pause")
        RequestStore(run.engine).pause(job, True, run.now)
        _advance_until(run, lambda: run.phases[job] == "WAITING" and not _list_excluded(run, job))
        RequestStore(run.engine).pause(job, False, run.now)
        _advance_until(run, lambda: run.trains(job) == RANKS)


def _observe(run: Run, seconds: float = 11) -> None:
    """Let time pass, and let a controller, which may be a new one, review the nodes."""
    if run.controller is not None:
        run.controller.fuse.left = None
        if run.random.random() < 0.3:
            run.controller.close()
            run.controller = None
    _advance(run, seconds)
    _advance(run, 21)


def _advance(run: Run, seconds: float) -> None:
    run.advance(seconds=seconds)
    closed = list_closed(run)
    assert len(closed) <= MAX_CLOSED, f"{len(closed)} healthy nodes are closed"


def _advance_until(run: Run, is_done) -> None:
    for _ in range(100):
        if is_done():
            return
        _advance(run, 3.0)
    raise AssertionError(Queries(run.engine, run.engine).job(run.jobs[-1])["reason"])


def _list_excluded(run: Run, job: str) -> frozenset[str]:
    return JobStore(run.engine, 0).load(job).snapshot.job.excluded_nodes


def list_closed(run: Run) -> set[str]:
    """Return the nodes that users see as closed."""
    return {node["id"] for node in Queries(run.engine, run.engine).nodes() if node["closed"]}


def list_ranks(run: Run, job: str) -> list[FakeHost]:
    """Return a job's healthy hosts, ordered by node."""
    hosts = (host for name, host in run.world.hosts.items() if name.job == job and host.is_well)
    return sorted(hosts, key=lambda host: host.order.node)


def set_device(run: Run, node: str, **status) -> None:
    """Set the status of a node's only NPU."""
    run.world.nodes[node] = replace(run.world.nodes[node], devices=(DeviceStatus("npu", 0, **status),))


def crash(host: FakeHost) -> None:
    """End a rank with SIGABRT."""
    host.exit = Exit(None, 6, False, "")
    host.seq += 1


def fail_audit(run: Run, blamed: FakeHost, kind: str = "audit") -> None:
    """Let all ranks of a job report an audit that blames one of them, as ranks of release 0.5.0 do."""
    name = blamed.order.name
    code = {"audit": "corruption_permanent", "first": "corruption_suspected", "samples": "corruption_samples"}[kind]
    why = Reason.of(code, what=Reason.of("audit_gradients", step=1), ranks="1", hosts=str(name.number), trusted=0)
    faulty = (name.number,) if kind == "audit" else ()
    for host in list_ranks(run, name.job):
        host.update_report(state="failed", failure=Failure("corruption", why, "", host.rank.step, faulty))
