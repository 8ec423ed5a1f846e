"""Detection of prompt columns that repeat the answer, by a majority of a file's first records.

One record cannot decide this: in proofreading data, a sentence without mistakes equals its answer too.
"""

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain, islice

from workers.common.errors import ProgramError
from workers.text import schemas
from workers.text.columns import ColumnMap
from workers.text.copied_answers import is_answered
from workers.text.readers.record import Record, find_field

SAMPLE_RECORDS = 100
PART_FIELDS = (*schemas.QUESTION_FIELDS, "context")
ANSWER_FIELDS = (*schemas.PAIR_FIELDS[0], *schemas.ANSWER_FIELDS, "solution", "ground_truth")
FORMATTING = re.compile(r"```\w*\n|```|\s+")


@dataclass(frozen=True, slots=True)
class _Example:
    """The texts of a record's prompt columns, and its answer."""

    parts: dict[str, str]
    answer: str
    candidates: list[str]
    """The columns that would reach the model, although the user has not selected them."""

    def subtract(self, name: str) -> str:
        """Return the prompt without a column's text and the answer, which other columns may quote."""
        return "\n".join(self.parts.values()).replace(self.parts[name], "").replace(self.answer, "")

    def is_copy(self, name: str) -> bool:
        """Return whether a column is the answer, or a formatted example with another column and the answer."""
        text = self.parts[name]
        quotes_other = any(part in text for other, part in self.parts.items() if other != name)
        is_example = quotes_other and is_answered(text, self.answer)
        return is_example or _normalize(text) == _normalize(self.answer)


def mark_copied_columns(
    records: Iterator[Record], columns: ColumnMap | None = None, *, prefers_prompt: bool = False
) -> Iterator[Record]:
    """Yield a file's records with their `copied` columns. With `prefers_prompt`, that field is read alone."""
    sample = []
    for record in records:
        if _read_example(record, columns, prefers_prompt):
            sample.append(record)
            break
        yield record
    failure = None
    try:
        sample.extend(islice(records, SAMPLE_RECORDS - 1))
    except ProgramError as error:  # errors are reported in file order
        failure = error
    examples = [example for record in sample if (example := _read_example(record, columns, prefers_prompt))]
    copied = [name for name in PART_FIELDS if _repeats_answers(examples, name)]
    for record in chain(sample, records):
        record.copied = copied
        yield record
    if failure:
        raise failure


def drop_copied_columns(record: Record) -> None:
    """Remove the marked columns, unless one is this record's only question. `copied` then lists the removed ones."""
    if not record.copied:
        return
    has_prompt = find_field(record, tuple(name for name in schemas.QUESTION_FIELDS if name not in record.copied))
    filled = schemas.list_filled(record, tuple(record.copied))
    record.copied = [name for name in filled if has_prompt or _equals_answer(record, name)]
    for name in record.copied:
        del record[name]


def _equals_answer(record: Record, name: str) -> bool:
    answers = schemas.list_filled(record, ANSWER_FIELDS)
    return any(_normalize(str(record[name])) == _normalize(str(record[answer])) for answer in answers)


def _repeats_answers(examples: Sequence[_Example], name: str) -> bool:
    """Beside a fixed instruction, such as to restore punctuation, the column is the task and must stay."""
    examples = [example for example in examples if name in example.candidates]
    is_mostly_copied = 2 * sum(example.is_copy(name) for example in examples) > len(examples)
    prompts = {example.subtract(name) for example in examples}
    answers = {example.answer for example in examples}
    return is_mostly_copied and 2 * len(prompts) > len(answers)


def _read_example(original: Record, columns: ColumnMap | None, prefers_prompt: bool) -> _Example | None:
    """Return None unless the record has several prompt columns and an answer."""
    record = Record(original, original.file, original.number)
    with suppress(ProgramError):  # the record's own parser reports it
        if columns:
            columns.apply(record)
        names = schemas.list_filled(record, PART_FIELDS)
        if len(names) < 2 or find_field(record, schemas.CONVERSATION_FIELDS):
            return None
        is_alone = prefers_prompt and "prompt" in names
        read = ["prompt"] if is_alone else [*schemas.select_prompts(record), *schemas.INPUT_FIELDS]
        candidates = [name for name in names if name in read and name not in record.renamed]
        return _Example({name: record.text(name) for name in names}, _read_answer(record), candidates)
    return None


def _read_answer(record: Record) -> str:
    field = schemas.select_field(record, ANSWER_FIELDS, "answer")
    value = record.require(field)
    last = value[-1] if isinstance(value, list) and value else value
    if isinstance(last, dict):
        return str(schemas.parse_message(record, field, last)["content"])
    return record.convert_text(field, last)


def _normalize(text: str) -> str:
    return FORMATTING.sub("", text).rstrip(";.。").casefold()
