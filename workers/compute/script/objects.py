"""Rules for saving MindSpore cells, tensors, models and datasets in the snapshot from which a script resumes."""

import inspect
import pickle
import random
from collections.abc import Collection
from dataclasses import replace
from functools import partial
from types import FunctionType, MethodType
from typing import Any

import mindspore as ms
import numpy as np
from mindspore import dataset as ds
from mindspore import nn, ops
from mindspore.train import Model, ModelCheckpoint

from workers.compute.device.restoring import is_view, locate_tensor, restore_tensor, restore_view
from workers.compute.internals.cells import CONTENTS, HOOKS, list_state_attributes
from workers.compute.internals.training_loop import (
    CHECKPOINT_PREFIX,
    MODEL_PARTS,
    STATELESS_MODULES,
    is_callback_parameters,
)
from workers.compute.script.cells import to_array
from workers.numerics.state import Array
from workers.snapshot import nodes
from workers.snapshot.nodes import Node, State, attributes

GLOBAL_RNGS: dict[str, Any] = {"numpy.random": np.random.mtrand._rand, "random": vars(random)["_inst"]}
PRECISION_FLAGS = ("fp16", "fp32", "bf16")
IN_PLACE = "in_place"
"""Marks the values of a tensor that still has the baseline's memory. As dtype metadata, earlier releases ignore it."""
DATASET_PARTS = (
    "children",
    "source",
    "sampler",
    "batch_sampler",
    "collate_fn",
    "operations",
    "per_batch_map",
    "batch_size",
    "predicate",
    "element_length_function",
    "dataset_dir",
    "dataset_files",
)


def describe(item: Any, checkpointed: Collection[int] = ()) -> Node:
    """Return the node of any object. `checkpointed`: ids of the parameters whose values the checkpoint holds anyway."""
    if isinstance(item, ms.Tensor):
        return _describe_tensor(item, id(item) in checkpointed)
    if isinstance(item, nn.Cell):
        return _describe_cell(item)
    if isinstance(item, ms.Generator):  # its operator does not see values assigned to its parameters
        return Node((State(lambda: to_array(item.get_state()), lambda new: item.set_state(ms.Tensor(new))),))
    is_global_rng = any(item is rng for rng in GLOBAL_RNGS.values())
    is_stateless = isinstance(item, ops.Primitive) or str(type(item).__module__).startswith(STATELESS_MODULES)
    if is_global_rng or is_stateless:
        return Node(late_links=_list_registered_functions(item))
    if isinstance(item, FunctionType) and str(item.__globals__.get("__name__")).startswith("mindspore.ops.composite"):
        return replace(nodes.describe(item), late_links=_list_differentiated(item))
    if isinstance(item, Model):
        own = attributes(vars(item), lambda name: not name.startswith("_"))
        return Node((own,), {name.lstrip("_"): vars(item).get(name) for name in MODEL_PARTS})
    if isinstance(item, ds.Dataset):
        return Node((State(attributes(vars(item), DATASET_PARTS.__contains__).read),))
    return _describe_callback_state(item)


def describe_references(item: Any) -> Node:
    """Return a node with the references of `describe`, without reading arrays and tensors."""
    is_array = isinstance(item, np.ndarray) and not item.dtype.hasobject
    return Node() if is_array or isinstance(item, ms.Tensor | ms.Generator) else describe(item)


def _list_registered_functions(item: Any) -> dict[str, Any]:
    """Return the Python functions behind a `MultitypeFuncGraph` or `constexpr`."""
    if isinstance(item, ops.MultitypeFuncGraph):
        return {f"entries[{index}]": function for index, (_, function) in enumerate(item.entries)}
    return {"fn": vars(item).get("fn")} if isinstance(item, ops.Primitive) else {}


def _list_differentiated(function: FunctionType) -> dict[str, Any]:
    """Return the cell or function inside a result of `ms.grad` or a similar transformation."""
    variables = inspect.getclosurevars(function).nonlocals
    return {name: item for name, item in variables.items() if isinstance(item, nn.Cell | FunctionType | MethodType)}


def _describe_callback_state(item: Any) -> Node:
    if is_callback_parameters(item):
        return Node((attributes(item, lambda name: name != "train_dataset"),))
    if isinstance(item, ModelCheckpoint):  # it picks a new prefix when it finds the files of an earlier attempt
        return Node((replace(attributes(vars(item)), pinned=(CHECKPOINT_PREFIX,)),), {"__class__": type(item)})
    return nodes.describe(item)


def _describe_tensor(tensor: ms.Tensor, is_checkpointed: bool) -> Node:
    is_parameter = isinstance(tensor, ms.Parameter)
    states = [State(lambda: {"requires_grad": tensor.requires_grad})] if is_parameter else []
    if not is_checkpointed:
        read = partial(_read_values, tensor, locate_tensor(tensor))
        states.append(State(read, partial(_write_values, tensor)))
    return Node(tuple(states))


def _read_values(tensor: ms.Tensor, baseline_address: int) -> Array | bytes:
    if tensor.init is not None:  # reading it would draw random numbers earlier than the script does
        return b""
    values = to_array(tensor)
    has_moved = locate_tensor(tensor) != baseline_address
    return values if has_moved else mark_in_place(values)


def _write_values(tensor: ms.Tensor, values: Array) -> None:
    in_place = is_marked_in_place(values)
    if in_place and is_view(tensor) and tensor.shape == values.shape:
        restore_view(tensor, values)
    else:
        restore_tensor(tensor, values, in_place=in_place)


def mark_in_place(values: Array) -> Array:
    """Return a tensor's values as a change that is written into its present memory."""
    return values.view(np.dtype(values.dtype, metadata={IN_PLACE: True}))


def is_marked_in_place(change: Any) -> bool:
    """Return whether a change in a snapshot is written into a tensor's present memory."""
    return isinstance(change, np.ndarray) and IN_PLACE in (change.dtype.metadata or ())


def _describe_cell(cell: nn.Cell) -> Node:
    namespace = vars(cell)
    internal = list_state_attributes()
    own = attributes(namespace, lambda name: name not in internal and not name.startswith("__"))
    precision = State(attributes(namespace, PRECISION_FLAGS.__contains__).read)  # `to_float` also sets native state

    def read_contents() -> dict[str, Any]:
        return {name: value for part in CONTENTS for name, value in (namespace.get(part) or {}).items()}

    if isinstance(cell, nn.Dropout) and (cell.p == 0 or cell.keep_prob == 1):
        return Node((State(lambda: [cell.p, cell.keep_prob]),))  # its random operator never runs
    links = {"__class__": type(cell)} | {name: namespace.get(name) for name in HOOKS}
    return Node((own, State(read_contents), precision), links)


def reduce(item: Any) -> Any:
    """Pickle new tensors by value, and refuse new objects that have native state."""
    is_uninitialized = isinstance(item, ms.Tensor) and item.init is not None
    if is_uninitialized or isinstance(item, nn.Cell | Model | ds.Dataset):
        raise pickle.PicklingError(type(item).__name__)
    if isinstance(item, ms.Parameter):
        return ms.Parameter, (ms.Tensor(to_array(item), item.dtype), item.name, item.requires_grad)
    if isinstance(item, ms.Tensor):
        return ms.Tensor, (to_array(item), item.dtype)
    return NotImplemented
