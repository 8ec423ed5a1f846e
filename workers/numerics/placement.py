"""Assignment of a network's blocks and parameters to pipeline stages and ranks, in blocks and eager mode."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise

from workers.errors import ProgramError
from workers.messages.reason import Reason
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


@dataclass(frozen=True, slots=True)
class CallCost:
    """Measurements of a call for one micro-batch, with all tensor-parallel partitions on one rank."""

    saved_bytes: int = 0
    """The activations that the block keeps for its backward pass, including its outputs."""
    peak_bytes: int = 0
    """The maximum of its activations, temporaries and gradients during both passes."""
    partitioned_bytes: int = 0
    """The part of `saved_bytes` within partitions."""
    argument_bytes: int = 0
    """The activations of the code that computes the arguments."""
    forward_seconds: float = 0.0
    partitioned_share: float = 0.0
    """The fraction of the time within partitions."""
    sums: int = 0
    """The number of calls of a `ctx.Sum`."""
    is_recomputed: bool = False


@dataclass(frozen=True, slots=True)
class Call:
    """One call of a block, together with the code that computes its arguments. The last call is the loss."""

    block: str
    seconds: float
    """CPU time of the forward and backward passes."""
    parameters: frozenset[str]
    sources: frozenset[OutputId]
    """The earlier outputs from which its arguments are computed."""
    output_bytes: tuple[int, ...]
    cost: CallCost = CallCost()


@dataclass(frozen=True, slots=True)
class Trace:
    """What a forward pass does. It does not depend on the layout."""

    calls: tuple[Call, ...]
    parameters: Mapping[str, ParameterInfo]
    partition_counts: tuple[int, ...]
    """The number of partitions of each `ctx.Sum`."""
    pipeline_obstacle: str = ""
    """Why the network cannot be pipelined, if so."""
    tensor_obstacle: str = ""


@dataclass(frozen=True, slots=True)
class Use:
    """The use of a parameter by one block."""

    block: str
    slot: str
    """The name of this use's gradient in the flat buffer."""
    stage: int
    """The virtual stage."""


def choose_stages(trace: Trace, mesh: Mesh) -> StageRanges:
    """Return the range of calls in each virtual stage. Raise ProgramError if the network cannot be partitioned."""
    layout, count = mesh.layout, mesh.stage_count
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
        raise ProgramError(Reason.of("blocks_too_few", stages=count, blocks=sum(has_parameters)))
    return tuple((cuts[begin], cuts[end]) for begin, end in ranges)


def list_cuts(trace: Trace) -> list[int]:
    """Return the possible stage boundaries and both ends. Calls that share a gradient or buffer stay together."""
    first, blocked = dict[object, int](), set[int]()
    for index, call in enumerate(trace.calls):
        for name in call.parameters:
            info = trace.parameters[name]
            if info.is_trained or info.is_buffer:
                key = name if info.is_buffer else (name, call.block)
                blocked.update(range(first.setdefault(key, index) + 1, index + 1))
    return [index for index in range(len(trace.calls) + 1) if index not in blocked]


def place_parameters(trace: Trace, stages: StageRanges) -> dict[str, tuple[Use, ...]]:
    """Return the placement table: each parameter's uses, in call order. The first stage holds unused parameters."""
    users: dict[str, dict[tuple[str, int], None]] = {name: {} for name in trace.parameters}
    for stage, (begin, end) in enumerate(stages):
        for call in trace.calls[begin:end]:
            for name in call.parameters:
                users[name][call.block, stage] = None
    everywhere = [("", stage) for stage in range(len(stages))]
    return {
        name: _name_uses(name, info, everywhere if info.is_global else [*users[name]] or everywhere[:1])
        for name, info in trace.parameters.items()
    }


def _name_uses(name: str, info: ParameterInfo, users: Sequence[tuple[str, int]]) -> tuple[Use, ...]:
    is_tied = info.is_trained and len(users) > 1
    return tuple(Use(block, f"{name}@{block}" if is_tied else name, stage) for block, stage in users)


def find_live_outputs(trace: Trace, cut: int) -> set[OutputId]:
    """Return the outputs of the calls before `cut` that later calls need."""
    return {source for call in trace.calls[cut:] for source in call.sources if source[0] < cut}
