"""Prompts as training data, for a job that generates the answers, with the columns that its reward functions read.

A prompt is stored as a pair: its tokens, and JSON text with everything else. Both stay in the memory-mapped cache.
"""

import json
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from workers.common.errors import ProgramError
from workers.common.expected_answers import select_answer_column
from workers.common.messages.reason import Reason
from workers.data.ragged import RaggedArray
from workers.numerics.state import Array
from workers.text import schemas
from workers.text.documents import MAX_TOKEN_CHARACTERS, Document, DocumentEncoder, join_pair, split_pair
from workers.text.prompts import PROMPT_FIELDS, Prompt, parse_prompt
from workers.text.readers.record import Record, find_field
from workers.text.threads import Task
from workers.text.tokenizer import Tokens

SOURCE_FIELDS = frozenset(schemas.CONVERSATION_FIELDS + PROMPT_FIELDS + schemas.INPUT_FIELDS)
"""The fields that a prompt can be made of."""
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
        prompt, columns, *answer_column = json.loads(payload.tobytes())
        return PromptSample(ids.copy(), prompt, dict.fromkeys(self._columns) | columns, *answer_column)


class PromptEncoder(DocumentEncoder):
    """Tokenizes prompts. One that exceeds `length` is dropped, because a truncated prompt is another task."""

    def _prepare_fields(self, record: Record) -> Task[Document]:
        columns = {name: value for name, value in record.items() if name != "prompt"}
        _select_source(record)
        prompt = parse_prompt(record)
        if self._options.strict:
            record.used |= record.keys() - SOURCE_FIELDS
            self._columns.refuse_unread(record)
        self._columns.drop_nested(record)
        answer_column = _add_answers(record, columns, prompt)
        is_plain = self._choose_plain(record, prompt)
        text = prompt.text if is_plain else self._render(record, prompt)
        eos = self.tokenizer.special_tokens.get("eos_token", "")
        if (token := self.tokenizer.find_id(eos)) is not None:
            self.summary.stop_tokens[eos] = token
        self.summary.columns += [name for name in columns if name not in self.summary.columns]
        payload = json.dumps([text if is_plain else prompt.messages, columns, answer_column], default=str).encode()
        return len(text) + len(payload), self._encode(text, payload, is_plain=is_plain)

    def _choose_plain(self, record: Record, prompt: Prompt) -> bool:
        """Return whether a prompt is continued as plain text, and count it if the user may expect otherwise."""
        template = self._options.template
        is_string = prompt.is_string and len(prompt.messages) == 1 and not (prompt.tools or prompt.variables)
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

    def _render(self, record: Record, prompt: Prompt) -> str:
        renderer = self._open_renderer(record, has_tools=bool(prompt.tools))
        try:
            return renderer.render_prompt(prompt)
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
            summary.warn("prompts_dropped_long" if len(ids) else "text_dropped_empty", record)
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
        for name in record.keys() & others:
            del record[name]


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
