"""Mapping of a rank's tensors, including tensor-parallel slices, to the parameters of the user's network.

Checkpoints record this mapping, so that an export can restore the original names and shapes.
"""

from collections.abc import Collection, Mapping

from mindspore import Parameter, nn

from workers.compute.tensor_parallel.sliced_layers import get_slice_info
from workers.program import Program
from workers.weights.index import Origin, Origins
from workers.weights.pretrained.binding import get_binding


def record_loss_names(program: Program) -> dict[int, str]:
    """Return the names of the loss's parameters by id. Call it before they are renamed to avoid name collisions."""
    return {id(item): item.name for item in _get_loss_parameters(program)}


def find_origins(program: Program, keys: Collection[str], loss_names: Mapping[int, str]) -> Origins:
    """Return the origin of each state tensor in `keys` that belongs to the network or the loss."""
    origins = {}
    for item in _get_loss_parameters(program):
        key = item.name if item.name in keys else f"extra/{item.name}"
        origins[key] = get_binding(item) or Origin(loss_names.get(id(item), item.name), "loss")
    for item in program.network.get_parameters():
        info = get_slice_info(item)
        name = info.name if info else loss_names.get(id(item), item.name)
        origins[item.name] = get_binding(item) or Origin(name, "network", info)
    return {key: origin for key, origin in origins.items() if key in keys}


def _get_loss_parameters(program: Program) -> list[Parameter]:
    return list(program.loss.get_parameters()) if isinstance(program.loss, nn.Cell) else []
