"""The `jit_class` objects of a training cell, such as a loss scaler or a gradient accumulator."""

from typing import Any

from mindspore import Parameter, nn


def list_helpers(cell: nn.Cell) -> list[Any]:
    """Return the `jit_class` objects among a cell's attributes, except Muster's own."""
    values = (value for name, value in vars(cell).items() if not name.startswith("muster_"))
    return [value for value in values if hasattr(type(value), "__ms_class__") and hasattr(value, "__dict__")]


def list_helper_parameters(cell: nn.Cell) -> list[Parameter]:
    """Return the parameters that only these objects hold. `get_parameters` omits them."""
    values = (value for helper in list_helpers(cell) for value in vars(helper).values())
    items = (item for value in values for item in (value if isinstance(value, tuple | list) else [value]))
    owned = set(map(id, cell.get_parameters()))
    return list({id(item): item for item in items if isinstance(item, Parameter) and id(item) not in owned}.values())
