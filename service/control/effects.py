"""Derivation of side effects, such as starting a host or sending a plan, from stored and observed job state.

The same inputs always yield the same effects, and applying an effect twice is harmless. The reconciler applies them.
"""

from collections import Counter
from collections.abc import Container
from dataclasses import dataclass

from service.control.policies.measuring import plan_measurements
from service.control.state.job import Generation, Host, HostState, Job, Phase, Snapshot
from service.control.state.membership import get_host_report
from service.control.state.observation import Dead, Seen, Unknown
from service.control.state.replicas import group_replicas, needs_handover
from workers.common.spec.work import build_work
from workers.common.wire.features import Feature
from workers.common.wire.protocol import (
    THREAD_POOL,
    Command,
    Layout,
    Member,
    MemoryBudget,
    Plan,
    Prepare,
    Restore,
    SaveCommand,
    Work,
)
from workers.common.wire.reports import HostReport
from workers.numerics.numeric_class import has_legacy_text

MAX_EARLIER_HOSTS = 64
"""Maximum number of earlier hosts whose orphaned processes a new host cleans up."""


@dataclass(frozen=True, slots=True)
class LaunchHost:
    """Create the named host on its node, unless it exists."""

    job: str
    number: int
    node: str
    earlier: tuple[int, ...]
    """Earlier hosts of the job, whose orphaned processes on the node are killed first."""
    is_newcomer: bool = False
    peer: str = ""
    """Address of a training rank, for the joining rank's connectivity check."""
    mesh_position: int = 0
    """Rank index within the replica."""
    layout: Layout | None = None
    """The layout for which the rank is built; None: the job's."""


@dataclass(frozen=True, slots=True)
class EndHost:
    """Terminate a host and its process tree, or kill its orphaned processes if it is already dead."""

    job: str
    number: int
    node: str


@dataclass(frozen=True, slots=True)
class SendCommand:
    """Send a command to a host's rank."""

    job: str
    number: int
    command: Command


@dataclass(frozen=True, slots=True)
class SealLineage:
    """Fence the checkpoint lineage, which invalidates checkpoints of earlier generations beyond the sealed step."""

    job: str
    generation: int
    reported: int


Effect = LaunchHost | EndHost | SendCommand | SealLineage


def required_effects(snapshot: Snapshot, seen: Seen, term: int) -> tuple[Effect, ...]:
    """Return the effects that move the observed state toward the committed state."""
    job = snapshot.job
    generation = snapshot.generation
    # Commands come first: ranks stall until they receive their plan, and terminating a host can be slow.
    effects = [] if generation is None else _commands(snapshot, generation, seen, term)
    previously_ready = _previously_ready_hosts(snapshot)
    wanted = {host.number for host in snapshot.hosts if host.state is HostState.WANTED}
    peer = ""
    for host in snapshot.hosts:
        observed = seen.host(host.number)
        is_unlaunched = isinstance(observed, Unknown) and host.number not in previously_ready
        is_cleaned_up = isinstance(observed, Dead) and observed.is_cleaned_up
        if host.state is HostState.WANTED and is_unlaunched:
            is_newcomer = job.phase is not Phase.LAUNCHING
            if is_newcomer and generation is not None:
                peer = peer or _find_peer_address(snapshot, generation, seen)
            earlier = _hosts_to_clean_up(host, wanted)
            layout = _layout_ahead(host) if host.is_ahead else None
            effects.append(
                LaunchHost(job.id, host.number, host.node, earlier, is_newcomer, peer, host.mesh_position, layout)
            )
        if host.state is HostState.DOOMED and not is_cleaned_up:
            effects.append(EndHost(job.id, host.number, host.node))
    return tuple(effects)


def _layout_ahead(host: Host) -> Layout | None:
    """Return the layout that a host prepares."""
    return None if host.next_layout is None else host.next_layout.wire


def _standby_commands(snapshot: Snapshot, generation: Generation, seen: Seen, term: int) -> list[Effect]:
    """Return the commands that start or stop standby ranks to match the host rows."""
    job = snapshot.job
    commands: list[Effect] = []
    for host in snapshot.hosts:
        report = get_host_report(seen, host.number)
        if report is None or Feature.STANDBY not in report.features or host.is_ahead:
            continue
        reported = None if report.standby is None else (report.standby.layout, report.standby.mesh_position)
        ahead = _layout_ahead(host) if host.state is HostState.WANTED else None
        wanted = None if ahead is None else (ahead, host.next_mesh_position or 0)
        # A standby that is already a member is about to replace its host's current rank.
        if reported != wanted and not _is_standby_process_member(report, generation):
            # Hosts reject commands older than the latest plan they received, even if that plan never went live.
            command = Prepare(snapshot.last, term, *(wanted or (None, 0)))
            commands.append(SendCommand(job.id, host.number, command))
    return commands


def _is_standby_process_member(report: HostReport, generation: Generation) -> bool:
    """Return whether a host runs its standby as a second process, and that process is a member."""
    if report.standby is None or report.standby.rank.address == report.rank.address:
        return False
    return report.standby.rank.address in generation.addresses


def _commands(snapshot: Snapshot, generation: Generation, seen: Seen, term: int) -> list[Effect]:
    job = snapshot.job
    after = snapshot.next
    if after is not None:
        return _send_plan(job.id, after, seen, plan_of(snapshot, after, term))
    match job.phase:
        case Phase.LAUNCHING if generation.addresses:
            return _send_plan(job.id, generation, seen, plan_of(snapshot, generation, term))
        # A new controller checks a recorded seal too: the database may have lost the restart that added a later one.
        case Phase.LAUNCHING if generation.seal is None or not seen.has_seal(generation.number):
            return [SealLineage(job.id, generation.number, job.step)]
        case Phase.RUNNING | Phase.REGROUPING:
            commands = _standby_commands(snapshot, generation, seen, term)
            for host, command in plan_measurements(snapshot, generation, seen, term).items():
                commands.append(SendCommand(job.id, host, command))
            wanted = _wanted_save(snapshot, generation)
            if job.phase is Phase.RUNNING and wanted > _newest_save(generation, seen):
                commands.append(SendCommand(job.id, generation.hosts[0], SaveCommand(generation.number, term, wanted)))
            return commands
        case _:
            return []


def _find_peer_address(snapshot: Snapshot, generation: Generation, seen: Seen) -> str:
    """Return the address of a live member that stays, for a joining rank's connectivity check."""
    leaving = {host.number for host in snapshot.hosts if host.leaves}
    for number, address in zip(generation.hosts, generation.addresses, strict=False):
        if number not in leaving and get_host_report(seen, number) is not None:
            return address
    return ""


def _wanted_save(snapshot: Snapshot, generation: Generation) -> int:
    """Return the minimum step of the required checkpoint, or -1 if none is required.

    A checkpoint is required on user request, and when every rank has an eviction deadline.
    """
    members = [host for host in snapshot.hosts if host.number in generation.hosts]
    noticed = [host.leaves_from for host in members if host.leaves_by is not None and host.leaves_from is not None]
    by_notice = max(noticed) if members and len(noticed) == len(members) else -1
    return max(by_notice, -1 if snapshot.job.desired_save is None else snapshot.job.desired_save)


def _newest_save(generation: Generation, seen: Seen) -> int:
    """Return the latest published checkpoint step that any member reports."""
    return max((report.rank.saved_step for report in seen.reports(generation.hosts)), default=-1)


def _previously_ready_hosts(snapshot: Snapshot) -> frozenset[int]:
    """Return the hosts that have been ready before. If one is missing, it is lost and must not be relaunched."""
    known = [each for each in (snapshot.generation, snapshot.next) if each is not None and each.addresses]
    return frozenset(number for each in known for number in (*each.hosts, *each.leaving))


def _hosts_to_clean_up(host: Host, wanted: Container[int]) -> tuple[int, ...]:
    """Return the earlier hosts whose orphaned processes this host must kill before it starts its rank."""
    first = max(1, host.number - MAX_EARLIER_HOSTS)
    return tuple(number for number in range(first, host.number) if number not in wanted)


def work_of(
    job: Job, number: int, storage: str, is_newcomer: bool = False, mesh_position: int = 0, layout: Layout | None = None
) -> Work:
    """Build the rank configuration for host `number`. The cluster adds the listen address."""
    device = job.device
    resources = job.spec.resources
    return build_work(
        job.spec,
        job.id,
        number,
        storage,
        is_newcomer=is_newcomer,
        layout=layout or job.spec.layout.wire,
        mesh_position=mesh_position,
        npu=resources.npu if device == "npu" else 0.0,
        gpu=resources.gpu if device == "gpu" else 0.0,
        legacy_numerics=_has_legacy_numerics(job),
        legacy_text=bool(job.numeric_class) and has_legacy_text(job.numeric_class),
        team=job.team,
        rung_divisor=job.desired_divisor,
    )


def get_memory_budgets(snapshot: Snapshot) -> dict[int, MemoryBudget]:
    """Return each host's budget. A job has probe digests once its ranks have started in its current layout."""
    job = snapshot.job
    nodes = Counter(host.node for host in snapshot.hosts if host.state is HostState.WANTED and not host.leaves)
    ranks = max(1, nodes.total())
    budgets = {}
    for host in snapshot.hosts:
        is_admitted = bool(job.probe) and not host.is_ahead
        budgets[host.number] = MemoryBudget(job.spec.resources.memory, ranks, max(1, nodes[host.node]), is_admitted)
    return budgets


def _has_legacy_numerics(job: Job) -> bool:
    """Return whether the job began with unpinned thread pools: pinning them now would change its weights."""
    return bool(job.numeric_class) and THREAD_POOL not in job.numeric_class


def _send_plan(job: str, generation: Generation, seen: Seen, plan: Plan) -> list[Effect]:
    reports = {number: seen.report(number) for number in (*generation.hosts, *generation.leaving)}
    behind = [number for number, report in reports.items() if report and report.generation < plan.generation]
    return [SendCommand(job, number, plan) for number in behind]


def plan_of(snapshot: Snapshot, generation: Generation, term: int) -> Plan:
    """Return the plan of a generation whose addresses are committed."""
    restore = None
    if not generation.is_in_place:
        assert generation.seal is not None, "ranks get addresses only once the border is sealed"
        restore = Restore(generation.seal)
    job = snapshot.job
    before = snapshot.generation
    given_in = Layout()
    givers: tuple[Member, ...] = ()
    if before is not None and generation == snapshot.next and needs_handover(job, snapshot.hosts, before, generation):
        given_in = job.layout_in(before).wire
        givers = _select_senders(snapshot, before, generation)
    return Plan(
        job.id,
        generation.number,
        term,
        _members(snapshot, generation),
        generation.secret,
        restore,
        generation.leaving,
        generation.is_closing,
        job.layout_in(generation).wire,
        givers,
        given_in,
        generation.is_grid,
        None if generation.smaller is None else generation.smaller.wire,
    )


def _select_senders(snapshot: Snapshot, before: Generation, after: Generation) -> tuple[Member, ...]:
    """Return the remaining members of the previous generation that send the state, as full replicas."""
    available = (*after.hosts, *after.leaving)
    remaining = {member.host: member for member in _members(snapshot, before) if member.host in available}
    mesh_positions = {host.number: host.mesh_position for host in snapshot.hosts}
    senders = group_replicas(remaining, mesh_positions, snapshot.job.layout_in(before).ranks)
    return tuple(remaining[host] for host in senders)


def _members(snapshot: Snapshot, generation: Generation) -> tuple[Member, ...]:
    shares = generation.ranges(snapshot.job.spec.micro_batch_count, snapshot.job.layout_in(generation).network)
    return tuple(
        Member(rank, host, generation.addresses[rank], *shares[rank]) for rank, host in enumerate(generation.hosts)
    )
