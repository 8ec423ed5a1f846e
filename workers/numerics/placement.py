"""Assignment of a network's blocks and parameters to pipeline stages and ranks, in blocks and eager mode.

Calls are sorted topologically before they are partitioned, so that a stage can hold the first layers for both calls of
an encoder. Replicating the encoder would save no memory, and would send its gradients with every micro-batch.
"""

from collections import Counter
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.numerics.mesh import Mesh
from workers.numerics.stage_partition import LAST_STAGE_COST, StageRanges, partition_stages

OutputId = tuple[int, int]
"""The index of a call, and the position among its output tensors."""
Partition = tuple[int, int]
"""The index of a partition of a `ctx.Sum`, and the number of its partitions."""


@dataclass(frozen=True, slots=True)
class ParameterInfo:
    """A parameter of the network or the loss."""

    nbytes: int
    is_trained: bool
    is_buffer: bool
    partition: Partition | None
    """None if every tensor-parallel rank holds the parameter."""
    is_global: bool
    """Whether every stage holds it: it is frozen, and the code between the blocks may read it without a trace."""
    is_outer: bool = False
    """Whether it may be read outside the calls that the trace lists for it, such as by the code between the blocks."""
    stack: str = ""
    """The first of the frozen weights with which it is allocated as one tensor, if any."""
    is_cast: bool = False
    """Whether it is trained in float32, and read only as bfloat16."""

    @property
    def is_constant(self) -> bool:
        """Whether training leaves it unchanged."""
        return not (self.is_trained or self.is_buffer)

    @property
    def gathered_bytes(self) -> int:
        """Its size in a transfer within a weight sharding group."""
        return self.nbytes // 2 if self.is_cast else self.nbytes


@dataclass(frozen=True, slots=True)
class CallCost:
    """Measurements of a call for one micro-batch, with all tensor-parallel partitions on one rank."""

    saved_bytes: int = 0
    """The activations that the block keeps for its backward pass, including its outputs."""
    peak_bytes: int = 0
    """The maximum of its activations, temporaries and gradients during both passes."""
    partitioned_bytes: int = 0
    """The part of `saved_bytes` that tensor-parallel ranks divide."""
    argument_bytes: int = 0
    """The activations of the code that computes the arguments."""
    forward_seconds: float = 0.0
    partitioned_share: float = 0.0
    """The fraction of the time within partitions."""
    sums: int = 0
    """The number of calls of a `ctx.Sum`."""
    is_recomputed: bool = False
    is_split: bool = False
    """Whether tensor-parallel ranks divide its tokens, and so its outputs."""
    heap_growth_bytes: int = 0
    """What a smaller micro-batch can add to `saved_bytes`. See workers/memory/heap.py."""


@dataclass(frozen=True, slots=True)
class BlockCall:
    """One call of a block, together with the code that computes its arguments. The last call is the loss."""

    block: str
    seconds: float
    """CPU time of the forward and backward passes."""
    parameters: frozenset[str]
    sources: frozenset[OutputId]
    """The earlier outputs from which its arguments are computed on the tape."""
    output_bytes: tuple[int, ...]
    cost: CallCost = CallCost()
    index: int = 0
    """Its position in the forward pass."""
    inputs: frozenset[OutputId] = frozenset()
    """The earlier outputs on which it depends in any way, such as through a comparison."""
    possible_inputs: frozenset[OutputId] = frozenset()
    """The earlier outputs that it may need on a branch that the trace did not take."""
    reads: frozenset[str] = frozenset()
    """Further parameters whose values it needs, without a gradient."""


@dataclass(frozen=True, slots=True)
class Trace:
    """What a forward pass does. It does not depend on the layout."""

    calls: tuple[BlockCall, ...]
    """In pipeline order; see `order_calls`."""
    parameters: Mapping[str, ParameterInfo]
    partition_counts: tuple[int, ...]
    """The number of partitions of each `ctx.Sum`."""
    pipeline_obstacle: str = ""
    """Why the network cannot be pipelined, if so."""
    tensor_obstacle: str = ""
    weights_obstacle: str = ""


@dataclass(frozen=True, slots=True)
class Use:
    """The use of a parameter by one block."""

    block: str
    slot: str
    """The name of this use's gradient in the flat buffer."""
    stage: int
    """The virtual stage."""
    is_copy: bool = False
    """Whether the stage only reads the parameter, and gets each step's gradient or buffer update from the others."""


def mark_outer(trace: Trace, names: Container[object]) -> Trace:
    """Return the trace in which these parameters may be read outside their calls."""
    marked = {name: replace(info, is_outer=True) for name, info in trace.parameters.items() if name in names}
    return replace(trace, parameters={**trace.parameters, **marked})


def choose_stages(trace: Trace, mesh: Mesh) -> StageRanges:
    """Return the range of calls in each virtual stage. Raise ProgramError if the network cannot be partitioned."""
    layout = mesh.layout
    count = mesh.stage_count
    if count == 1:
        return ((0, len(trace.calls)),)
    if trace.pipeline_obstacle:
        raise ProgramError(trace.pipeline_obstacle)
    cuts = list_cuts(trace)
    groups = [trace.calls[begin:end] for begin, end in pairwise(cuts)]
    has_parameters = [any(call.parameters for call in group) for group in groups]
    speeds: list[float] = [sum(mesh.get_speeds(stage % layout.stages)) or 1 for stage in range(count)]
    speeds[-1] *= LAST_STAGE_COST  # no stage has to recompute, so the last one is no cheaper
    ranges = partition_stages([sum(call.seconds for call in group) for group in groups], has_parameters, speeds)
    if ranges is None:
        raise ProgramError(_explain_too_few(groups, count, sum(has_parameters)))
    return tuple((cuts[begin], cuts[end]) for begin, end in ranges)


def _explain_too_few(groups: Sequence[Sequence[BlockCall]], stages: int, separable: int) -> Reason:
    blocks = Counter(call.block for call in max(groups, key=len) if call.parameters)
    if len(blocks) > 1:
        return Reason.of("pipeline_repeated_block", stages=stages, blocks=separable, block=blocks.most_common(1)[0][0])
    return Reason.of("blocks_too_few", stages=stages, blocks=separable)


def order_calls(trace: Trace) -> Trace:
    """Sort the calls topologically, with the calls of one block as close together as their dependencies allow.

    A stage is a range in this order. It can thus hold the first layers of an encoder for both of its calls, or a
    layer together with a reference model's, which shares its frozen weights.
    """
    calls = sorted(trace.calls, key=lambda call: call.index)
    ancestors = _find_ancestors(len(calls), _list_constraints(trace, calls))
    frozen = {name for name, info in trace.parameters.items() if info.is_constant}
    keys = [(call.block, *call.parameters & frozen) for call in calls]
    first = {key: call.index for call in reversed(calls) for key in keys[call.index]}
    pending = sorted(range(len(calls)), key=lambda index: min(first[key] for key in keys[index]))
    order: list[int] = []
    while pending:
        waiting = sum(1 << index for index in pending)
        # Calls that are each other's ancestors have equal sets, and are placed together.
        cycles = ([each for each in pending if ancestors[each] == ancestors[index]] for index in pending)
        cycle = next(each for each in cycles if (ancestors[each[0]] & waiting).bit_count() == len(each))
        order += sorted(cycle)
        pending = [index for index in pending if index not in cycle]
    return replace(trace, calls=tuple(calls[index] for index in order))


def _list_constraints(trace: Trace, calls: Sequence[BlockCall]) -> Iterator[tuple[int, int]]:
    """Yield pairs of calls of which the second cannot be in an earlier stage than the first."""
    chains: dict[object, list[int]] = {}
    differentiated: set[int] = set()
    written = {name for call in calls for name in call.parameters if trace.parameters[name].is_buffer}
    for call in calls:
        yield from ((index, call.index) for index, _ in call.sources | call.inputs)
        yield call.index, len(calls) - 1
        slots = [(name, call.block) for name in call.parameters if trace.parameters[name].is_trained]
        yield from ((call.index, chains[slot][0]) for slot in slots if slot in chains)
        # The gradients of an output are added in reverse call order, and so in reverse stage order.
        gradients = [source for source in call.sources if source[0] in differentiated]
        if slots or gradients:
            differentiated.add(call.index)
        for key in (*slots, *gradients, *written.intersection(call.parameters | call.reads)):
            chains.setdefault(key, []).append(call.index)
    for chain in chains.values():
        yield from pairwise(chain)


def _find_ancestors(count: int, edges: Iterable[tuple[int, int]]) -> list[int]:
    """Return for each node the bit set of the nodes from which a path leads to it, including itself."""
    ancestors = [1 << node for node in range(count)]
    for source, target in edges:
        ancestors[target] |= 1 << source
    for node in range(count):  # Warshall's transitive closure
        ancestors = [each | ancestors[node] if each >> node & 1 else each for each in ancestors]
    return ancestors


def list_cuts(trace: Trace) -> list[int]:
    """Return the possible stage boundaries and both ends. Calls that share a gradient slot stay together."""
    first: dict[tuple[str, str], int] = {}
    blocked: set[int] = set()
    for position, call in enumerate(trace.calls):
        for name in call.parameters:
            if trace.parameters[name].is_trained:
                first_position = first.setdefault((name, call.block), position)
                blocked.update(range(first_position + 1, position + 1))
    return [position for position in range(len(trace.calls) + 1) if position not in blocked]


def place_parameters(trace: Trace, stages: StageRanges) -> dict[str, tuple[Use, ...]]:
    """Return the placement table: each parameter's uses, in call order. The first stage holds unused parameters."""
    users: dict[str, dict[tuple[str, int], None]] = {name: {} for name in trace.parameters}
    readers = {name: set(range(len(stages))) if info.is_global else set() for name, info in trace.parameters.items()}
    placed = [(call, stage) for stage, (begin, end) in enumerate(stages) for call in trace.calls[begin:end]]
    for call, stage in sorted(placed, key=lambda pair: pair[0].index):
        for name in call.parameters:
            users[name][call.block, stage] = None
        for name in call.reads:
            readers[name].add(stage)
    return {
        name: _name_uses(name, info, [*users[name]] or [("", 0)], readers[name])
        for name, info in trace.parameters.items()
    }


def _name_uses(name: str, info: ParameterInfo, users: Sequence[tuple[str, int]], readers: set[int]) -> tuple[Use, ...]:
    stages = {stage for _, stage in users}
    if not info.is_trained:  # the last stage that holds a buffer has seen all its updates
        holders = sorted(stages | readers)
        return tuple(Use("", name, stage, stage != holders[-1]) for stage in holders)
    uses = (Use(block, f"{name}@{block}" if len(users) > 1 else name, stage) for block, stage in users)
    return *uses, *(Use("", f"{name}@<stage {stage}>", stage, True) for stage in sorted(readers - stages))


def list_outputs(calls: Iterable[BlockCall]) -> frozenset[OutputId]:
    """Return all outputs of these calls."""
    return frozenset((call.index, position) for call in calls for position in range(len(call.output_bytes)))


def find_live_outputs(trace: Trace, cut: int) -> frozenset[OutputId]:
    """Return the outputs of the calls before `cut` that later calls may need."""
    needed = (call.sources | call.inputs | call.possible_inputs for call in trace.calls[cut:])
    return list_outputs(trace.calls[:cut]) & set().union(*needed)
