"""Fully sharded data parallelism (ZeRO-3): which rank owns each weight, and when the others gather it.

A weight is *replicated* on all ranks of the group, *resident* (gathered once per step), or part of *windows* (gathered
around the calls that use it). All of this follows from the trace's names and sizes, so the ranks agree on it.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise

from workers.numerics.mesh import Mesh
from workers.numerics.placement import BlockCall, Partition, Trace, Use, place_parameters
from workers.numerics.stage_partition import StageRanges

MAX_REPLICATED_BYTES = 1 << 16
"""A frozen parameter up to this size is replicated, so that every rank can watch it for undeclared writes."""
LIGHT_CALL_RATIO = 256
"""A call with this many times fewer weights than the largest has no window, because it could not hide a gather."""
PARTIAL_SUMS = 2
"""The gradient buffers that count towards a weight's cost. The owners must not depend on the number of replicas."""
LARGE_SHARE = 0.25
"""A tensor that costs this share of a rank's memory is assigned before the others."""
HOST_STAGING_BYTES = 1 << 26
DEVICE_STAGING_BYTES = 1 << 30
"""The gradients that an owner receives in one exchange, unless a single one is larger."""

Table = Mapping[str, Sequence[Use]]


@dataclass(frozen=True, slots=True)
class Window:
    """The weights that are gathered for one call of a block."""

    block: str
    names: frozenset[str]
    has_backward: bool
    slots: tuple[str, ...]
    """The gradient slots that are complete after its backward pass."""


@dataclass(frozen=True, slots=True)
class GatherSchedule:
    """What a virtual stage gathers and returns."""

    windows: tuple[Window, ...]
    """In the order of the forward pass."""
    resident: frozenset[str]
    last_slots: tuple[str, ...]
    """The slots of resident weights and of buffers, which are complete after the whole backward pass."""

    @property
    def windowed(self) -> frozenset[str]:
        """The weights of all windows."""
        return frozenset[str]().union(*(window.names for window in self.windows))


@dataclass(frozen=True, slots=True)
class WeightShards:
    """The weights of one weight sharding group."""

    owners: Mapping[str, int]
    """The index in the group of each sharded parameter's owner, in all stages. The others are replicated."""
    parameters: Mapping[str, str]
    """The parameter of each slot."""
    schedules: tuple[GatherSchedule, ...]
    """One for each of the group's virtual stages."""

    @property
    def gathered(self) -> frozenset[str]:
        """The sharded parameters of the group's own stages."""
        return frozenset[str]().union(*(each.resident | each.windowed for each in self.schedules))

    def is_held(self, name: str, weight_rank: int) -> bool:
        """Return whether the ranks at an index of their groups hold a parameter of their stage."""
        return self.owners.get(name, weight_rank) == weight_rank


def shard_weights(
    trace: Trace, stages: StageRanges, mesh: Mesh, partitions: Collection[Partition], optimizer_bytes: Mapping[str, int]
) -> WeightShards:
    """Return the weights of a rank's group, which has the tensor-parallel `partitions`."""
    local = {None, *partitions}
    placed = place_parameters(trace, stages).items()
    table = {name: uses for name, uses in placed if trace.parameters[name].partition in local}
    resident = _find_resident(trace)
    sharded = {name: uses for name, uses in table.items() if not _is_replicated(trace, name, resident)}
    owners = _assign_owners(trace, sharded, mesh, optimizer_bytes)
    schedules = []
    parameters: dict[str, str] = {}
    for stage in mesh.virtual_stages:
        uses = {name: found for name, each in table.items() if (found := [x for x in each if x.stage == stage])}
        changing = {name: each for name, each in uses.items() if not trace.parameters[name].is_constant}
        parameters |= {use.slot: name for name, each in changing.items() for use in each}
        gathered = uses.keys() & owners.keys()
        windows = _list_windows(trace, stages[stage], gathered - resident, changing)
        in_windows = {slot for window in windows for slot in window.slots}
        # Each buffer is accumulated once, by the rank's last stage that holds it.
        later = range(stage + mesh.layout.stages, mesh.stage_count, mesh.layout.stages)
        later_slots = {use.slot for name in changing for use in table[name] if use.stage in later}
        last_slots = {use.slot for each in changing.values() for use in each} - in_windows - later_slots
        schedules.append(GatherSchedule(windows, frozenset(gathered & resident), tuple(sorted(last_slots))))
    return WeightShards(owners, parameters, tuple(schedules))


def find_window(windows: Sequence[Window], current: int, block: str) -> int | None:
    """Return the window of a call that follows window number `current`. A pass may skip blocks, or repeat one."""
    candidates = (*range(current + 1, len(windows)), current)
    return next((at for at in candidates if at >= 0 and windows[at].block == block), None)


def find_unscheduled(trace: Trace, calls: Iterable[tuple[str, Collection[str]]]) -> set[str]:
    """Return the parameters that another pass reads outside their windows. `calls` has its blocks and what they use."""
    resident = _find_resident(trace)
    gathered = {name for name in trace.parameters.keys() - resident if not _is_replicated(trace, name, resident)}
    windows = _list_windows(trace, (0, len(trace.calls)), gathered, {})
    unscheduled = set()
    current = -1
    for block, names in calls:
        found = find_window(windows, current, block)
        current = current if found is None else found
        unscheduled |= gathered.intersection(names).difference(() if found is None else windows[found].names)
    return unscheduled


def estimate_exchange_bytes(trace: Trace, sharding: WeightShards, mesh: Mesh, staging_bytes: int) -> int:
    """Return a rank's memory for gathered weights, 16-bit casts, and gradients that it sends or receives."""
    sizes = {name: trace.parameters[name].gathered_bytes for name in sharding.gathered}
    own = {name for name in sizes if sharding.is_held(name, mesh.weight_rank)}
    trained = {name for name in sizes if trace.parameters[name].is_trained}
    windows = [window.names for each in sharding.schedules for window in each.windows]
    resident = set[str]().union(*(each.resident for each in sharding.schedules))
    buffers = Counter[int]()  # tensors of one size share buffers
    for pair in pairwise([frozenset(), *windows]):
        buffers |= Counter(sizes[name] for name in pair[0] | pair[1])
    buffers &= Counter(sizes[name] for name in sizes.keys() - own - resident)
    gathered = sum(buffers.elements()) + sum(sizes[name] for name in resident - own)
    casts = sum(sizes[name] for name in own if trace.parameters[name].is_cast)
    groups = [names & trained for names in (*windows, resident)]
    sent = max(sum(sizes[name] for name in names - own) for names in groups)
    owned = max(sum(sizes[name] for name in names & own) for names in groups)
    largest = max((sizes[name] for name in own & trained), default=0)
    return gathered + casts + sent + min((mesh.layout.weights - 1) * owned, max(staging_bytes, largest))


def _find_resident(trace: Trace) -> set[str]:
    """Return the parameters that need no window, or that may be read at a time that the trace does not show."""
    infos = trace.parameters
    outer = {name for name, info in infos.items() if info.is_outer or info.is_global}
    used = [(call.parameters | call.reads) - outer for call in trace.calls]
    sizes = [sum(infos[name].nbytes for name in names) for names in used]
    largest = max(sizes)
    heavy = (names for names, size in zip(used, sizes, strict=True) if size * LIGHT_CALL_RATIO >= largest)
    light = (names for names, size in zip(used, sizes, strict=True) if size * LIGHT_CALL_RATIO < largest)
    return (infos.keys() - set[str]().union(*heavy)).union(*light)


def _is_replicated(trace: Trace, name: str, resident: Collection[str]) -> bool:
    info = trace.parameters[name]
    return not info.is_trained and (info.is_buffer or name in resident or info.nbytes <= MAX_REPLICATED_BYTES)


def _list_windows(trace: Trace, calls: tuple[int, int], gathered: set[str], uses: Table) -> tuple[Window, ...]:
    """Return the windows of a range of calls. `uses` has the slots of its trained weights."""
    differentiated = _find_differentiated(trace)
    windows = []
    seen: set[str] = set()
    for call in sorted(trace.calls[slice(*calls)], key=lambda call: call.index):
        if names := (call.parameters | call.reads) & gathered:
            slots = {slot for name in names & uses.keys() for slot in _list_slots(uses[name], call)} - seen
            seen |= slots
            has_backward = call.index in differentiated or bool(slots)
            windows.append(Window(call.block, frozenset(names), has_backward, tuple(sorted(slots))))
    return tuple(windows)


def _list_slots(uses: Sequence[Use], call: BlockCall) -> list[str]:
    """Return the slots to which a call may add. A gradient that the trace has not seen goes to the first one."""
    return [use.slot for use in uses if use.block == call.block] or [uses[0].slot]


def _find_differentiated(trace: Trace) -> set[int]:
    """Return the indices of the calls that have a backward pass."""
    found = {len(trace.calls) - 1}
    for call in sorted(trace.calls, key=lambda call: call.index):
        is_trained = any(trace.parameters[name].is_trained for name in call.parameters | call.reads)
        if is_trained or any(index in found for index, _ in call.sources):
            found.add(call.index)
    return found


@dataclass(slots=True)
class _Item:
    """A tensor, or a stack of them, with its cost on each pipeline rank that holds it."""

    names: list[str]
    costs: Counter[int]
    first_call: int


def _assign_owners(trace: Trace, table: Table, mesh: Mesh, optimizer_bytes: Mapping[str, int]) -> dict[str, int]:
    """Balance the memory of the owners in every stage. A weight has the same owner in all stages.

    Large and tied tensors go to the least loaded owner. The others follow in call order, by weighted fair queuing over
    the memory that is left, which also spreads each block over the owners.
    """
    ranks = range(mesh.layout.weights)
    items = list(_list_items(trace, table, mesh.layout.stages, optimizer_bytes))
    totals = sum((item.costs for item in items), Counter[int]())
    loads = {stage: [0] * len(ranks) for stage in totals}
    owners: dict[str, int] = {}
    queued = []
    for item in sorted(items, key=lambda item: (-item.costs.total(), item.names)):
        is_large = any(cost * len(ranks) >= LARGE_SHARE * totals[stage] for stage, cost in item.costs.items())
        if not is_large and len(item.costs) == 1:
            queued.append(item)
            continue
        owner = min(ranks, key=lambda rank: max(loads[stage][rank] for stage in item.costs))
        owners |= dict.fromkeys(item.names, owner)
        for stage, cost in item.costs.items():
            loads[stage][owner] += cost
    capacity = {stage: [max(1, totals[stage] // len(ranks) - load) for load in each] for stage, each in loads.items()}
    given = {stage: [0] * len(ranks) for stage in totals}
    for item in sorted(queued, key=lambda item: item.first_call):
        [(stage, cost)] = item.costs.items()
        owner = min(ranks, key=lambda rank: (given[stage][rank] + cost) / capacity[stage][rank])
        owners |= dict.fromkeys(item.names, owner)
        given[stage][owner] += cost
    return owners


def _list_items(trace: Trace, table: Table, stages: int, optimizer_bytes: Mapping[str, int]) -> Iterator[_Item]:
    calls = sorted(trace.calls, key=lambda call: -call.index)
    first_calls = {name: call.index for call in calls for name in call.parameters}
    stacks = defaultdict[str, list[str]](list)
    for name in sorted(table):
        stacks[trace.parameters[name].stack or name].append(name)
    for names in stacks.values():
        costs = Counter[int]()
        for name in names:
            info = trace.parameters[name]
            for stage, slots in Counter(use.stage % stages for use in table[name]).items():
                gradients = PARTIAL_SUMS * slots * info.nbytes if info.is_trained else 0
                costs[stage] += max(1, info.nbytes + optimizer_bytes.get(name, 0) + gradients)
        yield _Item(names, costs, first_calls.get(names[0], 0))
