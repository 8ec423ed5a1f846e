"""Simulated schedules in which nodes go bad, each fault twice, while the controller crashes."""

from dataclasses import replace

from service.control.state.observation import Node
from service.store.job_state.queries import Queries
from service.store.job_state.requests import RequestStore
from service.store.resources.cordons import CordonStore
from tests.control_plane.run import Run
from tests.support.builders import spec
from workers.common.messages.reason import Reason, kinds_in
from workers.common.wire.devices import DeviceStatus

EVIDENCE = {
    "probe": "probe_differs",
    "feature": "shuffle_node_too_old",
    "disk": "disk_full",
    "samples": "corruption_samples",
    "device": "device_failed",
    "straggler": "straggler",
}
STARTUP_FAULTS = "probe", "feature", "disk"
NO_RETRIES = dict.fromkeys(("USER", "HANG", "STARTUP", "DISK", "CORRUPTION", "NODE_LOST"), 0)
RANKS = 3


def bad_nodes(run: Run, faults: list[str] | None = None) -> None:
    """Let a job without retries meet bad nodes. It must name each one, and train at full size on the others."""
    random = run.random
    run.world.scales = True
    run.world.nodes = {name: Node(name, f"node-{name}", {"CPU": 1, "NPU": 1}) for name in "abcd"}
    ranks = {"initial": RANKS, "min": random.choice((2, RANKS)), "max": RANKS}
    never = {"every_steps": 0, "every_seconds": 0}
    fields = {"resources": {"npu": 1}, "shuffle": False, "audit": 0.1, "shards": 6, "steps": 1_000_000}
    run.jobs.append("j0")
    wishes = RequestStore(run.engine)
    wishes.submit("j0", spec(**fields, ranks=ranks, budgets=NO_RETRIES, checkpoint=never), run.now)
    for index, fault in enumerate(2 * (faults or random.sample(sorted(EVIDENCE), 2))):
        is_first_launch = index == 0 and fault in STARTUP_FAULTS and random.random() < 0.5
        if not is_first_launch:
            _advance_until(run, lambda: run.trains("j0") == RANKS)
        _meet_fault(run, fault, random.choice(_list_used(run) or "abc"))
    wishes.cancel("j0", run.now)


def _meet_fault(run: Run, fault: str, node: str) -> None:
    run.log.append(f"{fault} on {node}")
    before = len(list_exclusions(run))
    _set_fault(run, node, fault)
    if fault in STARTUP_FAULTS and _list_used(run):
        _restart_ranks(run, node)
    _advance_until(run, lambda: run.trains("j0") == RANKS and node not in _list_used(run))
    [event] = list_exclusions(run)[before:]
    assert event.parts["values"]["nodes"] == f"node-{node}", event
    assert EVIDENCE[fault] in kinds_in(event), event
    _set_fault(run, node, "")
    CordonStore(run.engine).open(node, run.now)


def _set_fault(run: Run, node: str, fault: str) -> None:
    world = run.world
    world.bad = {node: fault}
    device = DeviceStatus("npu", 0, health="failed" if fault == "device" else "ok")
    world.nodes[node] = replace(world.nodes[node], devices=(device,))


def _restart_ranks(run: Run, node: str) -> None:
    """Kill the node's rank or all ranks, and keep the spare node closed until a new rank has started on this one."""
    world = run.world
    cordons = CordonStore(run.engine)
    [spare] = world.nodes.keys() - set(_list_used(run))
    cordons.close(spare, "", run.now)
    kills_all = run.random.random() < 0.5
    launched = len(world.launched)
    for name, host in world.hosts.items():
        if kills_all or host.order.node == node:
            world.kill_rank(name)
    _advance_until(run, lambda: any(world.hosts[name].order.node == node for name in world.launched[launched:]))
    cordons.open(spare, run.now)


def _list_used(run: Run) -> list[str]:
    return sorted(host.order.node for host in run.world.hosts.values() if host.has_tree)


def _advance_until(run: Run, is_done) -> None:
    for _ in range(150):
        if is_done():
            return
        if run.random.random() < 0.03:
            run.burn()
        run.advance(seconds=run.random.choice((1.1, 3.0, 20.0)))
    raise AssertionError(Queries(run.engine, run.engine).job("j0")["reason"])


def list_exclusions(run: Run, job: str = "j0") -> list[Reason]:
    """Return the texts of a job's NODE_EXCLUDED events."""
    events = Queries(run.engine, run.engine).events(job, 0, 10_000)
    return [Reason(event["text"], event["text_parts"]) for event in events if event["kind"] == "NODE_EXCLUDED"]
