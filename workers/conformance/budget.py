"""The choice of what the conformance check compares, by its estimated cost. It must not import MindSpore.

The budget is in operations and bytes instead of seconds, so that all ranks make the same choice.
"""

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Sequence
from dataclasses import dataclass

from workers.common.messages.reason import NOTHING, Reason
from workers.numerics.state import Array

MAX_FLOPS = 12e12
"""Four minutes of one core at 50 GFLOPS."""
WHOLE_PASSES = 6
"""The cost of comparing whole passes, in passes: two of them, and eight evaluation batches."""
MAX_PASS_BYTES = 8e9
"""Single blocks are compared in place of a pass that needs more memory."""


@dataclass(frozen=True, slots=True)
class BlockCost:
    """What the forward and backward passes of one call of a block cost in the reference process."""

    block: str
    kind: Hashable
    """Equal for blocks of one class whose weights and outputs have the same shapes."""
    variant: int
    """Tells apart the blocks of a kind whose attributes differ, such as the attention's window."""
    parameters: frozenset[str]
    flops: float
    compared_flops: float
    """Less than `flops` if the block has an output head, of which only some tokens are compared."""
    memory_bytes: int
    recorded_bytes: int


@dataclass(frozen=True, slots=True)
class CheckScope:
    """The blocks to compare. Without any, and without a `skip_reason`, whole passes are compared."""

    blocks: Sequence[BlockCost] = ()
    pass_cost: Reason = NOTHING
    skip_reason: Reason = NOTHING


def choose_scope(calls: Sequence[BlockCost], pass_bytes: int, obstacle: Reason) -> CheckScope:
    """Return the strongest comparison that fits the budget. An `obstacle` rules out single blocks."""
    pass_flops = sum(call.flops for call in calls)
    if WHOLE_PASSES * pass_flops <= MAX_FLOPS and pass_bytes <= MAX_PASS_BYTES:
        return CheckScope()
    chosen = [_pick(group) for group in _group(calls, lambda call: call.kind)]
    if not obstacle and _sum_flops(chosen) > MAX_FLOPS:
        obstacle = Reason.of("conformance_blocks_cost", tflop=_format_tflop(_sum_flops(chosen)))
    if obstacle:
        return CheckScope(skip_reason=_refuse_large_pass(pass_flops, obstacle))
    cost = Reason.of("conformance_pass_cost", tflop=_format_tflop(pass_flops), gigabytes=f"{pass_bytes / 1e9:.3g}")
    return CheckScope(_add_variants(calls, chosen), cost)


def refuse_large_graph(matrix_elements: int, columns: Sequence[Array]) -> Reason:
    """Return the reason to skip the check of a graph-mode job, if any."""
    return _refuse_large_pass(_estimate_flops(matrix_elements, columns), Reason.of("conformance_no_blocks"))


def refuse_large_script(matrix_elements: int, columns: Sequence[Array], workers: int) -> Reason:
    """Return the reason to skip the check of an elastic script, if any. Several workers need two passes each."""
    flops = _estimate_flops(matrix_elements, columns) * (1 if workers == 1 else 2 * workers)
    if flops <= MAX_FLOPS:
        return NOTHING
    return Reason.of("conformance_script_too_large", tflop=_format_tflop(flops), limit=_format_tflop(MAX_FLOPS))


def _estimate_flops(matrix_elements: int, columns: Sequence[Array]) -> float:
    """Estimate one pass. A matrix of integers counts as tokens."""
    first = columns[0]
    positions = first.size if first.dtype.kind == "i" and first.ndim == 2 else len(first)
    return 4.0 * matrix_elements * positions


def _refuse_large_pass(flops: float, obstacle: Reason) -> Reason:
    """Return the reason to skip the check if not even one whole pass fits the budget."""
    if flops <= MAX_FLOPS:
        return NOTHING
    return Reason.of("conformance_too_large", tflop=_format_tflop(flops), limit=_format_tflop(MAX_FLOPS), why=obstacle)


def _add_variants(calls: Sequence[BlockCost], chosen: Sequence[BlockCost]) -> list[BlockCost]:
    """Replace each chosen call by one of each variant of its kind, if all of these fit."""
    found: list[BlockCost] = []
    spare = MAX_FLOPS - _sum_flops(chosen)
    for first in chosen:
        alike = (call for call in calls if call.kind == first.kind)
        variants = [_pick(group) for group in _group(alike, lambda call: call.variant)]
        extra = _sum_flops(variants) - first.compared_flops
        if extra > spare:
            found.append(first)
        else:
            found += variants
            spare -= extra
    return found


def _group(calls: Iterable[BlockCost], key: Callable[[BlockCost], Hashable]) -> list[list[BlockCost]]:
    groups = defaultdict[Hashable, list[BlockCost]](list)
    for call in calls:
        groups[key(call)].append(call)
    return list(groups.values())


def _pick(calls: Sequence[BlockCost]) -> BlockCost:
    """Return the middle call. The first may have no input gradient, and the last gets a gradient for few tokens."""
    return calls[len(calls) // 2]


def _sum_flops(calls: Iterable[BlockCost]) -> float:
    return sum(call.compared_flops for call in calls)


def _format_tflop(flops: float) -> str:
    return f"{flops / 1e12:,.1f}"
