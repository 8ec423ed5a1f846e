"""Checks of named columns that are passed by position, as those of pipelines and named tuples are.

Their names do not decide where they go, which is what `Model.train` does. An order that contradicts the names is
refused, and one that may do so gets a note.
"""

from collections.abc import Iterable, Sequence
from functools import lru_cache

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason, abridge
from workers.data.collate import LABEL_NAMES, Signature

Order = tuple[str, ...]
LOSS = "<loss>"
"""The destination of the label."""


@lru_cache
def check_orders(orders: tuple[Order, ...], signature: Signature, *, is_final: bool) -> tuple[Reason, ...]:
    """Return notes about the column orders of a dataset's parts. Raise ProgramError if one is evidently wrong.

    Unless the orders are final, `transform` or `collate` may still correct them.
    """
    notes = [note for order in orders for note in _check_order(order, signature, is_final=is_final)]
    return (*notes, *compare_orders(orders, is_final=is_final))


def compare_orders(orders: Iterable[Order], *, is_final: bool) -> list[Reason]:
    """Return a note if the same columns occur in two orders. Raise ProgramError instead if these are final."""
    first_orders: dict[frozenset[str], Order] = {}
    for order in orders:
        first = first_orders.setdefault(frozenset(order), order)
        if order == first:
            continue
        differing = [(one, other) for one, other in zip(first, order, strict=False) if one != other]
        one, other = (abridge([pair[side] for pair in differing]) for side in (0, 1))
        if is_final:
            raise ProgramError(Reason.of("refused_column_orders", one=one, other=other))
        return [Reason.of("note_column_orders", one=one, other=other)]
    return []


def _check_order(order: Order, signature: Signature, *, is_final: bool) -> list[Reason]:
    given = _list_destinations(len(order), signature)
    meant = [_find_meant(order, place, given, signature) for place in range(len(order))]
    misplaced = [place for place, each in enumerate(meant) if each and each != given[place]]
    if not misplaced:
        return []
    is_permuted = {meant[place] for place in misplaced} == {given[place] for place in misplaced}
    # In an inverse problem, y is the input and x the label.
    may_be_inverse = any(order[place] == "y" and meant[place] == LOSS for place in misplaced)
    is_wrong = (is_permuted or all(meant)) and not may_be_inverse
    arguments = {"column": order[misplaced[0]], "columns": ", ".join(order), "takes": ", ".join(signature.positional)}
    if is_wrong and is_final:
        raise ProgramError(Reason.of("refused_column_order", **arguments))
    return [Reason.of("note_column_order", **arguments)]


def _list_destinations(count: int, signature: Signature) -> list[str]:
    """Return the parameter that each position goes to, or "" if it has no name."""
    inputs = count - 1 if signature.has_label else count
    names = [*signature.positional, *[""] * inputs][:inputs]
    return [*names, LOSS] if signature.has_label else names


def _find_meant(order: Order, place: int, given: Sequence[str], signature: Signature) -> str:
    """Return the destination that a column's name asks for, or "" if it does not say."""
    name = order[place]
    if name == given[place]:
        return name
    # Of two columns that are named like labels, the first is an input, as a decoder's `target` is.
    is_label = name in LABEL_NAMES and (given[place] == LOSS or order[-1] not in LABEL_NAMES)
    if signature.has_label and is_label:
        return LOSS
    is_omitted = given[place] == LOSS and name in signature.optional and name not in given
    return name if name in signature.positional and not is_omitted else ""
