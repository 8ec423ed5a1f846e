"""Client of the resource-limited process that renders chat templates."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from copy import copy
from functools import cached_property
from typing import Any

from workers.common import entry_points
from workers.common.errors import ProgramError
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason
from workers.text.libraries import import_library
from workers.text.schemas import Message

MAX_CPU_SECONDS = 10
MAX_MEMORY_BYTES = 1 << 30
MAX_ADDED_CHARACTERS = 1 << 20
"""Output allowed in addition to a multiple of the input size."""
# Markers around `{% generation %}` blocks. Validated records contain no lone surrogates.
GENERATION_START = "\udc01"
GENERATION_END = "\udc02"
EXPECTS_TEXT = 'can only concatenate str (not "dict") to str'
"""The error of a template that takes the arguments of a tool call as JSON text, as DeepSeek's do."""


class TemplateSandbox:
    """Renders one template, with `variables` defined in every call."""

    def __init__(self, source: str, variables: Mapping[str, Any]) -> None:
        import_library("jinja2")
        self.source = source
        self.has_converted_calls = False
        self._overrides: Mapping[str, Any] = {}
        self._has_observations = "observation" in source and "metadata" in source and "tool_calls" not in source
        """Whether the template has GLM-4-0414's own form of tool calls and their results."""
        self._process = subprocess.Popen(
            [sys.executable, "-P", entry_points.TEMPLATE_RENDERER.file],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env=os.environ | {"PYTHONHASHSEED": "0", "TZ": "UTC"},
        )
        limits = {"seconds": MAX_CPU_SECONDS, "bytes": MAX_MEMORY_BYTES, "characters": MAX_ADDED_CHARACTERS}
        self._send({"source": source, "variables": variables, "markers": [GENERATION_START, GENERATION_END], **limits})

    @cached_property
    def variable_names(self) -> frozenset[str]:
        """The variables that the template may read from its caller."""
        return frozenset(_read_texts(self._request(None)))

    def with_variables(self, variables: Mapping[str, Any]) -> "TemplateSandbox":
        """Return a client of the same process whose calls also have these variables."""
        sandbox = copy(self)
        sandbox._overrides = variables
        return sandbox

    def render(self, *calls: Mapping[str, Any]) -> list[str]:
        """Render the template once for each set of variables. Raise ProgramError if it fails or exceeds a limit."""
        if self._has_observations:
            converted = tuple(_convert_messages(call, _convert_to_observations) for call in calls)
            self.has_converted_calls |= converted != calls
            calls = converted
        reply = self._request(calls)
        if EXPECTS_TEXT in reply.get("error", ""):
            reply = self._request([_convert_messages(call, _serialize) for call in calls])
            self.has_converted_calls |= "texts" in reply
        return _read_texts(reply)

    def close(self) -> None:
        """Stop the process."""
        with suppress(BrokenPipeError), self._process:
            self._process.kill()

    def _request(self, calls: Sequence[Mapping[str, Any]] | None) -> dict[str, Any]:
        """Return the reply, which is empty if the template exceeded a limit."""
        assert self._process.stdout is not None
        self._send(calls and [{**self._overrides, **call} for call in calls])
        line = self._process.stdout.readline()
        if line.endswith(b"\n"):
            return dict(json.loads(line))
        code = self._process.wait()
        if code != -signal.SIGPROF:  # which is the CPU time limit
            raise ProgramError(Reason.of(Code.TEXT_TEMPLATE_EXIT, code=code))
        return {}

    def _send(self, value: object) -> None:
        assert self._process.stdin is not None
        with suppress(BrokenPipeError):  # `render` reports the exit code
            self._process.stdin.write(json.dumps(value).encode() + b"\n")
            self._process.stdin.flush()


def _read_texts(reply: Mapping[str, Any]) -> list[str]:
    if "error" in reply:
        why = reply["error"][:300].encode(errors="replace").decode()
        raise ProgramError(Reason.of(Code.TEXT_TEMPLATE_FAILED, why=why))
    if not reply:
        raise ProgramError(Reason.of(Code.TEXT_TEMPLATE_LIMIT, seconds=MAX_CPU_SECONDS, size=MAX_MEMORY_BYTES >> 20))
    return list(reply["texts"])


def _convert_messages(call: Mapping[str, Any], convert: Callable[[Message], list[Message]]) -> Mapping[str, Any]:
    return {**call, "messages": [each for message in call["messages"] for each in convert(message)]}


def _convert_to_observations(message: Message) -> list[Message]:
    """Give a tool's result the role `observation`, and each call a message with its name as the `metadata`."""
    if message["role"] == "tool":
        return [message | {"role": "observation"}]
    if not message.get("tool_calls"):
        return [message]
    functions = (call["function"] for call in _serialize(message)[0]["tool_calls"])
    calls = [{"role": "assistant", "metadata": each["name"], "content": each["arguments"]} for each in functions]
    return [message, *calls] if message["content"] else calls


def _serialize(message: Message) -> list[Message]:
    """Return a message with the arguments of its tool calls as JSON text."""
    calls = []
    for call in message.get("tool_calls", ()):
        arguments = json.dumps(call["function"]["arguments"], ensure_ascii=False)
        calls.append(call | {"function": call["function"] | {"arguments": arguments}})
    return [message | {"tool_calls": calls} if calls else message]
