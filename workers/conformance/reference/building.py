"""The user's program as `build` returns it, on one CPU thread and without partitions."""

import os
from collections.abc import Sequence
from functools import partial
from typing import Any

import mindspore as ms
import mindspore.dataset as ds
from mindspore import nn

from workers.compute.device.cpu import avoid_reference_convolution
from workers.compute.device.runtime import choose_device, reset_modes, set_mode
from workers.compute.internals.thread_pools import run_kernels_inline
from workers.compute.loading.context import call_build
from workers.compute.loading.initialization import build_for_execution
from workers.conformance.recordings import ReferenceRequest
from workers.program import Program
from workers.rank_hooks import RankHooks


class PlainSum(nn.Cell):  # type: ignore[misc]
    """What `ctx.Sum` means, without partitions."""

    def __init__(self, parts: Sequence[nn.Cell]) -> None:
        super().__init__()
        for number, part in enumerate(parts):
            self.insert_child_to_cell(str(number), part)
        self.terms = list(parts)

    @property
    def parts(self) -> dict[int, nn.Cell]:
        """The partitions by index."""
        return dict(enumerate(self.terms))

    def construct(self, *args: Any, **kwargs: Any) -> Any:
        """Return the sum of the cells' outputs."""
        total = self.terms[0](*args, **kwargs)
        for term in self.terms[1:]:
            total = total + term(*args, **kwargs)
        return total


def build_program(request: ReferenceRequest) -> tuple[Program, RankHooks]:
    """Configure MindSpore for the rest of the process, and call `build`."""
    if request.work.convolutions == "optimized":  # the reference has to check that hook, so it cannot share it
        avoid_reference_convolution()
    mode = _configure_mindspore(is_graph=request.method == "graph")
    # The job's own initialization, because `build` may derive constants and samples from the global generators.
    call = partial(call_build, request.work, PlainSum, is_reference=True)
    (program, hooks), _ = build_for_execution(call, request.work.execution)
    reset_modes(mode)
    return program, hooks


def is_pipeline(dataset: Any) -> bool:
    """Return whether a dataset is a `mindspore.dataset` pipeline, as opposed to one with an index."""
    return isinstance(dataset, ds.Dataset)


def _configure_mindspore(*, is_graph: bool) -> Any:
    """Select one CPU thread and the mode, and turn off recomputation, which would draw random numbers twice."""
    choose_device(1)
    nn.Cell.recompute = lambda cell, **options: None
    ms.recompute = lambda block, /, *args, **kwargs: block(*args, **kwargs)
    if not is_graph:
        os.environ["MS_JIT"] = "0"
        run_kernels_inline()
    set_mode(mode := "graph" if is_graph else "eager")
    return mode
