"""Liveness analysis of running Python code: the tensors that it may still read, on any branch."""

import dis
from collections.abc import Iterable, Iterator
from functools import cache
from types import CodeType, FrameType, ModuleType
from typing import Any

from mindspore import Parameter, Tensor, nn

from workers import get_package_name
from workers.program import Context

ENDS = "RETURN_", "RAISE_", "RERAISE", "JUMP_FORWARD", "JUMP_BACKWARD"
"""Prefixes of the instructions after which the next one does not run."""


def list_live_values(frame: FrameType | None, outermost: CodeType) -> Iterator[Any]:
    """Yield the local variables that user code may read after its present call, up to the frame of `outermost`."""
    libraries = f"{get_package_name()}.compute.", "mindspore."
    while frame is not None and frame.f_code is not outermost:
        if not frame.f_globals.get("__name__", "").startswith(libraries):
            code = frame.f_code
            yield from (value for name, value in frame.f_locals.items() if _is_live(code, frame.f_lasti, name))
        frame = frame.f_back


def list_held_tensors(values: Iterable[Any], depth: int = 4) -> Iterator[Tensor]:
    """Yield the tensors in values, their containers and their attributes, without entering parameters or subcells."""
    for value in values:
        if isinstance(value, Tensor):
            if not isinstance(value, Parameter):
                yield value
        elif depth and not isinstance(value, ModuleType | type | Context):
            items = value if isinstance(value, tuple | list | dict) else getattr(value, "__dict__", ())
            children = items.values() if isinstance(items, dict) else items
            yield from list_held_tensors((item for item in children if not isinstance(item, nn.Cell)), depth - 1)


@cache
def _is_live(code: CodeType, offset: int, name: str) -> bool:
    """Return whether a path from the instruction at `offset` reads a variable before it assigns it."""
    if name in code.co_cellvars or name in code.co_freevars:
        return True
    instructions = list(dis.get_instructions(code))
    positions = {item.offset: position for position, item in enumerate(instructions)}
    pending = [max(position for start, position in positions.items() if start <= offset)]
    seen: set[int] = set()
    while pending:
        position = pending.pop()
        if position in seen or position == len(instructions):
            continue
        seen.add(position)
        item = instructions[position]
        if item.opcode in dis.haslocal and item.argval == name:
            if item.opname.startswith("LOAD"):
                return True
            continue
        if item.opcode in dis.hasjrel:
            pending.append(positions[item.argval])
        if not item.opname.startswith(ENDS):
            pending.append(position + 1)
    return False
