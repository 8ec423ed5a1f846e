"""Normalization of TRL, LLaMA-Factory and ms-swift preference records to two conversations with a common prompt."""

import re
from itertools import takewhile
from operator import eq
from os.path import commonprefix

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.text.readers.record import Record, find_field
from workers.text.schemas import (
    CONVERSATION_FIELDS,
    FIELDS,
    INPUT_FIELDS,
    PROMPT_FIELDS,
    Conversation,
    Message,
    build_conversation,
    deserialize,
    mask_answers,
    parse_history,
    parse_message,
    parse_messages,
    parse_prompt,
)

PAIR_FIELDS = ("chosen", "chosen_messages"), ("rejected", "rejected_messages")
PREFERENCE_FIELDS = FIELDS.union(*PAIR_FIELDS, ["rejected_response"])
SERIALIZED_MESSAGES = re.compile(
    r"""\s*(\[\s*)?\{(?=.*["'](content|value)["']\s*:).*["'](role|from)["']\s*:\s*["'](assistant|gpt|user|human)["']""",
    re.DOTALL,
)
"""Requires a role, because an answer may itself be JSON. Damaged messages match too, and are then reported."""


def parse_preference(record: Record, *, is_plain: bool) -> list[Conversation]:
    """Return the chosen and the rejected conversation. `is_plain` if the template only concatenates the messages."""
    fields = _select_fields(record)
    answers = [_parse_answer(record, field) for field in fields]
    if fields[0] == "messages" and answers[1][0]["role"] == "assistant":  # an alternative to the last message
        answers[1] = [dict(message) for message in answers[0][:-1]] + answers[1]
    if any(each[0]["role"] != "assistant" for each in answers):  # whole conversations, which include the prompt
        shared = _count_common(answers[0][:-1], answers[1][:-1])
        prompt, answers = answers[0][:shared], [each[shared:] for each in answers]
    elif field := find_field(record, CONVERSATION_FIELDS):
        prompt = parse_messages(record, field)
    elif field := find_field(record, PROMPT_FIELDS + INPUT_FIELDS):
        prompt = parse_history(record) + parse_prompt(record, field)
    elif is_plain and all(isinstance(record[field], str) for field in fields):
        prompt, answers = _split_texts([record[field] for field in fields])
    else:
        raise ProgramError(Reason.of("text_pair_no_prompt", where=record.location, found=record.list_fields()))
    if not prompt or prompt[-1]["role"] == "assistant" or any(each[0]["role"] != "assistant" for each in answers):
        raise ProgramError(Reason.of("text_pair_turns", where=record.location))
    if answers[0] == answers[1]:
        record.warnings.append("text_pair_equal")
    return [build_conversation(record, mask_answers(prompt) + each) for each in answers]


def _select_fields(record: Record) -> list[str]:
    """Return the fields of the chosen and the rejected side. ms-swift adds the latter to a supervised record."""
    chosen, rejected = (find_field(record, names) for names in PAIR_FIELDS)
    if not chosen and (added := find_field(record, ("rejected_response", "rejected_messages"))):
        chosen, rejected = find_field(record, ("response", "messages")), added
    return [chosen or "chosen", rejected or "rejected"]


def _parse_answer(record: Record, field: str) -> list[Message]:
    """Parse a string, a message or a list of messages. A table stores the last two as strings."""
    value = record.require(field)
    if isinstance(value, str) and (match := SERIALIZED_MESSAGES.match(value)):
        return parse_messages(record, field) if match[1] else [parse_message(record, field, deserialize(value))]
    if isinstance(value, dict):
        return [parse_message(record, field, value)]
    if isinstance(value, list) and value:
        return parse_messages(record, field)
    return [{"role": "assistant", "content": record.text(field)}]


def _count_common(first: list[Message], second: list[Message]) -> int:
    return sum(takewhile(bool, map(eq, first, second)))


def _split_texts(texts: list[str]) -> tuple[list[Message], list[list[Message]]]:
    """Return the words with which both texts start as the prompt, and the rest of each as its answer."""
    prompt = commonprefix(texts).rpartition(" ")[0]  # noqa: RUF071 - not paths
    answers = [[{"role": "assistant", "content": text.removeprefix(prompt)}] for text in texts]
    return [{"role": "user", "content": prompt}], answers
