"""Prompts as training data, for a job that generates the answers, with the columns that its reward functions read.

A prompt is stored as a pair: its tokens, and JSON text with everything else. Both stay in the memory-mapped cache.
"""

import json
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

import numpy as np

from workers.common.errors import ProgramError
from workers.common.expected_answers import ANSWER_COLUMNS, select_answer_column
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason
from workers.data.ragged import RaggedArray
from workers.numerics.state import Array
from workers.text import schemas
from workers.text.chat_settings import VARIABLES_FIELD
from workers.text.copied_columns import drop_copied_columns
from workers.text.documents import MAX_TOKEN_CHARACTERS, Document, DocumentEncoder, add_names, join_pair, split_pair
from workers.text.nulls import note_removed_nulls
from workers.text.prompts import ANSWER_FIELDS, Prompt, parse_prompt
from workers.text.readers.record import Record, find_field
from workers.text.threads import Task
from workers.text.tokenizer import Tokens

SOURCE_FIELDS = frozenset(schemas.CONVERSATION_FIELDS + schemas.QUESTION_FIELDS + schemas.INPUT_FIELDS)
"""The fields that a prompt can be made of."""
GRADING_FIELDS = frozenset({*ANSWER_FIELDS, *ANSWER_COLUMNS, "ability", "extra_info"})
"""The fields that are never meant for the prompt. The last two are verl's."""
PLAIN = "plain"


@dataclass(frozen=True, slots=True)
class PromptSample:
    """A prompt's tokens, and what reward functions get: its messages or its plain text, and the record's fields."""

    ids: Tokens
    prompt: list[schemas.Message] | str
    columns: dict[str, Any]
    answer_column: str | None = None
    """The column against which the built-in rewards grade."""

    @property
    def text(self) -> str:
        """The last message."""
        return self.prompt if isinstance(self.prompt, str) else str(self.prompt[-1]["content"])


class PromptSamples:
    """A map-style dataset of prompts, which all have the same columns."""

    def __init__(self, documents: RaggedArray, index: Array, columns: Sequence[str]) -> None:
        self._documents = documents
        self._index = index
        self._columns = columns

    def __len__(self) -> int:
        return len(self._index)

    def __getitem__(self, sample: int) -> PromptSample:
        ids, payload = split_pair(self._documents[self._index[sample]])
        prompt, columns, answer_column = json.loads(payload.tobytes())
        return PromptSample(ids.copy(), prompt, dict.fromkeys(self._columns) | columns, answer_column)


class PromptEncoder(DocumentEncoder):
    """Tokenizes prompts. One that exceeds `length` is dropped, because a truncated prompt is another task."""

    def _prepare_fields(self, record: Record) -> Task[Document]:
        columns = {name: value for name, value in record.items() if name != "prompt"}
        drop_copied_columns(record)
        _select_source(record)
        prompt = parse_prompt(record)
        if self._options.strict:
            record.used |= record.keys() - SOURCE_FIELDS
            self._columns.refuse_unread(record)
        self._columns.drop_nested(record)
        for name in sorted(columns.keys() - SOURCE_FIELDS - {"tools", VARIABLES_FIELD}):
            note_removed_nulls(record, name, columns[name])
        answer_column = _add_answers(record, columns, prompt)
        is_plain = self._choose_plain(record, prompt)
        prompt, text = (prompt, prompt.text) if is_plain else self._render(record, prompt)
        if prompt.text.rstrip().endswith(self._stop_texts):
            record.warnings.append("prompts_finished")
        eos = self.tokenizer.special_tokens.get("eos_token", "")
        if (token := self.tokenizer.find_id(eos)) is not None:
            self.summary.stop_tokens[eos] = token
        self._count_columns(columns, answer_column, _list_unread(record, prompt))
        payload = json.dumps([text if is_plain else prompt.messages, columns, answer_column], default=str).encode()
        return len(text) + len(payload), self._encode(text, payload, is_plain=is_plain)

    @cached_property
    def _stop_texts(self) -> tuple[str, ...]:
        ids = self.tokenizer.list_eos_ids()
        return tuple(token for token, index in self.tokenizer.added_tokens.items() if index in ids)

    def _count_columns(self, columns: dict[str, Any], answer_column: str | None, unread: list[str]) -> None:
        summary = self.summary
        summary.columns += [name for name in columns if name not in summary.columns]
        add_names(summary.unread_columns, unread)
        if answer_column:
            summary.answer_columns[answer_column] = summary.answer_columns.get(answer_column, 0) + 1

    def _choose_plain(self, record: Record, prompt: Prompt) -> bool:
        """Return whether a prompt is continued as plain text, and count it if the user may expect otherwise."""
        template = self._options.template
        is_string = prompt.is_string and len(prompt.messages) == 1 and not (prompt.tools or prompt.variables)
        if is_string and self._settings:
            record.warnings.append("prompts_with_settings")
            return False
        if not is_string or template:
            return is_string and template == PLAIN
        if not self.tokenizer.templates:
            return True
        if "prompt" not in record.used:
            record.warnings.append("prompts_as_chat")
            return False
        is_formatted = any(token.strip() and token in prompt.text for token in self.tokenizer.added_tokens)
        if not is_formatted:
            record.warnings.append("prompts_as_text")
        return True

    def _render(self, record: Record, prompt: Prompt) -> tuple[Prompt, str]:
        """Return the prompt with the job's system message, and its text."""
        record.is_conversation = True
        renderer = self._open_renderer(record, has_tools=bool(prompt.tools))
        messages, variables = self._apply_settings(record, renderer, prompt.messages, prompt.variables)
        prompt = replace(prompt, messages=messages, variables=variables)
        self._check_messages(record, messages, renderer.stop_text)
        try:
            return prompt, renderer.render_prompt(prompt)
        except ProgramError as error:
            raise ProgramError(Reason.of("text_in_record", where=record.location, why=error)) from error

    def _encode(self, text: str, payload: bytes, *, is_plain: bool) -> Iterator[Document]:
        [ids] = self.tokenizer.encode_batch([text[: MAX_TOKEN_CHARACTERS * (self._options.length + 2)]])
        padded = payload + b" " * (-len(payload) % 4)
        yield np.array(self.tokenizer.add_prefix(ids) if is_plain else ids, np.int32), np.frombuffer(padded, np.int32)

    def _keep_document(self, record: Record, sequences: Sequence[Tokens]) -> Tokens | None:
        ids, payload = sequences
        summary = self.summary
        if not 0 < len(ids) <= self._options.length:
            summary.warn(Code.PROMPTS_DROPPED_LONG if len(ids) else Code.TEXT_DROPPED_EMPTY, record)
            return None
        summary.documents += 1
        summary.tokens += len(ids)
        summary.longest = max(summary.longest, len(ids))
        return join_pair(self._check_ids(record, ids), payload)


def _select_source(record: Record) -> None:
    """Let `prompt` alone make the prompt, as in TRL. Fields such as `input` are then only for the reward functions."""
    others = SOURCE_FIELDS - {"prompt"}
    is_renamed = record.renamed.keys() & others
    if find_field(record, ("prompt",)) and not is_renamed:
        for name in sorted(record.keys() & others):
            record.ignored[name] = record.pop(name)


def _list_unread(record: Record, prompt: Prompt) -> list[str]:
    """Return the unused fields, except answers and texts that the prompt has anyway."""
    unused = record.ignored | record.flags
    names = schemas.list_filled(unused, tuple(name for name in unused if name not in GRADING_FIELDS))
    return [name for name in names if not (isinstance(unused[name], str) and unused[name] in prompt.text)]


def _add_answers(record: Record, columns: dict[str, Any], prompt: Prompt) -> str | None:
    """Add the columns `ground_truth`, which verl nests in `reward_model`, and `answer`, which ended a conversation.

    Return the column of the expected answer. A final message comes last, since it may be a prefill or a mistake.
    """
    nested = schemas.deserialize(columns.get("reward_model"))
    if isinstance(nested, dict) and "ground_truth" in nested and not find_field(columns, ("ground_truth",)):
        columns["ground_truth"] = nested["ground_truth"]
    own_column = select_answer_column(columns, record.renamed)
    if prompt.answer is not None:
        record.warnings.append("prompts_answer_removed")
        if not find_field(columns, ("answer",)):
            columns["answer"] = prompt.answer
    return own_column or select_answer_column(columns)
