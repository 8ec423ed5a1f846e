"""A fake cluster for control plane tests: nodes, hosts and ranks that only count steps, with real storage.

Like Ray, it outlives controllers. Numerical behavior must be tested with real ranks instead.
"""

import json
from collections.abc import Container, Iterable, Mapping
from dataclasses import dataclass, field, replace
from datetime import timedelta
from random import Random
from typing import Any

import msgspec

from service.cluster.names import HostName
from service.cluster.port import LaunchRequest
from service.control.state.observation import Capacity, Dead, HostSeen, Node, Reporting, Starting
from service.control.state.workers import AutoscalerSeen, WorkerRequest
from service.errors import ClusterUnavailable
from workers.common.messages.reason import Reason
from workers.common.release import RELEASE
from workers.common.storage.checkpoints.lineage import (
    Checkpoint,
    publish,
    read_lineage,
    result_key,
    select_valid_checkpoints,
)
from workers.common.storage.interface import Storage
from workers.common.wire.costs import CellCost, Cost, Link, Survey
from workers.common.wire.features import Feature
from workers.common.wire.protocol import (
    Command,
    Layout,
    Measure,
    Plan,
    Prepare,
    ProfileCommand,
    SaveCommand,
    count_active_ranks,
)
from workers.common.wire.reports import (
    Batch,
    Exit,
    Failure,
    Health,
    HostReport,
    Lost,
    RankReport,
    Record,
    Restored,
    Result,
    Standby,
    Stuck,
)
from workers.host.outbox import Outbox
from workers.numerics.mesh import list_dp_replicas
from workers.numerics.policies.anomalies import Anomaly
from workers.rank.telemetry.reporting import is_reporter

KILLED = Exit(None, 9, False, "")
WHOLE = Cost((CellCost(1.0, 4 << 20, 1 << 10),) * 4, 12.0, 0.4, 48 << 20, 4 << 20)
PART = Cost((CellCost(0.25, 1 << 20, 1 << 10),) * 4, 3.0, 0.1, 12 << 20, 1 << 20, 4)
SURVEY = Survey(WHOLE, 4, PART, 1 << 28, 1e9, 4, memory=1 << 35)
"""A cost profile that supports every layout."""
LINK = Link(1e-4, 1e9)


@dataclass
class FakeHost:
    """A host with a rank that counts steps. `has_tree` is whether its processes exist."""

    order: LaunchRequest
    rank: RankReport = field(default_factory=RankReport)
    plan: Plan | None = None
    term: int = 0
    exit: Exit | None = None
    seq: int = 1
    is_dead: bool = False
    has_tree: bool = True
    outbox: Outbox = field(default_factory=Outbox)
    unsaved: list[Record] = field(default_factory=list)
    wanted_save: int = -1
    wanted_profile: int = 0
    standby: Standby | None = None
    survey: Survey | None = None
    mesh_position: int = -1
    """The rank's mesh position."""
    release: str = RELEASE
    features: frozenset[str] = frozenset(Feature)
    devices: tuple[int, ...] | None = None
    health: Health | None = None
    stuck: Stuck | None = None
    is_blocked: bool = False
    """Whether the rank keeps its group from completing a step."""

    def __post_init__(self) -> None:
        self.mesh_position = self.order.work.mesh_position

    def change_over(self, plan: Plan) -> None:
        """Promote the standby rank if the plan refers to it."""
        standby = self.standby
        if standby is not None and plan.counts_on(self.order.work.host, standby.rank.address):
            self.rank = standby.rank
            self.mesh_position = standby.mesh_position
            self.standby = None

    def update_report(self, **changes: Any) -> None:
        """Change the rank's report."""
        fields = {name: getattr(self.rank, name) for name in self.rank.__struct_fields__}
        self.rank = RankReport(**(fields | changes))
        self.seq += 1

    @property
    def is_well(self) -> bool:
        """Whether the rank can continue training."""
        return not self.is_dead and self.exit is None and self.rank.failure is None

    def report(self) -> HostReport:
        """Return the host's current report."""
        generation = self.plan.generation if self.plan else 0
        return HostReport(
            self.order.work.host,
            self.seq,
            self.order.node,
            self.term,
            generation,
            self.rank,
            self.exit,
            len(self.outbox),
            standby=self.standby,
            survey=self.survey,
            listens="127.0.0.1:1",
            features=self.features,
            release=self.release,
            devices=self.devices,
            health=self.health,
            stuck=self.stuck,
        )


class World:
    """Fake nodes and hosts. `advance` moves time forward."""

    def __init__(self, storage: Storage, random: Random, cpus: Mapping[str, float]) -> None:
        self.storage = storage
        self.random = random
        self.nodes = {name: Node(name, f"node-{name}", {"CPU": amount}) for name, amount in cpus.items()}
        self.hosts: dict[HostName, FakeHost] = {}
        self.read_class = lambda order: {"device": "CPU"}
        """Returns the numeric class that the rank of a host reports."""
        self.of: dict[str, set[HostName]] = {}
        """Every host that each job ever had, or was asked about."""
        self.pending: list[tuple[HostName, str]] = []
        self.is_away = False
        self.mute: set[str] = set()
        """Nodes that count as alive, but on which hosts cannot be terminated."""
        self.bugs: dict[str, int] = {}
        """Jobs whose program raises at a step."""
        self.cuts: list[set[HostName]] = []
        """Pairs of hosts whose ranks cannot reach each other."""
        self.launched: list[HostName] = []
        self.redundant: set[str] = set()
        """Jobs with hot standby replicas."""
        self.scales = False
        """Whether step times follow the micro-batch assignment. Otherwise they are constant."""
        self.done: dict[tuple[str, int], set[int]] = {}
        """Generations that committed each (job, step)."""
        self.plans: dict[tuple[str, int], Plan] = {}
        """Every plan that a host has held, by job and generation."""
        self.request = WorkerRequest()
        self.autoscaler = AutoscalerSeen()
        """What controllers and a `FakeAutoscaler` exchange."""
        self.installed: dict[str, str] = {}
        """The release that a node's new hosts run, if not this one. Controllers see it after `poll_releases`."""
        self.bad: dict[str, str] = {}
        """The fault of each bad node: probe, feature, disk, samples, straggler, or prefetching of slow reads."""

    def poll_releases(self) -> None:
        """Show the installed releases in the capacity."""
        self.nodes = {
            name: replace(node, release=self.installed.get(name, RELEASE)) for name, node in self.nodes.items()
        }

    def alive(self, node: str) -> bool:
        """Return whether the node is alive."""
        return node in self.nodes and self.nodes[node].is_alive

    def kill_rank(self, name: HostName) -> None:
        """Kill the rank process."""
        host = self.hosts[name]
        if host.exit is None and not host.is_dead:
            host.exit = KILLED
            host.seq += 1

    def kill_standby(self, name: HostName) -> None:
        """Kill a host's standby rank."""
        host = self.hosts[name]
        if host.standby is not None and not host.is_dead:
            host.standby = Standby(host.standby.layout, host.standby.mesh_position, host.standby.rank, KILLED)
            host.seq += 1

    def notify(self, name: HostName) -> None:
        """Send the rank a preemption notice."""
        if self.hosts[name].is_well:
            self.hosts[name].update_report(notice=Reason.of("by_sigterm"))

    def kill_host(self, name: HostName) -> None:
        """Kill the actor. The children of its rank may survive."""
        self.hosts[name].is_dead = True

    def lose_node(self, node: str) -> None:
        """Kill the node, with all its processes."""
        known = self.nodes[node]
        self.nodes[node] = replace(known, is_alive=False)
        for host in self.hosts.values():
            if host.order.node == node:
                host.is_dead = True
                host.has_tree = False

    def return_nodes(self) -> None:
        """Bring all nodes back, without hosts."""
        self.nodes = {
            name: Node(name, node.name, node.total, labels=node.labels, release=node.release)
            for name, node in self.nodes.items()
        }

    def advance(self) -> None:
        """Advance one tick: complete terminations, continue startups, and let groups form, train, save and finish."""
        for name, node in self.pending:
            self._finish_end(name, node)
        self.pending = []
        for host in self.hosts.values():
            is_starting = host.is_well and host.rank.state == "starting"
            fault = self.bad.get(host.order.node)
            if is_starting and fault == "disk":
                _report_full_disk(host)
            elif is_starting and self.random.random() < 0.7:
                number = host.order.work.host
                host.update_report(
                    state="ready",
                    address=f"127.0.0.1:{9000 + number}",
                    pid=100 + number,
                    trouble="",
                    probe=_probe(host.order.work.layout, host.mesh_position, "other" if fault == "probe" else "same"),
                    numeric_class=self.read_class(host.order),
                )
            if host.standby is not None and host.standby.rank.state == "starting" and self.random.random() < 0.7:
                address = f"127.0.0.1:{19000 + host.order.work.host}-{host.seq}"  # never that of one before
                probe = _probe(host.standby.layout, host.standby.mesh_position)
                rank = RankReport(
                    "ready", address=address, pid=1, probe=probe, numeric_class=self.read_class(host.order)
                )
                host.standby = Standby(host.standby.layout, host.standby.mesh_position, rank)
                host.seq += 1
        plans = [host.plan for host in self.hosts.values() if host.plan is not None]
        held = {(plan.job, plan.generation): plan for plan in plans}
        self.plans |= held
        for plan in held.values():
            self._live(plan)
        training = {
            (name.job, host.rank.generation)
            for name, host in self.hosts.items()
            if host.is_well and host.rank.state == "training"
        }
        # A rank that its peers have left loses them even if every host already holds a newer plan.
        for job, generation in sorted(training - held.keys()):
            if any(other == job and newer > generation for other, newer in training):
                plan = self.plans[job, generation]
                self._lose(plan, [self.hosts.get(HostName(job, member.host)) for member in plan.members])

    def _finish_end(self, name: HostName, node: str) -> None:
        host = self.hosts.get(name)
        if host is not None and (self.alive(node) or not host.has_tree):
            host.is_dead = True
            host.has_tree = False

    def _live(self, plan: Plan) -> None:
        """Advance the members of a plan, if it is the latest that any of them holds or still trains in."""
        hosts = [self.hosts.get(HostName(plan.job, member.host)) for member in plan.members]
        if plan.givers and not any(host is not None and host.rank.lived >= plan.generation for host in hosts):
            self._hand_over(plan)
            return
        for host in hosts:
            if host is not None and host.plan == plan:
                host.change_over(plan)
        group = [host for host in hosts if host is not None and self._is_in(host, plan)]
        if len(group) < len(plan.members):
            self._lose(plan, hosts)
        elif any(host.rank.state in ("finished", "stopped") for host in group):
            return
        elif not all(host.is_well for host in group):
            self._lose(plan, hosts)
        elif pairs := self._cut_pairs(group):
            self._complain(plan, group, pairs)
        elif all(host.rank.generation == plan.generation and host.rank.state == "training" for host in group):
            self._train(plan, group)
        elif plan.restore is None:
            self._agree(plan, group)
        else:
            self._restore(plan, group)

    def _hand_over(self, plan: Plan) -> None:
        """Transfer the state from the previous ranks to those built for the plan's layout."""
        numbers = {member.host for member in (*plan.givers, *plan.members)}
        hosts = [self.hosts.get(HostName(plan.job, number)) for number in sorted(numbers)]
        there = [host for host in hosts if host is not None and host.plan is not None]
        if any(host.plan.generation > plan.generation for host in there if host.plan is not None):
            return
        there = [host for host in there if host.plan is not None and host.plan.generation == plan.generation]
        standbys = [host.standby for host in there if host.standby is not None]
        if any(host is None or not host.is_well for host in hosts) or any(standby.exit for standby in standbys):
            for host in there:
                if host.is_well and host.rank.generation != plan.generation:
                    host.update_report(
                        state="parked", generation=plan.generation, lost=Lost((0,), "closed its connection")
                    )
            return
        if len(there) < len(hosts):
            return
        givers = [host for host in there if host.order.work.host in {member.host for member in plan.givers}]
        ahead = max(givers, key=lambda host: host.rank.applied)
        step = ahead.rank.applied
        samples = ahead.rank.samples
        self._stop_leaving_ranks(plan)
        for host in there:
            if plan.member(host.order.work.host) is None:
                host.update_report(state="stopped", generation=plan.generation)
                continue
            host.unsaved = [*ahead.unsaved]
            host.change_over(plan)
            host.update_report(
                state="training",
                generation=plan.generation,
                lived=plan.generation,
                step=step,
                applied=step,
                entered=step,
                steps_total=host.order.work.steps,
                samples=samples,
            )

    @staticmethod
    def _is_in(host: FakeHost, plan: Plan) -> bool:
        """Return whether a rank still belongs to this plan, because it has not switched to a newer one."""
        if host.plan is None or host.plan.generation < plan.generation:
            return False
        return host.plan.generation == plan.generation or (
            host.rank.state == "training" and host.rank.generation == plan.generation
        )

    def _lose(self, plan: Plan, hosts: list[FakeHost | None]) -> None:
        """Park the remaining members after one has died, or has left for a plan that excludes another member."""
        gone = [rank for rank, host in enumerate(hosts) if host is None or not host.is_well]
        left = [
            (rank, host.plan)
            for rank, host in enumerate(hosts)
            if host is not None and host.plan is not None and host.rank.generation > plan.generation
        ]
        for host in hosts:
            if host is None or not host.is_well or host.rank.generation != plan.generation:
                continue
            number = host.order.work.host
            lost = gone + [rank for rank, newer in left if not newer.needs(number) and number not in newer.leaving]
            if host.rank.state == "training" and lost:
                host.update_report(state="parked", lost=Lost((lost[0],), "closed its connection"))

    def _cut_pairs(self, group: list[FakeHost]) -> list[tuple[int, int]]:
        """The pairs of ranks whose connection is cut."""
        names = [host.order.name for host in group]
        ranks = range(len(group))
        return [(low, high) for low in ranks for high in ranks[low + 1 :] if {names[low], names[high]} in self.cuts]

    @staticmethod
    def _complain(plan: Plan, group: list[FakeHost], pairs: list[tuple[int, int]]) -> None:
        """Abort the plan. Disconnected pairs report each other, and the rest report the first rank that left."""
        for rank, host in enumerate(group):
            if host.rank.state == "parked" and host.rank.generation == plan.generation:
                continue
            other = next((other for pair in pairs if rank in pair for other in pair if other != rank), None)
            lost, is_cut = (pairs[0][0], False) if other is None else (other, True)
            host.update_report(state="parked", generation=plan.generation, lost=Lost((lost,), "did not answer", is_cut))

    def _agree(self, plan: Plan, group: list[FakeHost]) -> None:
        """Leave the previous generation, and let lagging members copy the most advanced state."""
        step = max(host.rank.applied for host in group)
        assert any(host.rank.generation > 0 for host in group), "nobody holds a state"
        held = {
            host.mesh_position
            for rank, host in enumerate(group)
            if host.rank.lived > 0 and host.rank.applied == step and not plan.is_smaller(rank)
        }
        assert held == set(range(plan.layout.ranks)), f"nobody holds some part of step {step}: {plan}"
        ahead = next(host for host in group if host.rank.applied == step)
        for host in group:
            if host.rank.applied < step:
                host.unsaved = [*ahead.unsaved]
            host.update_report(
                state="training",
                generation=plan.generation,
                lived=plan.generation,
                step=step,
                applied=step,
                entered=step,
                lost=None,
                steps_total=host.order.work.steps,
                samples=ahead.rank.samples,
            )
        self._stop_leaving_ranks(plan)
        if plan.is_closing:
            self._save(plan, group)
            for host in group:
                host.update_report(state="stopped")

    def _stop_leaving_ranks(self, plan: Plan) -> None:
        """Stop the ranks that the plan excludes. They leave a generation at the same step as its other members."""
        for name, host in self.hosts.items():
            if name.job == plan.job and name.number in plan.leaving and host.is_well:
                host.update_report(state="stopped", generation=plan.generation)

    def _restore(self, plan: Plan, group: list[FakeHost]) -> None:
        assert plan.restore is not None, "its plan names a checkpoint"
        entries = select_valid_checkpoints(read_lineage(self.storage, plan.job, plan.restore.below))
        found = [entry for entry in entries if isinstance(entry, Checkpoint)]
        step, number = (found[-1].step, found[-1].number) if found else (0, 0)
        for host in group:
            host.update_report(
                state="training",
                generation=plan.generation,
                lived=plan.generation,
                step=step,
                applied=step,
                entered=step,
                steps_total=host.order.work.steps,
                restored=Restored(number, step, ()),
            )

    def _train(self, plan: Plan, group: list[FakeHost]) -> None:
        if any(host.is_blocked for host in group):
            return
        total = group[0].order.work.steps or 0
        for _ in range(self.random.choice((0, 0, 1, 1, 2))):
            step = group[0].rank.step
            if step >= total:
                break
            if step * (divisor := group[0].order.work.rung_divisor) >= total:
                group[0].outbox.add((Record("rung", plan.generation, step, "", divisor),))
                break
            if self.bugs.get(plan.job) == step:
                group[-1].update_report(
                    state="failed", failure=Failure("step", "ValueError: a bug", "Traceback: a bug", step)
                )
                return
            if self._fail_audit(group, step):
                return
            self._commit(plan, group, step + 1)
        if group[0].rank.step >= total:
            self._end(plan, group)

    def _fail_audit(self, group: list[FakeHost], step: int) -> bool:
        """Fail all ranks if some load other samples, and return whether they do."""
        hosts = tuple(host.order.work.host for host in group if self.bad.get(host.order.node) == "samples")
        if not hosts:
            return False
        what = Reason.of("audit_gradients", step=step + 1)
        why = Reason.of("corruption_samples", what=what, ranks="?", hosts="?", trusted=step)
        for host in group:
            host.update_report(state="failed", failure=Failure("corruption", why, "", step, other_samples_hosts=hosts))
        return True

    def _commit(self, plan: Plan, group: list[FakeHost], step: int) -> None:
        self.done.setdefault((plan.job, step), set()).add(plan.generation)
        records = [
            Record("metric", plan.generation, step, "loss", float(group[0].order.work.params.get("loss", 1)) / step)
        ]
        if (policy := group[0].order.work.anomaly).action != "fail" and step % 5 == 0:
            text = Anomaly(step, "gradient", Reason.of("anomaly_gradient"), policy.action, 2).describe("", policy)
            records.append(Record("anomaly", plan.generation, step, str(text), 0.0, text.parts))
        profiled = max(host.wanted_profile for host in group)
        seconds = float(-(-group[0].order.work.shards // len(group))) if self.scales else 8.0
        slowdowns = [2.0 if self.bad.get(host.order.node) == "straggler" else 1.0 for host in group]
        for rank, host in enumerate(group):
            host.unsaved += records
            if is_reporter(rank, len(group)):
                host.outbox.add(tuple(records))
            micro_batch = slowdowns[rank] if self.scales else self.random.choice((1.0, 2.0, 4.0))
            host.update_report(
                step=step,
                applied=step,
                samples=step * 32,
                step_seconds=seconds * max(slowdowns),
                shard_seconds=micro_batch,
                work_seconds=micro_batch * (2.0 if self.bad.get(host.order.node) == "prefetching" else 1.0),
                load=0.5,
                profiled=profiled,
            )
        is_asked = any(host.wanted_save > host.rank.saved_step for host in group)
        if step % max(1, group[0].order.work.checkpoint.every_steps) == 0 or is_asked:
            self._save(plan, group)

    def _save(self, plan: Plan, group: list[FakeHost]) -> None:
        step = group[0].rank.step
        body = {"kind": "checkpoint", "job": plan.job, "step": step, "generation": plan.generation, "pieces": []}
        pinned = [2] if group[0].order.work.anomaly.action == "rollback" else []
        body["head"] = {"records": msgspec.to_builtins(group[0].unsaved), "pinned": pinned}
        for host in group:
            host.unsaved = []
        number = publish(self.storage, plan.job, body)
        if number is not None:
            group[0].outbox.add((Record("checkpoint", plan.generation, step, "", float(number)),))
            for host in group:
                host.update_report(saved_step=step)

    def _end(self, plan: Plan, group: list[FakeHost]) -> None:
        self._save(plan, group)
        step = group[0].rank.step
        body = {"steps": step, "samples": step * 32, "weights_sha256": f"w{step}", "evaluation": {}, "ledger": "l"}
        self.storage.put(result_key(plan.job), json.dumps(body).encode())
        # A rank may die between writing the end record and sending its final report.
        for host in group:
            if self.random.random() < 0.8:
                host.update_report(state="finished", result=Result(step, step * 32, {}, f"w{step}", "l", 0))
                host.exit = Exit(0, None, False, "")
            else:
                host.exit = KILLED
            host.seq += 1


class FakeCluster:
    """The `Cluster` implementation over a `World`, for one controller."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._known: dict[HostName, HostSeen] = {}
        self._last_seen: dict[HostName, int] = {}
        for name in self.names():
            self._known[name] = Starting()

    def capacity(self) -> Capacity:
        """See Cluster.capacity."""
        if self._world.is_away:
            raise ClusterUnavailable("the fake is away")
        return Capacity(tuple(self._world.nodes.values()))

    def observe(self, job: str) -> Mapping[int, HostSeen]:
        """See Cluster.observe."""
        names = self._world.of.get(job, set())
        self._observe_hosts(names)
        return {name.number: self._known[name] for name in sorted(names) if name in self._known}

    def names(self) -> tuple[HostName, ...]:
        """See Cluster.names."""
        self.capacity()
        return tuple(sorted(name for name, host in self._world.hosts.items() if not host.is_dead))

    def launch(self, order: LaunchRequest) -> None:
        """See Cluster.launch."""
        name = order.name
        known = self._world.hosts.get(name)
        if known is None or (known.is_dead and name not in self._known):
            is_there = self._world.alive(order.node)
            release = self._world.installed.get(order.node, RELEASE)
            host = FakeHost(order, is_dead=not is_there, has_tree=is_there, release=release)
            if self._world.bad.get(order.node) == "feature":
                host.features -= {Feature.DATASET_ORDER}
            self._world.hosts[name] = host
            self._world.of.setdefault(name.job, set()).add(name)
            self._world.launched.append(name)
        self._known.setdefault(name, Starting())

    def end(self, name: HostName, node: str) -> None:
        """See Cluster.end."""
        self._world.of.setdefault(name.job, set()).add(name)
        if node in self._world.mute:
            self._known[name] = Dead(Reason.of("node_unresponsive"), False, False, is_away=True)
        elif name not in self._world.hosts or not self._world.hosts[name].has_tree:
            self._bury(name, node)
        else:
            self._world.pending.append((name, node))
            self._known.setdefault(name, Starting())

    def send_command(self, name: HostName, command: Command) -> None:
        """See Cluster.send_command."""
        host = self._world.hosts.get(name)
        if host is None or host.is_dead:
            return
        generation = host.plan.generation if host.plan else 0
        if command.term < host.term or command.generation < generation:
            return
        host.term = command.term
        match command:
            case Plan():
                firsts = [command.members[copy[0]] for copy in list_dp_replicas(command)]  # the others compute the same
                dealt = [micro_batch for member in firsts for micro_batch in range(member.begin, member.end)]
                assert dealt == list(range(host.order.work.shards)), "every micro-batch is assigned once, in order"
                each = command.layout.ranks
                redundancy = int(command.job in self._world.redundant)
                busy = [member.begin < member.end for member in command.members]
                wanted = count_active_ranks(len(busy), each, redundancy)
                is_mixed = command.smaller is not None
                assert is_mixed or busy == [rank < wanted for rank in range(len(busy))], f"others are idle: {command}"
                peers = [self._world.hosts[HostName(name.job, each.host)] for each in command.members + command.givers]
                assert all(peer.release == host.release for peer in peers), f"releases are mixed: {command}"
                host.plan = command
            case Measure(pair=pair):
                self._measure(host, pair)
            case SaveCommand():
                host.wanted_save = command.step
            case ProfileCommand():
                host.wanted_profile = command.number
            case Prepare(layout=None):
                host.standby = None
            case Prepare(layout=layout, mesh_position=mesh_position):
                host.standby = Standby(layout, mesh_position)  # type: ignore[arg-type]
        host.seq += 1

    def _measure(self, host: FakeHost, pair: Plan | None) -> None:
        if pair is None:
            host.survey = msgspec.structs.replace(SURVEY, shards=host.order.work.shards)
            return
        nodes = [self._world.hosts[HostName(pair.job, member.host)].order.node for member in pair.members]
        assert len({*nodes}) == 2, f"no way leads from node to node: {nodes}"
        if host.survey is not None:
            host.survey = msgspec.structs.replace(host.survey, link=LINK)

    def strike(self, name: HostName, fault: str) -> str:
        """See Cluster.strike."""
        match fault:
            case "kill":
                self._world.kill_rank(name)
            case "drain":
                self._world.notify(name)
            case _:
                return f"the fake knows no {fault}"
        return ""

    def drain(self, name: HostName, after: int) -> Batch | None:
        """See Cluster.drain."""
        host = self._world.hosts.get(name)
        return None if host is None or host.is_dead else host.outbox.after(after)

    def request_workers(self, request: WorkerRequest) -> None:
        """See Cluster.request_workers."""
        self._world.request = request

    def autoscaler(self) -> AutoscalerSeen:
        """See Cluster.autoscaler."""
        return self._world.autoscaler

    def wait(self, limit: timedelta) -> frozenset[str]:
        """See Cluster.wait; the world does not move meanwhile."""
        # Visit only hosts with updates. There may be thousands, and idle hosts cost nothing in Ray either.
        moved = [
            name for name, host in self._world.hosts.items() if host.is_dead or self._last_seen.get(name) != host.seq
        ]
        self._observe_hosts(moved)
        updated = set()
        unknown = [name for name in self._known if name not in self._world.hosts]
        for name in [name for name in (*moved, *unknown) if name in self._known]:
            observed = self._known[name]
            mark = observed.report.seq if isinstance(observed, Reporting) else -1 if isinstance(observed, Dead) else 0
            if self._last_seen.get(name) != mark:
                self._last_seen[name] = mark
                updated.add(name.job)
        return frozenset(updated)

    def forget(self, job: str, keep: Container[int] = ()) -> None:
        """See Cluster.forget."""
        for name in self._world.of.get(job, ()):
            if name.number not in keep and _is_dead(self._known.get(name)):
                del self._known[name]

    def close(self) -> None:
        """See Cluster.close."""

    def _bury(self, name: HostName, node: str) -> None:
        is_there = self._world.alive(node)
        self._known[name] = Dead("ended" if is_there else Reason.of("node_gone"), not is_there, is_there)

    def _observe_hosts(self, names: Iterable[HostName]) -> None:
        for name in names:
            host = self._world.hosts.get(name)
            if host is None:
                continue
            known = self._known.get(name)
            if _is_dead(known) and (known.is_cleaned_up or known.node_lost or known.is_away):  # type: ignore[union-attr]
                continue
            if not host.is_dead:
                self._known[name] = Reporting(host.report())
            elif known is not None:
                is_cleaned_up = not host.has_tree and self._world.alive(host.order.node)
                self._known[name] = Dead("its actor died", not self._world.alive(host.order.node), is_cleaned_up)


def _probe(layout: Layout, mesh_position: int, digest: str = "same") -> dict[str, str]:
    return {f"result of seat {mesh_position}" if layout.ranks > 1 else "result": digest}


def _report_full_disk(host: FakeHost) -> None:
    """Wait for the scratch folder like a real host, or fail if the rank joins a running job."""
    problem = Reason.of("disk_full", folder="/scratch")
    if host.order.work.is_newcomer:
        summary = Reason.of("failed_on_disk", cause=problem, why="OSError")
        host.update_report(state="failed", failure=Failure("storage", summary, "", 0))
    elif not host.rank.trouble:
        host.update_report(trouble=Reason.of("disk_awaited", why=problem))


def _is_dead(observed: HostSeen | None) -> bool:
    return isinstance(observed, Dead)
