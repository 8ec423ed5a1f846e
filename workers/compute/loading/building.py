"""Program loading: calls `build`, validates the result, and adapts its datasets."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.common.wire.protocol import Layout, Work
from workers.compute.internals.graph_cache import discard_jit_graphs
from workers.compute.internals.transforms import ChainExecutor
from workers.compute.loading.context import call_build
from workers.compute.loading.pretrained import list_parameters
from workers.data.chains import Chain
from workers.data.dataset import as_indexable
from workers.program import Program
from workers.rank_hooks import RankHooks


def build(work: Work, make_sum: Callable[[Sequence[Any]], Any]) -> tuple[Program, RankHooks]:
    """Return the user's program, ready for training. Raise ProgramError from any exception that `build` raises."""
    Chain.create_executor = ChainExecutor
    program, hooks = call_build(work, make_sum)
    refuse_lambdas(program)
    discard_jit_graphs(list_parameters(program))  # the rank moves them, and a graph keeps its first memory
    return with_samples(program), hooks


def with_samples(program: Program) -> Program:
    """Return the program with its datasets wrapped for indexed access."""
    dataset = as_indexable(program.dataset)
    evaluate = program.evaluate
    if evaluate is not None:
        evaluate = replace(evaluate, dataset=as_indexable(evaluate.dataset))
    drops_remainder = program.drop_remainder or getattr(dataset, "drops_remainder", False) is True
    return replace(program, dataset=dataset, evaluate=evaluate, drop_remainder=drops_remainder)


def refuse_free_gradients(program: Program, layout: Layout) -> None:
    """Raise ProgramError if `on_gradients` is used in a layout where no rank has all gradients."""
    if program.on_gradients is not None and layout.ranks > 1:
        raise ProgramError(Reason.of("refused_free_gradients", ranks=layout.ranks))


def refuse_lambdas(program: Program) -> None:
    """Raise ProgramError for a lambda that would be compiled. MindSpore would also parse the code around it."""
    sums = program.evaluate.sums if program.evaluate is not None else None
    for name, function in (("loss", program.loss), ("on_gradients", program.on_gradients), ("evaluate's sums", sums)):
        if getattr(function, "__name__", "") == "<lambda>":
            raise ProgramError(Reason.of("refused_lambda", name=name))
