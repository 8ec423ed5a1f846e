"""Warnings about surprising training semantics: loss parameters, optimizer loss scale and SyncBatchNorm."""

from collections.abc import Iterator, Sequence

from mindspore import Parameter, nn

from workers.program import Program


def notes_of(program: Program, parts: Sequence[nn.Cell], weights: Sequence[Parameter], scale: float) -> tuple[str, ...]:
    """Return the warnings for a program. `parts` holds the network, and the loss if it is a cell."""
    found = (*_notes_of_loss(program, parts, weights), *map(_note_of_norms, parts), *_notes_of_scale(scale))
    return tuple(note for note in found if note)


def _notes_of_loss(program: Program, parts: Sequence[nn.Cell], weights: Sequence[Parameter]) -> Iterator[str]:
    own = {id(item) for item in program.network.get_parameters()}
    if trained := [item.name for item in weights if id(item) not in own]:
        yield f"the loss's own weights are trained with the network's: {', '.join(trained[:8])}"
    extra = {id(item) for item in program.extra_state} - own
    kept = [item.name for part in parts[1:] for item in part.trainable_params() if id(item) in extra]
    if kept:
        yield (f"the loss's own weights stay as they are, since extra_state names them; left out there, they are "
               f"trained: {', '.join(kept[:8])}")  # fmt: skip


def _notes_of_scale(scale: float) -> Iterator[str]:
    if scale != 1:
        yield (f"the loss is multiplied by the optimizer's loss_scale, {scale:g}, by which that divides the gradients; "
               "leave it out of the loss")  # fmt: skip


def _note_of_norms(part: nn.Cell) -> str:
    names = [path for path, cell in part.cells_and_names() if isinstance(cell, nn.SyncBatchNorm)]
    return (f"{', '.join(names[:8])}: an nn.SyncBatchNorm has the statistics of its shard's samples here, not of all "
            "shards', as an nn.BatchNorm2d has" if names else "")  # fmt: skip
