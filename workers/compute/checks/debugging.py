"""A forward pass of a whole network as plain Python, in any execution mode: for pdb, and to see inside a graph."""

import bdb
import pdb
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from types import FrameType
from typing import Any

from mindspore import Tensor, nn

from workers import get_package_name
from workers.compute.cells.graphs import make_loss_function
from workers.compute.device.arrays import make_tensor, read_tensor
from workers.compute.device.runtime import set_graph_mode
from workers.compute.engine.executor import MicroBatch
from workers.compute.engine.observers import is_overflow
from workers.compute.engine.step import Step
from workers.compute.graph.executor import GraphExecutor


def run_as_python(engine: Step, batch: MicroBatch) -> None:
    """Run a forward pass without compiled graphs. Its last bits may differ from those of training."""
    executor: Any = engine.executor
    if isinstance(executor, GraphExecutor):
        _run_uncompiled(engine, batch)
        return
    compiled = executor.blocks
    executor.blocks = replace(executor.blocks, compiles=False)
    try:
        executor.forward(batch, 0, None)
    finally:
        executor.discard()
        executor.blocks = compiled


def _run_uncompiled(engine: Step, batch: MicroBatch) -> None:
    engine.model.reseed(*batch.key)
    set_graph_mode(False)
    try:
        with engine.model.restoring_buffers():
            compute_loss = make_loss_function(engine.model.program, engine.model.network.loss_readers[True])
            read_tensor(compute_loss(*map(make_tensor, batch.arrays))[0])
    finally:
        set_graph_mode(True)


def find_non_finite_cell(engine: Step, batch: MicroBatch) -> str | None:
    """Return the path of the first cell of a graph whose output is not finite."""
    paths = {id(cell): path for root in engine.model.network.roots for path, cell in root.cells_and_names()}
    found: list[str] = []
    call = nn.Cell.__call__

    def watch(cell: nn.Cell, /, *args: Any, **kwargs: Any) -> Any:
        outputs = call(cell, *args, **kwargs)
        items = outputs if isinstance(outputs, tuple | list) else (outputs,)
        if id(cell) in paths and any(is_overflow(read_tensor(item)) for item in items if isinstance(item, Tensor)):
            found.append(paths[id(cell)] or type(cell).__name__)
        return outputs

    nn.Cell.__call__ = watch
    try:
        run_as_python(engine, batch)
    finally:
        nn.Cell.__call__ = call
    return next(iter(found), None)


@contextmanager
def stopping_in(engine: Step, folder: str) -> Iterator[None]:
    """Enter pdb in the first `construct` that a folder defines. Without one, any cell of the program will do."""
    cells = (cell for root in engine.model.network.roots for _, cell in root.cells_and_names())
    methods = {code for cell in cells if (code := getattr(cell.construct, "__code__", None))}
    wanted = {code for code in methods if code.co_filename.startswith(folder)} or methods
    debugger = pdb.Pdb(skip=[f"{get_package_name()}.*"])

    def wait(frame: FrameType, event: str, argument: object) -> Any:
        if frame.f_code not in wanted:
            return None
        debugger.set_trace(frame)
        return debugger.trace_dispatch

    sys.settrace(wait)
    try:
        with suppress(bdb.BdbQuit):  # the user's `quit`
            yield
    finally:
        sys.settrace(None)
