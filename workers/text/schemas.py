"""Normalization of `messages`, ShareGPT, Alpaca and prompt/completion records to conversations.

Different prompt columns are joined, with a note. A fixed `instruction` beside a `question` needs both. Only `prompt` is
taken for a formatted copy of another column, because a question may contain a short instruction by chance.
"""

import dataclasses
import json
import re
from contextlib import suppress
from itertools import groupby
from typing import Any

from workers.common.errors import ProgramError
from workers.common.jobfolder.python_syntax import parse_literal
from workers.common.messages.reason import Reason
from workers.text.copied_answers import is_answered
from workers.text.loss_flags import VERL_FLAG, read_flags
from workers.text.nulls import note_merged_values, omit_nulls
from workers.text.readers.record import Record, find_field

Message = dict[str, Any]
Span = tuple[int, int]
CONVERSATION_FIELDS = ("messages", "conversations", "conversation")
PROMPT_FIELDS = ("instruction", "prompt", "question", "query")
QUESTION_FIELDS = (*PROMPT_FIELDS, "problem", "input")
"""The fields that are a prompt by themselves."""
INPUT_FIELDS = ("input", "context")
ANSWER_FIELDS = ("output", "completion", "response", "answer")
SYSTEM_FIELDS = ("system", "system_prompt")
PAIR_FIELDS = (
    ("chosen", "chosen_messages", "preferred_output", "response_chosen"),
    ("rejected", "rejected_messages", "non_preferred_output", "response_rejected"),
)
TARGET_FIELDS = ("label", "labels", "target", "summary")
"""Fields that suggest a supervised task when they occur beside `text`."""
MEDIA_FIELDS = ("image", "images", "video", "videos", "audio", "audios")
FIELDS = frozenset(CONVERSATION_FIELDS + PROMPT_FIELDS + INPUT_FIELDS + ANSWER_FIELDS + SYSTEM_FIELDS) | {
    "problem",
    "solution",
    "history",
    "tools",
    "text",
    "input_ids",
    "labels",
}
REASONING_KEYS = ("reasoning_content", "thinking", "reasoning")
ANSWER_KEYS = ("role", "from", "content", "value", "name", "tool_calls", "function_call", *REASONING_KEYS)
TEXT_PARTS = ("text", "input_text", "output_text")
ANSWER_PARTS = ("reasoning", "thinking", "tool_call", "tool_use")
PART_KEYS = {"thinking": ("thinking", "signature"), "tool_use": ("id", "name", "input")}
"""The keys of Anthropic's content blocks."""
INLINE_REASONING = re.compile(
    r"(?:\s*(?P<opening><think>)|(?!.*<think>))(?P<reasoning>.*?)</think>(?(opening)|(?=\n))\s*", re.DOTALL
)
"""A think block at the start of an answer. A model whose prompt opens the block writes only the closing tag."""
TAGGED_CALL = re.compile(r"<tool_call>(.*?)</tool_call>", re.DOTALL)
ARRAY_WITHOUT_COMMAS = re.compile(r"\[(\s*-?\d+\s+-?\d|.*?(\}\s+\{'|\]\s+\['))", re.DOTALL)
SERIALIZED_OBJECTS = re.compile(r"\s*\[\s*\{")
PRINTED_MESSAGES = re.compile(r"\[\{'(role|content)': .*\}\]", re.DOTALL)
CALL_ROLES = ("function_call", "tool_call")
ROLES = {
    **dict.fromkeys(("system", "developer"), "system"),
    **dict.fromkeys(("user", "human"), "user"),
    **dict.fromkeys(("assistant", "gpt", "chatgpt", "bing", "bard", "model", "bot", *CALL_ROLES), "assistant"),
    **dict.fromkeys(("tool", "tool_response", "observation", "function", "ipython"), "tool"),
}


@dataclasses.dataclass(frozen=True, slots=True)
class Conversation:
    """Messages and tools as chat templates expect them. `trained` has one flag per assistant message."""

    messages: list[Message]
    trained: list[bool]
    tools: list[Any] | None = None
    masked: dict[int, list[Span]] = dataclasses.field(default_factory=dict)
    """The character ranges of an answer's content that are not trained on, by the answer's index."""


def parse_record(record: Record) -> Conversation | str:
    """Return a record's conversation, or its plain text. Raise ProgramError if it matches no schema."""
    if field := find_field(record, CONVERSATION_FIELDS):
        messages = parse_messages(record, field)
    elif _is_pair(record):
        messages = parse_history(record) + _parse_pair(record)
    elif "text" in record:
        return record.text("text")
    elif field := next((name for name in CONVERSATION_FIELDS if name in record), None):
        messages = parse_messages(record, field)
    elif all(record.keys() & names for names in PAIR_FIELDS):
        raise ProgramError(Reason.of("text_pair_unexpected", where=record.location))
    else:
        raise ProgramError(Reason.of("text_schema", where=record.location, found=record.list_fields()))
    return build_conversation(record, messages)


def build_conversation(record: Record, messages: list[Message]) -> Conversation:
    """Add a record's system message and tools to its messages, and take the loss flags out of them."""
    if field := find_field(record, MEDIA_FIELDS):
        raise record.reject(field, record[field], Reason.of("text_expects_no_media"))
    _refuse_negative_example(record)
    field = find_field(record, SYSTEM_FIELDS)
    lacks_system = messages and messages[0]["role"] != "system"
    if field and lacks_system:
        messages.insert(0, _parse_system(record, field))
    answers = [message for message in messages if message["role"] == "assistant"]
    trained = [bool(answer.pop("weight", 1) and find_field(answer, ("content", "tool_calls"))) for answer in answers]
    masked = {index: answer.pop("masked") for index, answer in enumerate(answers) if "masked" in answer}
    return Conversation(messages, trained, _parse_tools(record), masked)


def _parse_system(record: Record, field: str) -> Message:
    parts = record.require(field)
    if isinstance(parts, list):
        return parse_message(record, field, {"role": "system", "content": parts})
    return {"role": "system", "content": record.text(field)}


def parse_list(record: Record, field: str, value: Any) -> list[Any]:
    """Return a field's value as a list, which may be serialized in a string."""
    items = deserialize(value)
    if not isinstance(items, list):
        if isinstance(value, str) and ARRAY_WITHOUT_COMMAS.match(value):
            raise ProgramError(Reason.of("text_list_commas", where=record.location, field=field))
        raise record.reject(field, value, Reason.of("text_expects_list"))
    return items


def deserialize(value: Any) -> Any:
    """Parse a string as JSON, or as the Python literal that pandas writes to CSV. Return other values unchanged."""
    if not isinstance(value, str):
        return value
    for parse in (json.loads, parse_literal):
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
    has_prompt = record.keys() & (PROMPT_FIELDS + INPUT_FIELDS)
    has_answer = record.keys() & ANSWER_FIELDS
    if find_field(record, ("text",)):  # Alpaca also has the formatted text, and corpora may have a prompt as metadata
        return bool(has_answer and find_field(record, PROMPT_FIELDS + INPUT_FIELDS + ANSWER_FIELDS))
    return bool(has_prompt or has_answer or ("problem" in record and "text" not in record))


def _parse_pair(record: Record) -> list[Message]:
    prompt, answer = _select_pair(record)
    if answer not in record and all(record.keys() & names for names in PAIR_FIELDS):
        raise ProgramError(Reason.of("text_pair_unexpected", where=record.location))
    messages = parse_prompt(record, prompt)
    is_chat = holds_messages(record[prompt], may_be_serialized=True)
    if holds_messages(record.require(answer), may_be_serialized=is_chat):
        return messages + parse_messages(record, answer)
    return [*messages, {"role": "assistant", "content": _format_reasoning(record) + record.text(answer)}]


def _format_reasoning(record: Record) -> str:
    """Return a column that was renamed to `reasoning` as a think block, which templates without reasoning keep too."""
    if "reasoning" not in record.renamed or not find_field(record, ("reasoning",)):
        return ""
    return f"<think>\n{record.text('reasoning').strip()}\n</think>\n\n"


def parse_prompt(record: Record, field: str) -> list[Message]:
    """Return the messages of a prompt, which is a list of them, or a string with an optional input field."""
    request = record.require(field)
    if isinstance(request, dict) and "messages" in request:  # OpenAI's preference format
        record[field] = request["messages"]
        if request.get("tools"):
            record["tools"] = request["tools"]
    if holds_messages(record.require(field), may_be_serialized=True):
        return mask_answers(parse_messages(record, field))
    prompts = list_filled(record, (field,)) if field == "problem" else select_prompts(record)
    texts = [text for names in (prompts, list_filled(record, INPUT_FIELDS)) for text in _read_synonyms(record, names)]
    return [{"role": "user", "content": "\n".join(dict.fromkeys(texts))}]


def select_prompts(record: Record) -> list[str]:
    """Return the prompt columns to read: the renamed ones, or else those that do not repeat another."""
    filled = list_filled(record, PROMPT_FIELDS)
    is_renamed = record.renamed.keys() & PROMPT_FIELDS
    unread = set(filled) - record.renamed.keys() if is_renamed else _find_repeats(record, filled)
    kept = [name for name in filled if name not in unread]
    for name in unread:
        if any(record[name] == record[other] for other in kept):  # nothing is lost, so it needs no note
            record.used.add(name)
        else:
            record.used.discard(name)
            record.is_corrected_since_0_4 = True
    return kept


def _find_repeats(record: Record, filled: list[str]) -> set[str]:
    """Return the columns that are redundant because `prompt` is a formatted version of another.

    Beside Alpaca's `instruction`, it is the whole example, often with the answer. Beside a question, it adds what the
    model needs, such as a passage or choices.
    """
    if "prompt" not in filled:
        return set()
    if record.get("instruction") is not None and _is_formatted_example(record):
        return {"prompt"}
    return {name for name in filled if name in ("question", "query") and _is_in_prompt(record, name)}


def _is_formatted_example(record: Record) -> bool:
    """Return whether `prompt` contains the instruction or, since that may have been edited, ends with the answer."""
    request = find_field(record, ("instruction", "input"))
    if request and _is_in_prompt(record, request):
        return True
    prompt = record.convert_text("prompt", record["prompt"])
    return any(is_answered(prompt, str(record[name])) for name in list_filled(record, (*ANSWER_FIELDS, "chosen")))


def _is_in_prompt(record: Record, name: str) -> bool:
    part, whole = (" ".join(record.convert_text(each, record[each]).split()) for each in (name, "prompt"))
    return part in whole


def _read_synonyms(record: Record, names: list[str]) -> list[str]:
    """Return the texts of columns with one meaning. Note that they are joined, unless the user renamed them so."""
    texts = [record.text(name) for name in names]
    if len(set(texts)) > 1 and not record.renamed.keys() >= set(names):
        record.joined += names
    return texts


def list_filled(fields: Message, names: tuple[str, ...]) -> list[str]:
    """Return the names whose fields have a value."""
    return [name for name in names if name in fields and find_field(fields, (name,))]


def mask_answers(messages: list[Message]) -> list[Message]:
    """Return the messages with answers that are not trained on."""
    return [item | {"weight": 0} if item["role"] == "assistant" else item for item in messages]


def _select_pair(record: Record) -> tuple[str, str]:
    """Return the fields of the prompt and the answer."""
    if "problem" in record and not (record.keys() & PROMPT_FIELDS or find_field(record, ("input",))):
        # In mathematics data, `answer` is only the final result of the solution.
        return "problem", select_field(record, ("solution", *ANSWER_FIELDS), "solution")
    default = find_field(record, ("input",)) or ("instruction" if "output" in record else "prompt")
    prompt = select_field(record, PROMPT_FIELDS, default)
    if "solution" in record:
        default = "solution"
    elif prompt == "prompt":
        default = "completion"
    else:
        default = "output"
    return prompt, select_field(record, ANSWER_FIELDS, default)


def holds_messages(value: Any, may_be_serialized: bool) -> bool:
    """Return whether a value is a list of messages. A table stores such a list as a string."""
    if may_be_serialized and isinstance(value, str) and SERIALIZED_OBJECTS.match(value):
        items = deserialize(value)
        if items is value:  # a damaged list is reported, not trained on as text
            return bool(PRINTED_MESSAGES.fullmatch(value))
        return holds_messages(items, False) and all(item.keys() >= {"role", "content"} for item in items)
    return isinstance(value, list) and all(isinstance(item, dict) for item in value)


def select_field(record: Record, names: tuple[str, ...], default: str) -> str:
    """Return the field to read: a renamed one, a filled one, an empty one, or else the one to report as missing."""
    renamed = next((name for name in names if name in record.renamed), None)
    return renamed or find_field(record, names) or next((name for name in names if name in record), default)


def parse_history(record: Record) -> list[Message]:
    """Return the turns before an Alpaca instruction."""
    history = parse_list(record, "history", record.require("history")) if find_field(record, ("history",)) else []
    messages = []
    for index, turn in enumerate(history):
        field = f"history[{index}]"
        if isinstance(turn, dict):
            messages.append(parse_message(record, field, turn))
        elif isinstance(turn, list | tuple) and len(turn) == 2:
            for role, text in zip(("user", "assistant"), turn, strict=True):
                messages.append({"role": role, "content": record.convert_text(field, text)})
        else:
            raise record.reject(field, turn, '["prompt", "answer"]')
    return messages


def parse_messages(record: Record, field: str) -> list[Message]:
    """Return the messages in a field, with the roles and keys that chat templates expect."""
    messages: list[Message] = []
    items = parse_list(record, field, record.require(field))
    for index, item in enumerate(items):
        place = f"{field}[{index}]"
        if _is_turn(item):
            messages += _parse_turn(record, place, item)
            continue
        message, *others = (parse_message(record, place, each) for each in _split_tool_results(item))
        follows_answer = bool(messages) and messages[-1]["role"] == message["role"] == "assistant"
        if follows_answer and get_speaker(item) == "tool_call":
            _append_calls(record, place, messages[-1], message)
        elif follows_answer and _is_split_answer(messages[-1], message, items[index - 1 : index + 1]):
            _join_answers(record, place, messages[-1], message)
        else:
            messages += [message, *others]
    return messages


def _is_turn(item: Any) -> bool:
    """Return whether an item is ms-swift's object with a prompt and its answer, instead of a message."""
    return isinstance(item, dict) and item.keys() >= {"human", "assistant"} and not find_field(item, ("role", "from"))


def _split_tool_results(item: Any) -> list[Any]:
    """Return a message of its own for each `tool_result` block, which Anthropic's format puts into user messages."""
    parts = item.get("content") if isinstance(item, dict) and get_speaker(item) == "user" else None
    if not isinstance(parts, list) or not parts:
        return [item]
    items = []
    for is_result, run in groupby(parts, lambda part: isinstance(part, dict) and part.get("type") == "tool_result"):
        if is_result:
            items += [
                {"role": "tool", "content": part.get("content") or "", "tool_call_id": part.get("tool_use_id")}
                for part in run
            ]
        else:
            items.append(item | {"content": list(run)})
    return items


def _is_split_answer(first: Message, second: Message, items: list[Message]) -> bool:
    """Return whether consecutive assistant messages are the parts of one turn, as ms-swift writes them.

    They then have its loss flags, or the first is only reasoning. Otherwise they may be two messages of a chat.
    """
    if first.get("tool_calls") or second.get("reasoning_content") or INLINE_REASONING.match(second["content"]):
        return False
    has_flags = any(find_field(item, ("loss", "loss_scale")) for item in items)
    is_reasoning = INLINE_REASONING.fullmatch(first["content"]) or (first.get("thinking") and not first["content"])
    return has_flags or bool(is_reasoning)


def _join_answers(record: Record, field: str, answer: Message, part: Message) -> None:
    """Append a message to the answer before it. The text of each keeps its own loss flag."""
    is_trained = answer["weight"] or part["weight"]
    has_masked_reasoning = answer.get("reasoning_content") and not answer["weight"]
    has_masked_calls = part.get("tool_calls") and not part["weight"]
    if is_trained and (has_masked_reasoning or has_masked_calls):
        raise ProgramError(Reason.of("text_flags_differ", where=record.location, field=field))
    shift = len(answer["content"])
    masked = _list_masked(answer) + [(start + shift, end + shift) for start, end in _list_masked(part)]
    answer |= {"content": answer["content"] + part["content"], "weight": is_trained}
    if is_trained and masked:
        answer["masked"] = masked
    if calls := part.get("tool_calls"):
        answer["tool_calls"] = calls
    record.is_corrected = True


def _list_masked(answer: Message) -> list[Span]:
    return list(answer.get("masked", [])) if answer["weight"] else [(0, len(answer["content"]))]


def _parse_turn(record: Record, field: str, item: Message) -> list[Message]:
    """Parse ms-swift's object with a prompt and its answer. Its other fields apply to the answer."""
    roles = {"system": "system", "human": "user"} if find_field(item, ("system",)) else {"human": "user"}
    prompts = [
        {"role": role, "content": record.convert_text(f"{field}.{key}", item[key])} for key, role in roles.items()
    ]
    options = {key: value for key, value in item.items() if key not in (*roles, "assistant")}
    answer = {"role": "assistant", "content": record.convert_text(f"{field}.assistant", item["assistant"])}
    return [*prompts, parse_message(record, field, options | answer)]


def _append_calls(record: Record, field: str, answer: Message, calls: Message) -> None:
    """Join ms-swift's `tool_call` message with the answer or the parallel call before it."""
    if answer["weight"] != calls["weight"]:
        raise ProgramError(Reason.of("text_flags_differ", where=record.location, field=field))
    answer["tool_calls"] = answer.get("tool_calls", []) + calls["tool_calls"]
    answer["content"] += calls["content"]


def get_speaker(item: Message) -> str:
    """Return a message's role as the data spells it."""
    return str(item.get(find_field(item, ("role", "from")) or "")).strip().lower()


def parse_message(record: Record, field: str, item: Any) -> Message:
    """Return one normalized message. `field` is its path in errors."""
    role_key = find_field(item, ("role", "from")) if isinstance(item, dict) else None
    if not role_key:
        raise record.reject(field, item, '{"role": ..., "content": ...}')
    speaker = get_speaker(item)
    if speaker not in ROLES:
        raise record.reject(f"{field}.{role_key}", item[role_key], "system | user | assistant | tool")
    item = omit_nulls(record, item)
    key = _select_content_key(item, role_key)
    item = _convert_named_call(record, item, key)
    message: Message = {"role": ROLES[speaker]}
    content = item.get(key)
    calls_key = key if speaker in CALL_ROLES else find_field(item, ("tool_calls", "function_call"))
    if calls_key:
        text, value = _split_call_text(content) if calls_key == key else (content, item[calls_key])
        message["tool_calls"] = _parse_calls(record, f"{field}.{calls_key}", value)
        content = "" if text is None else text
    if message["role"] == "tool" and isinstance(content, dict):
        note_merged_values(record, f"{field}.{key}", content)
        content = json.dumps(content, ensure_ascii=False, default=str)
    message["content"] = "" if isinstance(content, list) else record.convert_text(f"{field}.{key}", content)
    for name in ("name", "tool_call_id"):
        if find_field(item, (name,)):
            message[name] = record.convert_text(f"{field}.{name}", item[name])
    if message["role"] == "assistant":
        _add_answer_options(record, field, message, item)
    if isinstance(content, list):
        given = {name: message[name] for name in ("reasoning_content", "tool_calls") if name in message}
        _add_parts(record, f"{field}.{key}", message, content)
        record.joined += [f"{field}.{each}" for name in given if given[name] != message[name] for each in (name, key)]
    if len(item) > 2:
        _note_unread_keys(record, field, item)
    return message


def _convert_named_call(record: Record, item: Message, key: str) -> Message:
    """Give `tool_calls` to a message of GLM-4-0414, whose `metadata` is a tool's name and whose content is JSON."""
    name = item.get("metadata")
    has_calls = find_field(item, ("tool_calls", "function_call"))
    if not isinstance(name, str) or has_calls or get_speaker(item) != "assistant":
        return item
    is_tool = any(tool["function"]["name"] == name for tool in _parse_tools(record) or ())
    if not is_tool or not isinstance(deserialize(item.get(key)), dict):
        return item
    record.is_corrected_since_0_4 = True
    others = {field: value for field, value in item.items() if field != "metadata"}
    return others | {key: "", "tool_calls": [{"name": name, "arguments": item[key]}]}


def _note_unread_keys(record: Record, field: str, item: Message) -> None:
    """Name the keys of a message that differ from the synonym that was read, and a flag that selects a prompt."""
    if item.get(VERL_FLAG) == 1 and ROLES[get_speaker(item)] != "assistant":  # verl would train on this message
        record.ignored[f"{field}.{VERL_FLAG}"] = 1
    for names in (("value", "content"), REASONING_KEYS, ("tool_calls", "function_call")):
        first, *others = list_filled(item, names) or names[:1]
        record.ignored |= {f"{field}.{name}": item[name] for name in others if item[name] != item[first]}


def _select_content_key(item: Message, role_key: str) -> str:
    if "value" in item:
        return "value"
    if "text" in item and not item.keys() & {"content", "tool_calls", "function_call"}:
        return "text"
    return "value" if role_key == "from" and "content" not in item else "content"


def _split_call_text(value: Any) -> tuple[str, Any]:
    """Return the text and the calls of a `function_call` message, which LLaMA-Factory lets start with reasoning."""
    if not isinstance(value, str) or value.lstrip().startswith(("{", "[")):
        return "", value
    reasoning = INLINE_REASONING.match(value)
    end = reasoning.end() if reasoning else 0
    if calls := TAGGED_CALL.findall(value, end):
        items = [deserialize(call.strip()) for call in calls]
        text = value[:end] + TAGGED_CALL.sub("", value[end:])
        return text.strip(), [call for item in items for call in (item if isinstance(item, list) else [item])]
    return value[:end].strip(), value[end:]


def _add_answer_options(record: Record, field: str, message: Message, item: Message) -> None:
    flag = find_field(item, ("weight", "train", "loss"))
    if flag and item[flag] not in (0, 1):
        raise record.reject(f"{field}.{flag}", item[flag], "0 | 1")
    message["weight"] = read_flags(record, field, item, (*ANSWER_KEYS, _select_content_key(item, "role")))
    if name := find_field(item, REASONING_KEYS):
        _add_reasoning(message, record.convert_text(f"{field}.{name}", item[name]))


def _add_reasoning(message: Message, text: str) -> None:
    message["reasoning_content"] = message.get("thinking", "") + text
    message["thinking"] = message["reasoning_content"]


def _add_parts(record: Record, field: str, message: Message, parts: list[Any]) -> None:
    """Concatenate the text parts, since most templates would drop or misprint a list, and note the masked ones."""
    is_answer = message["role"] == "assistant"
    supported = TEXT_PARTS + ANSWER_PARTS if is_answer else TEXT_PARTS
    texts = []
    masked = []
    end = 0
    for index, item in enumerate(parts):
        part = omit_nulls(record, item) if isinstance(item, dict) else {"text": item}
        place = f"{field}[{index}]"
        kind = part.get("type", "text")
        key = "value" if "value" in part and part.get("text") is None else "text"
        if kind not in supported:
            raise record.reject(f"{place}.type", kind, Reason.of("text_expects_no_media"))
        key = "thinking" if kind == "thinking" else key
        is_trained = not is_answer or read_flags(record, place, part, ("type", key, *PART_KEYS.get(kind, ())))
        if kind in TEXT_PARTS:
            texts.append(record.convert_text(f"{place}.{key}", part.get(key)))
            if not is_trained:
                masked.append((end, end + len(texts[-1])))
            end += len(texts[-1])
        elif not is_trained:
            raise ProgramError(Reason.of("text_flags_differ", where=record.location, field=place))
        elif kind in ("reasoning", "thinking"):
            _add_reasoning(message, record.convert_text(f"{place}.{key}", part.get(key)))
        else:
            path, value = (place, _convert_tool_use(part)) if kind == "tool_use" else (f"{place}.{key}", part.get(key))
            message["tool_calls"] = message.get("tool_calls", []) + _parse_calls(record, path, value)
    message["content"] = "".join(texts)
    if masked and len(masked) == len(parts):
        message["weight"] = False
    elif masked:
        message["masked"] = masked


def _convert_tool_use(part: Message) -> Message:
    call = {"type": "function", "function": {"name": part.get("name"), "arguments": part.get("input")}}
    return call | {"id": part["id"]} if part.get("id") else call


def _parse_calls(record: Record, field: str, value: Any) -> list[Any]:
    """Return tool calls with parsed arguments: templates serialize them, and would quote a string twice."""
    calls = _parse_functions(record, field, value)
    for index, call in enumerate(calls):
        function = call["function"]
        if not isinstance(value, str):  # a table cannot merge what is JSON text
            note_merged_values(record, function["name"], [function.get("arguments"), function.get("parameters")])
        arguments = deserialize(function.get("arguments") or function.get("parameters") or {})
        if not isinstance(arguments, dict):
            raise record.reject(f"{field}[{index}].arguments", arguments, Reason.of("text_expects_object"))
        function["arguments"] = _check_json(record, field, arguments)
    return [omit_nulls(record, call) | {"function": omit_nulls(record, call["function"])} for call in calls]


def _parse_tools(record: Record) -> list[Any] | None:
    field = find_field(record, ("tools", "functions"))
    tools = _parse_functions(record, field, record.require(field)) if field else []
    for tool in tools:
        function = tool["function"]
        note_merged_values(record, function["name"], tool)
        given = omit_nulls(record, function)
        if "input_schema" in given and "parameters" not in given:  # Anthropic's name, which templates do not read
            function["parameters"] = function.pop("input_schema")
            record.is_corrected = True
    return tools or None


def _parse_functions(record: Record, field: str, value: Any) -> list[Any]:
    """Return tool definitions or calls, each in the form {"type": "function", "function": {"name": ...}}."""
    items = deserialize(value)
    functions = []
    for index, item in enumerate(map(deserialize, items if isinstance(items, list) else [items])):
        is_wrapped = isinstance(item, dict) and "function" in omit_nulls(record, item)
        wrapped = item if is_wrapped else {"type": "function", "function": item}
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
