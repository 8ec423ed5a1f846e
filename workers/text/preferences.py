"""Normalization of the preference records of common tools and datasets to two conversations with a common prompt."""

import re
from itertools import takewhile
from operator import eq
from os.path import commonprefix

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.text.readers.record import Record, find_field, is_missing
from workers.text.schemas import (
    CALL_ROLES,
    CONVERSATION_FIELDS,
    FIELDS,
    INPUT_FIELDS,
    PROMPT_FIELDS,
    ROLES,
    Conversation,
    Message,
    build_conversation,
    deserialize,
    get_speaker,
    mask_answers,
    parse_history,
    parse_list,
    parse_message,
    parse_messages,
    parse_prompt,
)
from workers.text.schemas import PAIR_FIELDS as PAIR_FIELDS

PREFERENCE_FIELDS = FIELDS.union(*PAIR_FIELDS, ["rejected_response"])
SERIALIZED_MESSAGES = re.compile(
    r"""\s*(\[\s*)?\{(?=.*["'](content|value|text)["']\s*:).*["'](role|from)["']\s*:\s*["']"""
    r"""(?P<role>assistant|gpt|user|human|tool_call|function_call)["']""",
    re.DOTALL,
)
"""Requires a role, because an answer may itself be JSON. Damaged messages match too, and are then reported."""
TRANSCRIPT_TURN = re.compile(r"(?:\A\s*|\n\n)(Human|Assistant):")
"""The start of a turn in the texts of Anthropic's hh-rlhf."""


def parse_preference(record: Record, *, is_plain: bool) -> list[Conversation]:
    """Return the chosen and the rejected conversation. `is_plain` if the template only concatenates the messages."""
    fields = _select_fields(record)
    if fields[0] == "preferred_output":
        request = deserialize(record.get("input"))  # a table stores it as a string
        if isinstance(request, dict):
            record["input"] = request
    has_prompt = find_field(record, CONVERSATION_FIELDS + PROMPT_FIELDS + INPUT_FIELDS)
    answers = [_parse_answer(record, field, may_be_transcript=not (has_prompt or is_plain)) for field in fields]
    if fields[0] in CONVERSATION_FIELDS and answers[1][0]["role"] == "assistant":
        start = _find_answer_start(record, fields[0], answers[0])
        prompt = answers[0][:start]
        answers[0] = answers[0][start:]
    elif any(each[0]["role"] != "assistant" for each in answers):  # whole conversations, which include the prompt
        shared = _count_common(answers[0][:-1], answers[1][:-1])
        prompt = answers[0][:shared]
        answers = [each[shared:] for each in answers]
    elif field := find_field(record, CONVERSATION_FIELDS):
        prompt = parse_messages(record, field)
    elif field := find_field(record, PROMPT_FIELDS + INPUT_FIELDS):
        prompt = parse_history(record) + parse_prompt(record, field)
    elif is_plain and all(isinstance(record[field], str) for field in fields):
        prompt, answers = _split_texts([record[field] for field in fields])
        record.is_formatted = True
    else:
        raise ProgramError(Reason.of("text_pair_no_prompt", where=record.location, found=record.list_fields()))
    are_answers = all(each and each[0]["role"] == "assistant" for each in answers)
    awaits_answer = prompt and prompt[-1]["role"] != "assistant"
    if not awaits_answer or not are_answers:
        raise ProgramError(Reason.of("text_pair_turns", where=record.location))
    return [build_conversation(record, mask_answers(prompt) + each) for each in answers]


def _find_answer_start(record: Record, field: str, messages: list[Message]) -> int:
    """Return the index of the first message that ms-swift replaces with the rejected answer.

    It follows the last user message, or the last tool result if the data spells that role `tool`.
    """
    items = parse_list(record, field, record[field])
    roles = ("user", "tool") if any(get_speaker(item) == "tool" for item in items) else ("user",)
    start = max((index for index, message in enumerate(messages, 1) if message["role"] in roles), default=0)
    if start and messages[start - 1]["role"] == "tool":
        record.warnings.append("text_pair_after_tool")
    record.is_corrected |= start != len(messages) - 1
    return start


def _select_fields(record: Record) -> list[str]:
    """Return the fields of the chosen and the rejected side. ms-swift adds the latter to a supervised record."""
    chosen, rejected = (find_field(record, names) for names in PAIR_FIELDS)
    names = ("rejected_response", "rejected_messages")
    # A null field is selected too, so that the error names it instead of `chosen`.
    null = next((name for name in names if name in record and is_missing(record[name])), None)
    added = None if chosen else find_field(record, names) or null
    if added:
        chosen = find_field(record, ("response", *CONVERSATION_FIELDS))
        rejected = added
    return [chosen or "chosen", rejected or "rejected"]


def _parse_answer(record: Record, field: str, *, may_be_transcript: bool) -> list[Message]:
    """Parse a string, a message or a list of messages. A table stores the last two as strings."""
    value = record.require(field)
    match = SERIALIZED_MESSAGES.match(value) if isinstance(value, str) else None
    if match:
        record.is_corrected |= match["role"] in CALL_ROLES or match[2] == "text"
        return parse_messages(record, field) if match[1] else [parse_message(record, field, deserialize(value))]
    if isinstance(value, dict):
        return [parse_message(record, field, value)]
    if isinstance(value, list) and value:
        return parse_messages(record, field)
    text = record.text(field)
    first_turn = TRANSCRIPT_TURN.match(text) if may_be_transcript else None
    if first_turn and first_turn[1] == "Human":
        _, *pieces = TRANSCRIPT_TURN.split(text)
        turns = zip(pieces[::2], pieces[1::2], strict=True)
        return [{"role": ROLES[speaker.lower()], "content": content.strip()} for speaker, content in turns]
    return [{"role": "assistant", "content": text}]


def _count_common(first: list[Message], second: list[Message]) -> int:
    return sum(takewhile(bool, map(eq, first, second)))


def _split_texts(texts: list[str]) -> tuple[list[Message], list[list[Message]]]:
    """Return the words with which both texts start as the prompt, and the rest of each as its answer."""
    prompt = commonprefix(texts).rpartition(" ")[0]  # noqa: RUF071 - not paths
    answers = [[{"role": "assistant", "content": text.removeprefix(prompt)}] for text in texts]
    return [{"role": "user", "content": prompt}], answers
