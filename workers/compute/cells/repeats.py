"""Identification of the programs that Muster 0.2.0 altered because they use one cell twice in a container.

MindSpore's `name_cells` omits repetitions, and that release replaced or dropped layers by their position in it.
"""

from collections.abc import Sequence

from mindspore import nn

from workers.compute.internals.cells import get_children

MARK = "__muster_repeated"


def note_repeats(container: nn.Cell, before: str | None = None) -> None:
    """Record that Muster relies on the positions of a container's cells, or of those `before` the named one."""
    names, distinct = list(get_children(container)), container.name_cells()
    if repeated := [name for name in names[: None if before is None else names.index(before)] if name not in distinct]:
        vars(container)[MARK] = repeated[0]


def find_noted_repeat(roots: Sequence[nn.Cell]) -> str:
    """Return the path of a repetition that `note_repeats` has found, or ""."""
    cells = (pair for root in roots for pair in root.cells_and_names())
    return next((f"{path}.{vars(cell)[MARK]}".lstrip(".") for path, cell in cells if MARK in vars(cell)), "")
