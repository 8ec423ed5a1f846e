"""Selection of the column that an evaluation's `metrics` get as labels, by the names of columns and parameters."""

import re
from collections.abc import Sequence

from workers.common.messages.reason import Reason
from workers.data.collate import LABEL_NAMES

LABELS = re.compile(r"(.+_)?labels?(_ids?)?", re.IGNORECASE)
"""Unlike these, `y` may be a coordinate, and `target` the input of a decoder."""
INPUTS = re.compile(r"(.+_)?(mask|weight|length|len|index|feature|input)s?|input_ids", re.IGNORECASE)


def select_labels(count: int, namings: Sequence[Sequence[str]]) -> tuple[int, list[Reason]]:
    """Return the position of the labels among `count` columns, and a note unless they are evidently the last.

    Each of `namings` names the leading columns. The first that identifies the labels decides.
    """
    last = count - 1
    numbers = [f"#{place + 1}" for place in range(count)]
    completed = [[*names[:count], *numbers[len(names) :]] for names in namings if names] or [numbers]
    for names in completed:
        if (place := _identify_labels(names)) is not None:
            return place, [] if place == last else [_describe_choice(names, place)]
    names = completed[0]
    is_input_and_label = count == 2 and not _may_be_labels(names[0]) and not INPUTS.fullmatch(names[1])
    return last, [] if count == 1 or is_input_and_label else [_describe_choice(names, last)]


def _identify_labels(names: Sequence[str]) -> int | None:
    """Return the last column that is no input if it is named like labels, or else the only one with their name."""
    places = [place for place, name in enumerate(names) if not INPUTS.fullmatch(name)]
    if places and _may_be_labels(names[places[-1]]):
        return places[-1]
    named = [place for place in places if LABELS.fullmatch(names[place])]
    # `sums` may take a last column that no parameter names.
    return named[0] if len(named) == 1 and not names[-1].startswith("#") else None


def _may_be_labels(name: str) -> bool:
    return name.lower() in LABEL_NAMES or bool(LABELS.fullmatch(name))


def _describe_choice(names: Sequence[str], place: int) -> Reason:
    return Reason.of("note_metric_labels", column=names[place], columns=", ".join(names))
