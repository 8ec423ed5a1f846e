"""Detection of data whose prompts contain their answers, by a substring test that tolerates labels and quoted spans."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from workers.common.messages.reason import Reason
from workers.text.readers.record import Record

MIN_ANSWER_BYTES = 40
"""Class labels and the spans of extractive question answering are mostly shorter."""
MIN_PROMPT_FRACTION = 0.25
"""A sentence that is quoted from a document is mostly a smaller part of it."""
COLONS = (":", "\N{FULLWIDTH COLON}")


def contains_answer(prompt: Iterable[Mapping[str, Any]], answer: str) -> bool:
    """Return whether a system or user message ends with the answer after a colon, or consists largely of it."""
    answer = answer.strip()
    texts = (message["content"] for message in prompt if message["role"] in ("system", "user"))
    return bool(answer) and any(answer in text and _gives_away(text, answer) for text in texts)


def ends_with_copy(messages: Sequence[Mapping[str, Any]]) -> bool:
    """Return whether a conversation's last answer is in the messages before it."""
    for index in reversed(range(len(messages))):
        if messages[index]["role"] == "assistant":
            return contains_answer(messages[:index], messages[index]["content"])
    return False


def is_answered(text: str, answer: str) -> bool:
    """Return whether a text ends with a colon and the answer, as a formatted example does."""
    before, found, after = text.rpartition(answer.strip()) if answer.strip() else ("", "", "")
    return bool(found) and not after.strip() and before.rstrip().endswith(COLONS)


def _gives_away(text: str, answer: str) -> bool:
    is_long = len(answer.encode()) >= MIN_ANSWER_BYTES and len(answer) >= MIN_PROMPT_FRACTION * len(text)
    return is_long or is_answered(text, answer)


@dataclass(slots=True)
class CopiedAnswers:
    """The records of one file, those whose prompt contains the answer, and the location of the first of these."""

    total: int = 0
    count: int = 0
    first: tuple[str, int, bool] | None = None

    def add(self, record: Record) -> None:
        """Count a record."""
        self.total += 1
        if record.has_copied_answer:
            self.count += 1
            self.first = self.first or (record.file, record.number, record.is_row)


def describe_copies(files: Iterable[CopiedAnswers]) -> list[Reason]:
    """Return one note for the files in which most prompts contain their answers."""
    affected = [file for file in files if 2 * file.count > file.total]
    first = affected[0].first if affected else None
    if not first:
        return []
    count = sum(file.count for file in affected)
    total = sum(file.total for file in affected)
    return [Reason.of("text_answer_in_prompt", count=count, total=total, where=Record({}, *first).location)]
