"""Reading and rendering of prompts, in the formats and schemas of the training data."""

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import islice
from operator import attrgetter
from pathlib import Path
from typing import Any

from workers.common.errors import ProgramError
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason
from workers.text import schemas
from workers.text.chat_settings import parse_variables
from workers.text.columns import INDEX
from workers.text.copied_answers import CopiedAnswers, contains_answer, describe_copies, ends_with_copy
from workers.text.copied_columns import drop_copied_columns, mark_copied_columns
from workers.text.loss_flags import collect_unused_fields
from workers.text.preferences import PAIR_FIELDS, PREFERENCE_FIELDS, parse_preference
from workers.text.readers.files import read_file
from workers.text.readers.record import Record, find_field
from workers.text.sandbox import GENERATION_END, GENERATION_START, TemplateSandbox
from workers.text.schemas import Message

ANSWER_FIELDS = {"solution", "rejected_response", *schemas.ANSWER_FIELDS, *schemas.TARGET_FIELDS}.union(*PAIR_FIELDS)
MAX_EVALUATION_PROMPTS = 16
FIELD_NOTES = {
    Code.TEXT_COLUMNS_COPIED: attrgetter("copied"),
    "text_fields_joined": attrgetter("joined"),
    "text_nulls_kept": attrgetter("kept_nulls"),
    "text_nulls_removed": attrgetter("removed_nulls"),
    "text_whole_floats": attrgetter("whole_floats"),
    "text_converted_dates": attrgetter("converted_dates"),
}
"""The notes that count records and name their fields, with the function that lists a record's."""


@dataclass(frozen=True, slots=True)
class Prompt:
    """A conversation that awaits an answer."""

    messages: list[Message]
    tools: list[Any] | None = None
    variables: dict[str, Any] = field(default_factory=dict)
    """Further variables of the chat template, such as enable_thinking."""
    ignored: tuple[str, ...] = ()
    """The record's fields that are neither in the prompt nor an answer."""
    record: Record | None = field(default=None, compare=False, repr=False)
    """The record that it was read from."""
    answer: str | None = field(default=None, compare=False)
    """The answer with which the record's conversation ended."""
    is_string: bool = field(default=False, compare=False)
    """Whether the record gave the last message as a string, instead of a list of messages."""

    @property
    def text(self) -> str:
        """The last message."""
        return str(self.messages[-1]["content"])

    def render(self, sandbox: TemplateSandbox, options: Mapping[str, Any] | None = None) -> str:
        """Return the text that precedes the answer. `options` override the prompt's template variables."""
        conversation = {"messages": self.messages, "tools": self.tools, "add_generation_prompt": True}
        [text] = sandbox.render({**self.variables, **(options or {}), **conversation})
        return text.replace(GENERATION_START, "").replace(GENERATION_END, "")

    def with_system(self, text: str | None) -> "Prompt":
        """Return the prompt with another system message, unless `text` is None."""
        others = [message for message in self.messages if message["role"] != "system"]
        return self if text is None else replace(self, messages=[{"role": "system", "content": text}, *others])


def read_prompts(path: Path, limit: int | None = None) -> list[Prompt]:
    """Return the first prompts of a file. A text file has one per line. Raises ProgramError."""
    prompts = []
    for record in islice(mark_copied_columns(read_file(path, PREFERENCE_FIELDS)), limit):
        drop_copied_columns(record)
        prompts.append(parse_prompt(record))
    return prompts


def read_evaluation_prompts(path: Path) -> list[Prompt]:
    """Return the prompts that a job completes at each evaluation, while training waits."""
    prompts = read_prompts(path, MAX_EVALUATION_PROMPTS + 1)
    if len(prompts) > MAX_EVALUATION_PROMPTS:
        raise ProgramError(Reason.of("answers_too_many", file=path.name, most=MAX_EVALUATION_PROMPTS))
    return prompts


def describe_prompts(prompts: Sequence[Prompt], unused: Iterable[str] = ()) -> list[Reason]:
    """Return notes on answers in the prompts of a file, and on joined and ignored fields, which include `unused`."""
    records = [prompt.record for prompt in prompts if prompt.record]
    copies = CopiedAnswers()
    for record in records:
        copies.add(record)
    notes = describe_copies([copies])
    for code, list_fields in FIELD_NOTES.items():
        if found := list(filter(list_fields, records)):
            fields = _list_names(INDEX.sub("", name) for record in found for name in list_fields(record))
            notes.append(Reason.of(code, count=len(found), total=len(records), fields=fields, where=found[0].location))
    if ignored := [*(name for prompt in prompts for name in prompt.ignored), *unused]:
        notes.append(Reason.of("generate_fields_ignored", fields=_list_names(ignored)))
    return notes


def _list_names(names: Iterable[object]) -> str:
    return ", ".join(map(str, dict.fromkeys(names)))


def parse_prompt(record: Record) -> Prompt:
    """Return a record's conversation without its final answer."""
    messages: list[Message] = []
    is_string = False
    if name := find_field(record, schemas.CONVERSATION_FIELDS):
        messages = schemas.parse_messages(record, name)
    elif name := find_field(record, schemas.QUESTION_FIELDS):
        messages = schemas.parse_history(record) + schemas.parse_prompt(record, name)
        is_string = not schemas.holds_messages(record[name], may_be_serialized=True)
    elif find_field(record, ("text",)):
        messages = [{"role": "user", "content": record.text("text")}]
        is_string = True
    elif all(find_field(record, names) for names in PAIR_FIELDS):
        with suppress(ProgramError):  # its advice is about training
            messages = parse_preference(record, is_plain=False)[0].messages
    answers = [record[name] for name in ANSWER_FIELDS if isinstance(record.get(name), str)]
    has_answer = bool(messages) and messages[-1]["role"] == "assistant"
    is_copied = has_answer and ends_with_copy(messages)
    record.has_copied_answer = is_copied or any(contains_answer(messages, answer) for answer in answers)
    answer = messages[-1]["content"] if has_answer else None
    while messages and messages[-1]["role"] == "assistant":
        messages.pop()
    if not any(message["role"] == "user" for message in messages):
        raise ProgramError(Reason.of("generate_no_prompt", where=record.location, found=record.list_fields()))
    conversation = schemas.build_conversation(record, messages)
    variables = parse_variables(record)
    collect_unused_fields(record)
    ignored = tuple(name for name in record.ignored if name in record and name not in ANSWER_FIELDS)
    return Prompt(conversation.messages, conversation.tools, variables, ignored, record, answer, is_string)
