"""Warnings about surprising training semantics: loss parameters, loss scale, SyncBatchNorm and Python blocks."""

from collections.abc import Iterator, Mapping, Sequence

from mindspore import Parameter, nn

from workers.common.messages.reason import Reason
from workers.program import Program
from workers.weights.pretrained.binding import get_binding


def notes_of(program: Program, parts: Sequence[nn.Cell], weights: Sequence[Parameter], scale: float) -> tuple[str, ...]:
    """Return the warnings for a program. `parts` holds the network, and the loss if it is a cell."""
    found = (*_describe_loss(program, parts, weights), *map(_describe_norms, parts), *_describe_loss_scale(scale))
    return tuple(note for note in found if note)


def describe_fallbacks(reasons: Mapping[str, Reason]) -> list[str]:
    """Return one note for each reason why blocks run as Python. `reasons` is keyed by block."""
    blocks = dict[Reason, list[str]]()
    for path, reason in reasons.items():
        blocks.setdefault(reason, []).append(path)
    return [Reason.of("heard_note_python", blocks=_join(paths), reason=reason) for reason, paths in blocks.items()]


def _join(names: Sequence[str]) -> str:
    text = ", ".join(names[:8])
    return Reason.of("and_more", names=text, count=len(names) - 8) if len(names) > 8 else text


def _describe_loss(program: Program, parts: Sequence[nn.Cell], weights: Sequence[Parameter]) -> Iterator[str]:
    own = {id(item) for item in program.network.get_parameters()}
    # A bound parameter, such as an untied output head, is declared to be part of the model.
    if trained := [item.name for item in weights if id(item) not in own and not get_binding(item)]:
        yield Reason.of("heard_note_loss", names=", ".join(trained[:8]))
    extra = {id(item) for item in program.extra_state} - own
    kept = [item.name for part in parts[1:] for item in part.trainable_params() if id(item) in extra]
    if kept:
        yield (Reason.of("heard_note_kept", names=", ".join(kept[:8])))


def _describe_loss_scale(scale: float) -> Iterator[str]:
    if scale != 1:
        yield (Reason.of("heard_note_scale", scale=f"{scale:g}"))


def _describe_norms(part: nn.Cell) -> str:
    names = [path for path, cell in part.cells_and_names() if isinstance(cell, nn.SyncBatchNorm)]
    return Reason.of("heard_note_norms", cells=", ".join(names[:8])) if names else ""
