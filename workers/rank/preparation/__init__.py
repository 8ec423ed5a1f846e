"""Rank startup: builds the user's program, and creates the executor for its execution mode."""

from collections.abc import Callable
from pathlib import Path

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.common.wire.protocol import Work
from workers.numerics.flat_buffer import Floats, aligned_zeros
from workers.rank.preparation.graph import prepare_graph
from workers.rank.preparation.loading import Prepared, explaining_errors

__all__ = ["Prepared", "prepare"]


def prepare(work: Work, zeros: Callable[[int], Floats] = aligned_zeros, *, for_planning: bool = False) -> Prepared:
    """Build the program, allocating gradient buffers with `zeros`. Raise ProgramError if the build fails."""
    partitions_graph = work.execution == "graph" and work.layout.tensor > 1
    if partitions_graph and work.device != "cpu":
        raise ProgramError(Reason.of("device_graph_tensor", kind=work.device.upper()))
    with explaining_errors(Path(work.code)):
        if work.execution == "graph":
            return prepare_graph(work, zeros, for_planning=for_planning)
        from .blocks import prepare_blocks  # older versions of MindSpore cannot import it

        return prepare_blocks(work, zeros)
