"""Detection of the parts of a conversation that its chat template omits.

A search of the rendered text clears most records. The others are rendered once more, with a marker in place of each
part, because a template may also escape or reorder what it keeps. The result depends on no other record.
"""

from collections.abc import Iterator, Mapping
from typing import Any

from workers.text.sandbox import TemplateSandbox
from workers.text.schemas import Message

CALL_TEXT = "text beside tool_calls"
MIN_DISTINCT_CHARACTERS = 16
"""A shorter text may occur by chance in what the template itself writes."""
Call = Mapping[str, Any]
"""The `messages` and `tools` of one rendering."""


class OmissionFinder:
    """Checks the renderings of one template. `boilerplate` is the text that it may write by itself."""

    def __init__(self, sandbox: TemplateSandbox, boilerplate: str) -> None:
        self._sandbox = sandbox
        self._boilerplate = boilerplate

    def list_omitted(self, call: Call, text: str, skeleton: str, *, has_all_answers: bool) -> list[str]:
        """Return the features that `text` lacks somewhere. `skeleton` is the rendering without the answers."""
        if self._shows_messages(call["messages"], text, has_all_answers) and self._shows_tools(call, skeleton):
            return []
        markers = _Markers()
        marked = {"tools": markers.mark_tools(call["tools"]), "messages": list(map(markers.mark, call["messages"]))}
        [probe] = self._sandbox.render(marked)
        return [feature for marker, feature in markers.features.items() if marker not in probe]

    def _shows_messages(self, messages: list[Message], text: str, has_all_answers: bool) -> bool:
        """Return whether the texts and calls occur in order, so that none can stand in for another."""
        position = 0
        for message in messages:
            has_placeholder = has_all_answers and message["role"] == "assistant" and not message.get("tool_calls")
            for part in _list_parts(message):
                found = text.find(part, position)
                if found < 0 or (not has_placeholder and self._may_be_boilerplate(part)):
                    return False
                position = found + len(part)
        return True

    def _shows_tools(self, call: Call, skeleton: str) -> bool:
        """Return whether a tool's name or description occurs more often than the messages explain."""
        if not call["tools"]:
            return True
        function = call["tools"][0]["function"]
        prompts = (message for message in call["messages"] if message["role"] != "assistant")
        mentions = "\n".join(str(value) for message in prompts for value in message.values())
        parts = (function["name"], str(function.get("description", "")))
        return any(skeleton.count(part) > mentions.count(part) and not self._may_be_boilerplate(part) for part in parts)

    def _may_be_boilerplate(self, part: str) -> bool:
        return len(part) < MIN_DISTINCT_CHARACTERS and part in self._boilerplate


class _Markers:
    """Replaces the parts of a conversation with numbers, which no escaping or change of case alters."""

    def __init__(self) -> None:
        self.features: dict[str, str] = {}

    def mark_tools(self, tools: list[Any] | None) -> list[Any] | None:
        """Return the tools with a marker as the name of the first."""
        return tools and [self._rename(tools[0], "tools"), *tools[1:]]

    def mark(self, message: Message) -> Message:
        """Return a message with markers as its text and as the names of its calls."""
        calls = [self._rename(call, "tool_calls") for call in message.get("tool_calls", ())]
        changes: Message = {"tool_calls": calls} if calls else {}
        if _read_text(message):
            changes["content"] = self._create(CALL_TEXT if calls else f"role: {message['role']}")
        return message | changes

    def _rename(self, item: Message, feature: str) -> Message:
        return item | {"function": item["function"] | {"name": self._create(feature)}}

    def _create(self, feature: str) -> str:
        marker = f"7305186294{len(self.features):08d}"
        self.features[marker] = feature
        return marker


def _list_parts(message: Message) -> Iterator[str]:
    if text := _read_text(message):
        yield text
    for call in message.get("tool_calls", ()):
        yield call["function"]["name"]


def _read_text(message: Message) -> str:
    """Return a message's text without its reasoning, which templates remove on purpose."""
    content: str = message["content"]
    return (content.rpartition("</think>")[2] if message["role"] == "assistant" else content).strip()
