"""Construction of a rank's optimizer under tensor parallelism, pipeline parallelism and ZeRO-1."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from mindspore import Parameter, nn

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.common.storage.checkpoints.checkpoint import assign
from workers.common.wire.protocol import Layout
from workers.compute.optimizers.factory import find_zero_from, read_settings
from workers.compute.optimizers.gradient_hook import make_hooked_update
from workers.compute.optimizers.joined import JoinedApply
from workers.compute.optimizers.restriction import Restriction, get_user_name
from workers.compute.optimizers.search import Candidate, OptimizerSearch
from workers.compute.optimizers.unsharded import UnshardedNetwork
from workers.compute.tensor_parallel.sliced_layers import get_slice_info
from workers.numerics.mesh import Mesh
from workers.numerics.state import Setting
from workers.program import Program


class UnshardableOptimizer(ProgramError):
    """The optimizer would compute other weights in this layout than on one rank."""

    def __init__(self, layout: Layout, reason: str) -> None:
        degrees = {name: getattr(layout, name) for name in ("tensor", "weights", "stages", "optimizer")}
        fields = ", ".join(f"layout.{name}={degree}" for name, degree in degrees.items() if degree > 1)
        super().__init__(Reason.of("heard_optimizer_layout", fields=fields, why=reason))
        self.reason = reason


@dataclass(frozen=True, slots=True)
class RankOptimizer:
    """The optimizer of one rank."""

    optimizer: nn.Cell
    graph: nn.Cell | None
    """Applies the gradients of `updated`; None if there are none."""
    scale: float
    weights: list[Parameter]
    """The trained parameters that the rank holds."""
    updated: list[Parameter]
    """The weights that the rank updates itself. Under ZeRO-1, its peers update the others."""
    shares: list[list[str]]
    """The names of the weights that each rank of the optimizer sharding group updates."""
    trained: frozenset[str]
    """The user's names of the trained parameters of all ranks."""
    unsharded_state: set[str]
    """The names of the unsharded optimizer's own parameters."""
    first_weight: str
    """The user's name of the unsharded optimizer's first parameter."""
    settings: Mapping[str, Setting]
    """The unsharded optimizer's hyperparameters in tensors."""
    zero_from: int | None
    """The number of updates after which all its learning rates stay at 0, if that is known."""
    scratch: Sequence[Parameter] = ()
    """Parameters of the graph that are not state: see JoinedApply."""


def shard_optimizer(
    program: Program, network: UnshardedNetwork, mesh: Mesh, held: Sequence[Parameter], all_stages: Sequence[Parameter]
) -> RankOptimizer:
    """Return the optimizer of the rank that holds the parameters `held`. Raises UnshardableOptimizer.

    `all_stages`: its parameters before the other pipeline stages were dropped.
    """
    search = OptimizerSearch(program, network)
    layout = mesh.layout
    trained = frozenset(item.name for item in search.trained)
    local, frozen = _split_frozen(held, trained)
    slicewise = _try_slicewise(search, layout, *_split_frozen(all_stages, trained))
    is_joined = isinstance(slicewise, str)
    units = [network.parameters[name] for name in dict.fromkeys(map(get_user_name, local))] if is_joined else local
    shares = assign({item.name: item.nbytes for item in units}, layout.optimizer)
    own_names = set(shares[mesh.optimizer_rank])
    if isinstance(slicewise, Candidate) and layout.ranks == 1:
        candidate = slicewise
    else:
        candidate = _require(search.restrict([item for item in units if item.name in own_names], frozen), layout)
    optimizer = candidate.optimizer
    graph = candidate.graph
    if program.on_gradients is not None:
        graph = make_hooked_update(program, optimizer, search.whole, search.scale)
    select = Restriction(network.trainable, local).select
    updated = list(optimizer.parameters)
    scratch = []
    if is_joined:
        shares = [[item.name for item in select(network.parameters[name] for name in names)] for names in shares]
        unsliced = {id(item) for item in local}
        scratch = [item for item in updated if id(item) not in unsliced]
        updated = select(updated)
        graph = None if graph is None else JoinedApply(graph, optimizer.parameters, updated).set_train()
    weights = updated if layout.optimizer == 1 else select(search.trained)
    _unlink_clones([*network.trainable, *all_stages])
    state = {item.name for item in search.whole.get_parameters()} - trained
    first = search.trained[0].name
    settings = read_settings(search.whole, network.parameters)
    zero_from = find_zero_from(search.whole)
    return RankOptimizer(
        optimizer, graph, search.scale, weights, updated, shares, trained, state, first, settings, zero_from, scratch
    )


def _split_frozen(parameters: Sequence[Parameter], trained: frozenset[str]) -> tuple[list[Parameter], list[Parameter]]:
    return (
        [item for item in parameters if get_user_name(item) in trained],
        [item for item in parameters if get_user_name(item) not in trained],
    )


def _try_slicewise(
    search: OptimizerSearch, layout: Layout, trained: Sequence[Parameter], frozen: Sequence[Parameter]
) -> Candidate | str | None:
    """Check whether slices can be updated separately; return the reason if they must be joined, None without slices.

    The two ways round differently and name their state differently, so all layouts must make the same choice.
    """
    slices = [item for item in trained if get_slice_info(item)]
    if not slices:
        return None
    if layout.tensor == 1:
        return search.restrict(trained, frozen)
    # With one slice of each parameter, positions in the list match the unsharded ones, but would not on one rank.
    return _require(search.restrict(slices[-1:], frozen), layout)


def _require(result: Candidate | str, layout: Layout) -> Candidate:
    if isinstance(result, str):
        raise UnshardableOptimizer(layout, result)
    return result


def _unlink_clones(parameters: Sequence[Parameter]) -> None:
    """Let the state of discarded optimizers be freed: a parameter keeps a list of all its clones."""
    for item in parameters:
        item.param_info.cloned_obj = []
