"""All-reduce across data-parallel replicas that are partitioned differently.

A replica that loses a rank without replacement is repartitioned and continues as a degraded replica. Each tensor is
then routed separately (workers/numerics/routes.py), with the usual summation order.
"""

from collections.abc import Mapping

from workers.collectives.group import Group, Outgoing
from workers.collectives.tree import TreeReduce
from workers.common.wire.protocol import Plan, decode, encode
from workers.numerics.flat_buffer import FlatLayout, Floats
from workers.numerics.mesh import list_dp_replicas
from workers.numerics.routes import Route, plan_routes


def create_mixed_reduce(group: Group, layout: FlatLayout, plan: Plan, shared: Floats) -> TreeReduce:
    """Create the all-reduce of a generation whose last replica is degraded. `shared` has the size of the layout."""
    routes = agree_on_routes(group, plan, {slot.name: slot.end - slot.begin for slot in layout.slots})
    spans = [((slot.begin, slot.end), routes[slot.name]) for slot in layout.slots]
    return TreeReduce(group, layout, [(member.begin, member.end) for member in plan.members], shared, routes=spans)


def agree_on_routes(group: Group, plan: Plan, sizes: Mapping[str, int]) -> dict[str, Route]:
    """All-gather the members' tensor names and sizes, and return the route of each tensor."""
    others = [peer for peer in range(group.size) if peer != group.rank]
    received = group.exchange(dict.fromkeys(others, Outgoing(encode(sizes))), dict.fromkeys(others, ()))
    theirs = {peer: decode(dict[str, int], arrival.header) for peer, arrival in received.items()}
    return plan_routes([theirs.get(peer, sizes) for peer in range(group.size)], list_dp_replicas(plan))
