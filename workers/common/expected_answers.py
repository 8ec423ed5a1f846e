"""Selection of the column that has a record's expected answer. The light client also uses this module."""

import math
from collections.abc import Collection, Mapping
from typing import Any

ANSWER_COLUMNS = ("ground_truth", "answer", "solution", "reward_model")
"""By priority. Beside `ground_truth`, `answer` may be a model's; beside `answer`, `solution` is a derivation."""


def select_answer_column(columns: Mapping[str, Any], renamed: Collection[str] = ()) -> str | None:
    """Return the column that the user has renamed to one of ANSWER_COLUMNS, or else the first that has an answer.

    If all values have unknown structures, return the first of them, so that messages can name it.
    """
    chosen = [name for name in ANSWER_COLUMNS if name in renamed]
    filled = [name for name in chosen or ANSWER_COLUMNS if not _is_blank(columns.get(name))]
    readable = [name for name in filled if list_answers(columns[name])]
    return next(iter(readable or filled or chosen), None)


def list_answers(value: Any) -> list[str]:
    """Return the alternative answers in a column's value, or none if only a task's own grader can read it."""
    if isinstance(value, Mapping):
        # Search-R1 has only `target`. Countdown's, beside `numbers`, is part of the question.
        keys = {key for key, each in value.items() if each is not None}
        return list_answers(value.get("target" if keys == {"target"} else "ground_truth"))
    if isinstance(value, list):
        is_vector = len(value) > 1 and all(isinstance(each, bool) for each in value)
        return [] if is_vector else [str(each) for each in value if not _is_blank(each)]
    return list_answers([value])


def _is_blank(value: Any) -> bool:
    is_empty_cell = isinstance(value, float) and math.isnan(value)
    return is_empty_cell or value is None or value == [] or (isinstance(value, str) and not value.strip())
