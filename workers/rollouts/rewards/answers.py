"""The expected answers of the built-in rewards, from a record's columns. The light client also uses this module."""

from collections.abc import Mapping
from typing import Any

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.common.rewards import RewardRequest, RewardSource

ANSWER_COLUMNS = ("answer", "solution", "ground_truth", "reward_model")


def build_built_in_arguments(source: RewardSource, request: RewardRequest) -> dict[str, list[Any]]:
    """Return the further arguments of a built-in reward, with a value for each group. Raises ProgramError."""
    if source.function == "format":
        return {"are_open": [group in request.open_groups for group in range(len(request.prompts))]}
    names = dict.fromkeys(name for each in request.columns for name in each)
    if names.keys().isdisjoint(ANSWER_COLUMNS):
        raise ProgramError(Reason.of("reward_no_answer", name=source.label, columns=f"[{', '.join(names)}]"))
    return {"answers": [*map(find_answer, request.columns)]}


def find_answer(columns: Mapping[str, Any]) -> Any:
    """Return a record's expected answer, from the first of the usual columns that has one, or None."""
    values = (each.get("ground_truth") if isinstance(each, dict) else each for each in map(columns.get, ANSWER_COLUMNS))
    return next((each for each in values if each not in (None, "")), None)
