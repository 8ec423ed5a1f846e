"""The expected answers of the built-in rewards, from a record's columns. The light client also uses this module."""

import json
import re
from contextlib import suppress
from decimal import Decimal
from typing import Any

from workers.common.errors import ProgramError
from workers.common.expected_answers import ANSWER_COLUMNS, list_answers, select_answer_column
from workers.common.messages.reason import Reason
from workers.common.rewards import RewardRequest, RewardSource

GRADERS = ("exact", "math")
"""The built-in rewards that need an expected answer."""
STORED_FLOAT = re.compile(r"-?(?:(?:0|[1-9][0-9]*)\.0|[1-9](?:\.[0-9]+)?e[-+][0-9]{2,3})")
"""How Python and pandas write 27 and 0.00001 in a column of floats."""
PADDED_INTEGER = re.compile(r"0[0-9]{2}")
"""AIME writes its answers with three digits."""
INLINE_LATEX = re.compile(r"\$[^\s$](?:[^$]{0,200}[^\s$])?\$|\\[(\[]")


def build_built_in_arguments(source: RewardSource, request: RewardRequest) -> dict[str, list[Any]]:
    """Return the further arguments of a built-in reward, with a value for each group. Raises ProgramError."""
    are_open = [group in request.open_groups for group in range(len(request.prompts))]
    if source.function not in GRADERS:
        return {"are_open": are_open}
    names = dict.fromkeys(name for each in request.columns for name in each)  # a dataset gives all records the same
    if names.keys().isdisjoint(ANSWER_COLUMNS):
        raise ProgramError(Reason.of("reward_no_answer", name=source.label, columns=f"[{', '.join(names)}]"))
    chosen = request.answer_columns or [*map(select_answer_column, request.columns)]
    answers = [
        expand_answers(columns[name], prompt, is_math=source.function == "math") if name else []
        for prompt, columns, name in zip(request.prompts, request.columns, chosen, strict=True)
    ]
    return {"are_open": are_open, "answers": answers}


def expand_answers(value: Any, prompt: Any, *, is_math: bool) -> list[str]:
    """Return the answers that a column's value stands for: first without the artifacts of storage, then as stored."""
    stored = list_answers(value)
    items = parse_string_list(value)
    # For `exact`, a longer list may be the output that the task asks for, of which one item must earn nothing.
    answers = items if items and (is_math or len(items) == 1) else stored
    return [*dict.fromkeys([*(_restore_number(each, prompt) for each in answers), *answers, *stored])]


def parse_string_list(value: Any) -> list[str]:
    """Return the strings of a list in JSON text, as in Skywork-OR1, or none. A list of numbers may be an interval."""
    with suppress(ValueError, RecursionError):
        items = json.loads(value) if isinstance(value, str) else None
        if isinstance(items, list) and all(isinstance(each, str) for each in items):
            return items
    return []


def _restore_number(answer: str, prompt: Any) -> str:
    if STORED_FLOAT.fullmatch(answer):
        return f"{Decimal(answer):f}".removesuffix(".0")
    is_padded = PADDED_INTEGER.fullmatch(answer) and INLINE_LATEX.search(join_messages(prompt))
    return str(int(answer)) if is_padded else answer  # outside of math problems, the zeros may matter


def join_messages(prompt: Any) -> str:
    """Return the text of a plain prompt, or of all its messages."""
    return prompt if isinstance(prompt, str) else "\n".join(str(each.get("content") or "") for each in prompt)
