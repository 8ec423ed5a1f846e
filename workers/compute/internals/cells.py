"""The private attributes in which a cell keeps its members, hooks and compilation state."""

import dis
import functools
from contextlib import AbstractContextManager
from typing import Any
from unittest.mock import patch

from mindspore import Parameter, nn, ops
from mindspore.ops.operations import other_ops

CONTENTS = ("_params", "_cells", "_buffers", "_params_list", "_primitives")
HOOKS = ("_lazy_forward_pre_hook", "_lazy_forward_hook", "_lazy_backward_pre_hook", "_lazy_backward_hook")
GRAPH_FLAGS = "_func_graph_flags"
COMPILER_ATTRIBUTES = {"broadcast_flag", "_mutable_flags", "sequence_modified", "current_phase"}


def get_children(cell: nn.Cell) -> dict[str, nn.Cell]:
    """Return the cell's own table of children. `name_cells` is a copy, and omits a child's second use."""
    return cell._cells  # type: ignore[no-any-return]


def get_own_parameters(cell: nn.Cell) -> dict[str, Parameter]:
    """Return the table of the parameters that the cell itself registers. A value may be None."""
    return cell._params  # type: ignore[no-any-return]


def sharing_load_operator() -> AbstractContextManager[Any]:
    """Give new parameters one `Load` operator. Creating one for each takes as long as the rest of the parameter."""
    return patch.object(other_ops, "Load", functools.cache(other_ops.Load))


def get_buffers(cell: nn.Cell) -> dict[str, Any]:
    """Return the table of `register_buffer`."""
    return cell._buffers  # type: ignore[no-any-return]


def get_primitives(cell: nn.Cell) -> dict[str, ops.Primitive]:
    """Return the table of the primitives in the cell's attributes."""
    return cell._primitives  # type: ignore[no-any-return]


def get_hook_tables(cell: nn.Cell) -> dict[str, Any]:
    """Return the four hook tables by name. Reading one creates it."""
    return {name: getattr(cell, name) for name in (name.removeprefix("_lazy") for name in HOOKS)}


def has_hooks(cell: nn.Cell) -> bool:
    """Return whether hooks are registered on the cell itself."""
    return any(vars(cell).get(name) for name in HOOKS)


def has_forward_hooks(cell: nn.Cell) -> bool:
    """Return whether a hook runs before or after the cell's forward pass."""
    return bool(cell._forward_pre_hook or cell._forward_hook)


def has_custom_gradient(cell: nn.Cell) -> bool:
    """Return whether `bprop` or a hook takes part in the cell's backward pass."""
    return bool(cell.has_bprop or cell._backward_hook or cell._backward_pre_hook)


def has_backward_hook(cell: nn.Cell) -> bool:
    """Return whether a hook needs the gradients of the cell's inputs and outputs, which a cut would separate."""
    return bool(vars(cell).get("_lazy_backward_hook"))


def is_lazily_inlined(cell: nn.Cell) -> bool:
    """Return whether the cell's constructor is decorated with `lazy_inline`."""
    return str(getattr(cell, "cell_init_args", "")).startswith("lazy_inline_")


def clear_wrappers(cell: Any) -> bool:
    """Turn off PyNative mode's own differentiation and recomputation of a cell. Return whether the latter was on.

    MindSpore would recompute dropout with other random numbers.
    """
    recomputes = bool(cell._recompute_cell is not None or cell._has_config_recompute)
    vars(cell).update(_recompute_cell=None, _dynamic_shape_inputs=None, requires_grad=False, _is_check_and_refresh=True)
    return recomputes


@functools.cache
def list_state_attributes() -> frozenset[str]:
    """Return the attributes in which MindSpore keeps a cell's mode and compilation state."""
    methods = [getattr(value, "fset", None) or value for value in vars(nn.Cell).values()]
    code = [each for method in methods if hasattr(method, "__code__") for each in dis.get_instructions(method)]
    assigned = {each.argval for each in code if each.opname == "STORE_ATTR"}
    initialized = {name for name in nn.Cell.__init__.__code__.co_consts if isinstance(name, str)}
    return frozenset((assigned | initialized | COMPILER_ATTRIBUTES) - {"name"})
