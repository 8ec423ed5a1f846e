"""Detection of data whose prompts contain their answers, by a substring test that tolerates labels and quoted spans."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from workers.common.messages.reason import Reason
from workers.text.readers.record import Record
from workers.text.schemas import Message

MIN_ANSWER_BYTES = 40
"""Class labels and the spans of extractive question answering are mostly shorter."""
MIN_PROMPT_FRACTION = 0.25
"""A sentence that is quoted from a document is mostly a smaller part of it."""
COLONS = (":", "\N{FULLWIDTH COLON}")


def contains_answer(prompt: Iterable[Message], answer: str) -> bool:
    """Return whether a system or user message ends with the answer after a colon, or consists largely of it."""
    answer = answer.strip()
    texts = (message["content"] for message in prompt if message["role"] in ("system", "user"))
    return bool(answer) and any(answer in text and _gives_away(text.rstrip(), answer) for text in texts)


def ends_with_copy(messages: Sequence[Message]) -> bool:
    """Return whether a conversation's last answer is in the messages before it."""
    for index in reversed(range(len(messages))):
        if messages[index]["role"] == "assistant":
            return contains_answer(messages[:index], messages[index]["content"])
    return False


def _gives_away(text: str, answer: str) -> bool:
    follows_heading = text.endswith(answer) and text.removesuffix(answer).rstrip().endswith(COLONS)
    is_long = len(answer.encode()) >= MIN_ANSWER_BYTES and len(answer) >= MIN_PROMPT_FRACTION * len(text)
    return follows_heading or is_long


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
