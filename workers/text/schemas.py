"""Normalization of `messages`, ShareGPT, Alpaca and prompt/completion records to conversations."""

import json
import re
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from workers.errors import ProgramError
from workers.jobfolder.python_syntax import parse_literal
from workers.messages.reason import Reason
from workers.text.readers.record import Record, is_missing

Message = dict[str, Any]
CONVERSATION_FIELDS = ("messages", "conversations", "conversation")
PROMPT_FIELDS = ("instruction", "prompt", "question", "query")
INPUT_FIELDS = ("input", "context")
ANSWER_FIELDS = ("output", "completion", "response", "answer")
SYSTEM_FIELDS = ("system", "system_prompt")
TARGET_FIELDS = ("label", "labels", "target", "summary")
"""Fields that suggest a supervised task when they occur beside `text`."""
MEDIA_FIELDS = ("image", "images", "video", "videos", "audio", "audios")
FIELDS = frozenset(CONVERSATION_FIELDS + PROMPT_FIELDS + INPUT_FIELDS + ANSWER_FIELDS + SYSTEM_FIELDS) | {
    "history",
    "tools",
    "text",
    "input_ids",
    "labels",
}
REASONING_KEYS, WEIGHT_KEYS = ("reasoning_content", "thinking", "reasoning"), ("weight", "train", "loss")
ANSWER_KEYS = ("role", "from", "content", "value", "name", "tool_calls", "function_call", *REASONING_KEYS, *WEIGHT_KEYS)
METADATA = re.compile(r"(.*_)?(id|idx|index|uuid|source|url)|unnamed: \d+", re.IGNORECASE)
"""Fields that are never meant for the model."""
ARRAY_WITHOUT_COMMAS = re.compile(r"\[(\s*-?\d+\s+-?\d|.*?(\}\s+\{'|\]\s+\['))", re.DOTALL)
SERIALIZED_OBJECTS = re.compile(r"\s*\[\s*\{")
PRINTED_MESSAGES = re.compile(r"\[\{'(role|content)': .*\}\]", re.DOTALL)
ROLES = {
    **dict.fromkeys(("system", "developer"), "system"),
    **dict.fromkeys(("user", "human"), "user"),
    **dict.fromkeys(("assistant", "gpt", "chatgpt", "bing", "bard", "model", "bot", "function_call"), "assistant"),
    **dict.fromkeys(("tool", "observation", "function", "ipython"), "tool"),
}


@dataclass(frozen=True, slots=True)
class Conversation:
    """Messages and tools as chat templates expect them. `trained` has one flag per assistant message."""

    messages: list[Message]
    trained: list[bool]
    tools: list[Any] | None = None


def parse_record(record: Record) -> Conversation | str:
    """Return a record's conversation, or its plain text. Raise ProgramError if it matches no schema."""
    if field := find_field(record, CONVERSATION_FIELDS):
        messages = _parse_messages(record, field)
    elif _is_pair(record):
        messages = _parse_history(record) + _parse_pair(record)
    elif "text" in record:
        return record.text("text")
    elif field := next((name for name in CONVERSATION_FIELDS if name in record), None):
        messages = _parse_messages(record, field)
    else:
        raise ProgramError(Reason.of("text_schema", where=record.location, found=record.list_fields()))
    if field := find_field(record, MEDIA_FIELDS):
        raise record.reject(field, record[field], Reason.of("text_expects_no_media"))
    _refuse_negative_example(record)
    if (field := find_field(record, SYSTEM_FIELDS)) and messages and messages[0]["role"] != "system":
        messages.insert(0, {"role": "system", "content": record.text(field)})
    answers = [message for message in messages if message["role"] == "assistant"]
    trained = [bool(answer.pop("weight", 1) and find_field(answer, ("content", "tool_calls"))) for answer in answers]
    return Conversation(messages, trained, _parse_tools(record))


def list_ignored_fields(record: Record) -> list[str]:
    """Return the fields of a parsed record that have a value but did not reach the conversation or text."""
    unused = [name for name in record if name not in record.used and not METADATA.fullmatch(name)]
    return [name for name in unused if find_field(record, (name,))] + record.ignored


def find_field(fields: dict[str, Any], names: tuple[str, ...]) -> str | None:
    """Return the first of `names` whose value is not absent, null, blank or an empty list."""
    for name in names:
        value = fields.get(name)
        if not (is_missing(value) or value == [] or (isinstance(value, str) and not value.strip())):
            return name
    return None


def parse_list(record: Record, field: str, value: Any) -> list[Any]:
    """Return a field's value as a list, which may be serialized in a string."""
    if not isinstance(items := _deserialize(value), list):
        if isinstance(value, str) and ARRAY_WITHOUT_COMMAS.match(value):
            raise ProgramError(Reason.of("text_list_commas", where=record.location, field=field))
        raise record.reject(field, value, Reason.of("text_expects_list"))
    return items


def _deserialize(value: Any) -> Any:
    """Parse a string as JSON, or as the Python literal that pandas writes to CSV. Return other values unchanged."""
    for parse in (json.loads, parse_literal) if isinstance(value, str) else ():
        with suppress(ValueError, SyntaxError, TypeError, RecursionError, MemoryError):
            return parse(value)
    return value


def _refuse_negative_example(record: Record) -> None:
    """Refuse an answer that unpaired preference (KTO) data marks as undesirable."""
    # In other schemas, a Boolean `label` is usually the answer to a yes/no question.
    names = ("kto_tag", "label") if find_field(record, ("completion", *CONVERSATION_FIELDS)) else ("kto_tag",)
    for name, value in record.items():
        if name.strip().lower() in names and str(value).strip().lower() == "false":
            raise ProgramError(Reason.of("text_negative_example", where=record.location, field=name))


def _is_pair(record: Record) -> bool:
    has_prompt, has_answer = record.keys() & (PROMPT_FIELDS + INPUT_FIELDS), record.keys() & ANSWER_FIELDS
    if find_field(record, ("text",)):  # Alpaca also has the formatted text, and corpora may have a prompt as metadata
        return bool(has_answer and find_field(record, PROMPT_FIELDS + INPUT_FIELDS + ANSWER_FIELDS))
    return bool(has_prompt or has_answer)


def _parse_pair(record: Record) -> list[Message]:
    default = find_field(record, ("input",)) or ("instruction" if "output" in record else "prompt")
    prompt = _select_field(record, PROMPT_FIELDS, default)
    answer = _select_field(record, ANSWER_FIELDS, "completion" if prompt == "prompt" else "output")
    if is_chat := _holds_messages(record.require(prompt), may_be_serialized=True):
        messages = _parse_messages(record, prompt)
        messages = [item | {"weight": 0} if item["role"] == "assistant" else item for item in messages]
    else:
        texts = [record.text(name) for name in PROMPT_FIELDS + INPUT_FIELDS if find_field(record, (name,))]
        messages = [{"role": "user", "content": "\n".join(dict.fromkeys(texts))}]
    if _holds_messages(record.require(answer), may_be_serialized=is_chat):
        return messages + _parse_messages(record, answer)
    return [*messages, {"role": "assistant", "content": record.text(answer)}]


def _holds_messages(value: Any, may_be_serialized: bool) -> bool:
    """Return whether a value is a list of messages. A table stores such a list as a string."""
    if may_be_serialized and isinstance(value, str) and SERIALIZED_OBJECTS.match(value):
        if (items := _deserialize(value)) is value:  # a damaged list is reported, not trained on as text
            return bool(PRINTED_MESSAGES.fullmatch(value))
        return _holds_messages(items, False) and all(item.keys() >= {"role", "content"} for item in items)
    return isinstance(value, list) and all(isinstance(item, dict) for item in value)


def _select_field(record: Record, names: tuple[str, ...], default: str) -> str:
    """Return the field to read: a filled one, else an empty one, else the one to report as missing."""
    return find_field(record, names) or next((name for name in names if name in record), default)


def _parse_history(record: Record) -> list[Message]:
    history = parse_list(record, "history", record.require("history")) if find_field(record, ("history",)) else []
    messages = []
    for index, turn in enumerate(history):
        field = f"history[{index}]"
        if isinstance(turn, dict):
            messages.append(_parse_message(record, field, turn))
        elif isinstance(turn, list | tuple) and len(turn) == 2:
            for role, text in zip(("user", "assistant"), turn, strict=True):
                messages.append({"role": role, "content": record.convert_text(field, text)})
        else:
            raise record.reject(field, turn, '["prompt", "answer"]')
    return messages


def _parse_messages(record: Record, field: str) -> list[Message]:
    items = parse_list(record, field, record.require(field))
    return [_parse_message(record, f"{field}[{index}]", item) for index, item in enumerate(items)]


def _parse_message(record: Record, field: str, item: Any) -> Message:
    if not isinstance(item, dict) or not (role_key := find_field(item, ("role", "from"))):
        raise record.reject(field, item, '{"role": ..., "content": ...}')
    if (speaker := str(item[role_key]).strip().lower()) not in ROLES:
        raise record.reject(f"{field}.{role_key}", item[role_key], "system | user | assistant | tool")
    key = "value" if "value" in item or (role_key == "from" and "content" not in item) else "content"
    message: Message = {"role": ROLES[speaker]}
    content = item.get(key)
    if calls := key if speaker == "function_call" else find_field(item, ("tool_calls", "function_call")):
        message["tool_calls"] = _parse_calls(record, f"{field}.{calls}", item.get(calls))
        content = "" if calls == key or content is None else content
    if message["role"] == "tool" and isinstance(content, dict):
        content = json.dumps(content, ensure_ascii=False, default=str)
    message["content"] = _parse_content(record, f"{field}.{key}", content)
    for name in ("name", "tool_call_id"):
        if find_field(item, (name,)):
            message[name] = record.convert_text(f"{field}.{name}", item[name])
    return message | _parse_answer_options(record, field, item) if message["role"] == "assistant" else message


def _parse_answer_options(record: Record, field: str, item: Message) -> Message:
    options: Message = {}
    for key in item:
        if key not in ANSWER_KEYS and find_field(item, (key,)) and not METADATA.fullmatch(str(key)):
            record.ignored.append(f"{field.partition('[')[0]}[].{key}")
    if name := find_field(item, REASONING_KEYS):
        options["reasoning_content"] = options["thinking"] = record.convert_text(f"{field}.{name}", item[name])
    if name := find_field(item, WEIGHT_KEYS):
        if item[name] not in (0, 1):
            raise record.reject(f"{field}.{name}", item[name], "0 | 1")
        options["weight"] = item[name]
    return options


def _parse_content(record: Record, field: str, content: Any) -> str:
    """Return a string, or the concatenation of text parts: most templates would drop or misprint a list."""
    if not isinstance(content, list):
        return record.convert_text(field, content)
    texts = []
    for index, part in enumerate(content):
        if isinstance(part, dict) and part.get("type", "text") not in ("text", "input_text", "output_text"):
            raise record.reject(f"{field}[{index}].type", part["type"], Reason.of("text_expects_no_media"))
        texts.append(
            record.convert_text(f"{field}[{index}].text", part.get("text") if isinstance(part, dict) else part)
        )
    return "".join(texts)


def _parse_calls(record: Record, field: str, value: Any) -> list[Any]:
    """Return tool calls with parsed arguments: templates serialize them, and would quote a string twice."""
    calls = _parse_functions(record, field, value)
    for index, call in enumerate(calls):
        function = call["function"]
        arguments = _deserialize(function.get("arguments") or function.get("parameters") or {})
        if not isinstance(arguments, dict):
            raise record.reject(f"{field}[{index}].arguments", arguments, Reason.of("text_expects_object"))
        function["arguments"] = _check_json(record, field, arguments)
    return calls


def _parse_tools(record: Record) -> list[Any] | None:
    field = find_field(record, ("tools", "functions"))
    return (_parse_functions(record, field, record.require(field)) or None) if field else None


def _parse_functions(record: Record, field: str, value: Any) -> list[Any]:
    """Return tool definitions or calls, each in the form {"type": "function", "function": {"name": ...}}."""
    items, functions = _deserialize(value), []
    for index, item in enumerate(map(_deserialize, items if isinstance(items, list) else [items])):
        wrapped = item if isinstance(item, dict) and "function" in item else {"type": "function", "function": item}
        if not isinstance(wrapped["function"], dict) or not isinstance(wrapped["function"].get("name"), str):
            raise record.reject(f"{field}[{index}]", item, '{"name": ..., ...}')
        functions.append(_check_json(record, field, wrapped))
    return functions


def _check_json(record: Record, field: str, value: Any) -> Any:
    """Return `value` if it is serializable as valid Unicode JSON."""
    try:
        record.convert_text(field, json.dumps(value, ensure_ascii=False))
    except (TypeError, RecursionError):
        raise record.reject(field, value, Reason.of("text_expects_object")) from None
    return value
