"""Conversion of the per-block measurements of blocks and eager mode to the cost profile that the planner reads.

Each call of a block becomes one entry.
"""

from workers.common.wire.costs import CellCost, Cost
from workers.common.wire.protocol import Layout
from workers.memory.estimate import BlockProfile, get_remote_share, list_partitions
from workers.numerics.mesh import Mesh


def tabulate_costs(profile: BlockProfile, tensor: int, update: float, crowd: tuple[tuple[float, float], ...]) -> Cost:
    """Return the costs of the busiest rank at a tensor-parallel degree. `update` is the unpartitioned update time."""
    trace = profile.trace
    mesh = min(
        (Mesh(Layout(tensor), mesh_position) for mesh_position in range(tensor)),
        key=lambda each: get_remote_share(trace, each),
    )
    remote = get_remote_share(trace, mesh)
    local = {None, *list_partitions(trace, mesh)}
    held = {name: info for name, info in trace.parameters.items() if info.partition in local}
    cells = []
    for call in trace.calls:
        cost = call.cost
        infos = [held[name] for name in call.parameters if name in held]
        trained = sum(info.nbytes for info in infos if info.is_trained)
        frozen = sum(info.nbytes for info in infos if not info.is_trained)
        share = 1 - remote * cost.partitioned_share
        forward = min(cost.forward_seconds, call.seconds)
        backward = call.seconds if cost.is_recomputed else call.seconds - forward
        cells.append(CellCost(share * forward, trained, sum(call.output_bytes), frozen, share * backward))
    own = sum(info.nbytes for info in held.values() if info.is_trained)
    total = sum(info.nbytes for info in trace.parameters.values() if info.is_trained)
    return Cost(
        cells=tuple(cells),
        micro_batch=sum(cell.forward + cell.backward for cell in cells),
        update=update * own / max(1, total),
        state=sum(info.nbytes + profile.optimizer_bytes.get(name, 0) for name, info in held.items()),
        kept=round(sum(call.cost.saved_bytes - remote * call.cost.partitioned_bytes for call in trace.calls)),
        sums=2 * sum(call.cost.sums for call in trace.calls),
        crowd=crowd,
    )
