"""Flattening of nested arguments and results (pytrees) into their tensors and a structure."""

import copy
from collections.abc import Iterable
from dataclasses import dataclass, field, is_dataclass
from functools import lru_cache
from typing import Any

import mindspore as ms
from mindspore import Tensor

PLAIN = (type(None), bool, int, float, str, ms.dtype.Type)


@dataclass(frozen=True, slots=True)
class Tree:
    """The structure of a value: a tensor, a container of `children`, or a constant."""

    kind: type
    children: tuple["Tree", ...] | None = None
    keys: tuple[Any, ...] = ()
    """A tensor's position, a dict's keys, a dataclass's attributes, or what identifies a constant."""
    value: Any = field(default=None, compare=False)
    """The constant, or an empty copy of a dict."""

    @property
    def is_plain(self) -> bool:
        """Whether it has only tensors, scalars and built-in containers, which compiled code can take."""
        if self.children is None:
            return self.kind is Tensor or isinstance(self.value, PLAIN)
        return self.kind in (tuple, list, dict) and all(child.is_plain for child in self.children)

    def encode(self) -> bytes:
        """Return the structure and its scalars as text, without the identities of other objects."""
        if self.children is None:
            return repr(self.keys if self.is_plain else self.kind).encode()
        return b"(%b)" % b",".join(child.encode() for child in self.children)

    def omit_numbers(self) -> "Tree":
        """Return the structure without its integers and floats, which often follow the input shape."""
        if self.children is None:
            return Tree(self.kind) if self.kind in (int, float) else self
        children = tuple(child.omit_numbers() for child in self.children)
        is_numeric = self.kind in (tuple, list) and all(child.kind in (int, float) for child in children)
        return Tree(self.kind, () if is_numeric else children, self.keys)

    def list_objects(self) -> list[Any]:
        """Return the constants that may have mutable state."""
        if self.children is None:
            return [] if self.is_plain else [self.value]
        return [item for child in self.children for item in child.list_objects()]


def flatten(value: Any, *, merges: bool = False) -> tuple[list[Tensor], Tree]:
    """Return the tensors within a value, and its structure. With `merges`, a repeated tensor is listed once."""
    tensors: list[Tensor] = []
    return tensors, _describe(value, tensors, merges)


def unflatten(tree: Tree, tensors: Iterable[Tensor]) -> Any:
    """Return a value with this structure and these tensors."""
    return _build(tree, list(tensors))


def _describe(value: Any, tensors: list[Tensor], merges: bool) -> Tree:
    kind = type(value)
    if kind is int:
        return _describe_integer(value)
    if isinstance(value, Tensor):
        if merges:
            for index, item in enumerate(tensors):
                if item is value:
                    return Tree(Tensor, None, (index,))
        tensors.append(value)
        return Tree(Tensor, None, (len(tensors) - 1,))
    if isinstance(value, tuple | list):
        children = tuple(_describe(item, tensors, merges) for item in value)
        return Tree(tuple if kind is ms.ParameterTuple else kind, children)
    if isinstance(value, dict) or (is_dataclass(kind) and hasattr(value, "__dict__")):
        items = value if isinstance(value, dict) else vars(value)
        children = tuple(_describe(item, tensors, merges) for item in items.values())
        if is_dataclass(kind):
            return Tree(kind, children, tuple(items))
        empty = copy.copy(items)
        empty.clear()
        return Tree(kind, children, tuple(items), empty)
    return Tree(kind, None, (repr(value) if isinstance(value, PLAIN) else id(value),), value)


@lru_cache(maxsize=4096)
def _describe_integer(value: int) -> Tree:
    """Every layer may take the same long tuple, such as the ends of a micro-batch's documents."""
    return Tree(int, None, (repr(value),), value)


def _build(tree: Tree, tensors: list[Tensor]) -> Any:
    kind: Any = tree.kind
    if tree.children is None:
        return tensors[tree.keys[0]] if kind is Tensor else tree.value
    items = [_build(child, tensors) for child in tree.children]
    if issubclass(tree.kind, tuple | list):
        return kind(*items) if hasattr(kind, "_fields") else kind(items)
    named = dict(zip(tree.keys, items, strict=True))
    if tree.value is not None:
        made = copy.copy(tree.value)
        made.update(named)
        return made
    if issubclass(tree.kind, dict):  # both a dict and a dataclass, as the outputs of transformers are
        return kind(**named)
    made = object.__new__(kind)
    vars(made).update(named)
    return made
