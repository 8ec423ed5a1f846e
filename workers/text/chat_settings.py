"""The system prompt and the template arguments of a job, as defaults for each of its conversations.

They are only defaults, because a record's own system message often carries its task or tools. The export records both
beside its template: a rewritten template would hide them, and a server applies an adapter with the base's template.

An argument must occur in the template's syntax tree. Comparing renderings would refuse a default value, and an argument
that matters only with tools.
"""

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from workers.common.errors import ProgramError
from workers.common.jobfolder.names import did_you_mean
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason, kinds_in
from workers.text.omissions import OmissionFinder
from workers.text.readers.record import SURROGATE, Record, find_field
from workers.text.sandbox import TemplateSandbox
from workers.text.schemas import Message, deserialize

VARIABLES_FIELD = "chat_template_kwargs"
VARIABLES_EXAMPLE = '{"enable_thinking": false, ...}'
RESERVED_VARIABLES = frozenset({"messages", "tools", "add_generation_prompt"})
"""The record and the objective determine these."""


@dataclass(frozen=True, slots=True)
class ChatSettings:
    """What a conversation gets unless it has its own system message, or its own value of a variable."""

    system: str | None = None
    variables: Mapping[str, Any] = field(default_factory=dict)

    def __bool__(self) -> bool:
        return self.system is not None or bool(self.variables)

    def add_system(self, messages: list[Message]) -> list[Message]:
        """Return the messages after the system prompt, unless they start with one."""
        if self.system is None or messages[0]["role"] == "system":
            return messages
        return [{"role": "system", "content": self.system}, *messages]

    def list_overrides(self, messages: list[Message], variables: Mapping[str, Any]) -> list[str]:
        """Return the codes of the notes on a record whose own values differ from the settings."""
        has_other_system = self.system is not None and self.add_system(messages)[0]["content"] != self.system
        has_other_value = any(variables.get(name, value) != value for name, value in self.variables.items())
        found = {"text_own_system": has_other_system, "text_own_variables": has_other_value}
        return [code for code, is_found in found.items() if is_found]

    def check_template(self, sandbox: TemplateSandbox, *, is_answered: bool) -> None:
        """Raise ProgramError if a template would ignore a setting. Some omit a system message only before an answer."""
        for name in list_unread_variables(sandbox, self.variables):
            if name in RESERVED_VARIABLES:
                raise ProgramError(Reason.of("text_variable_reserved", name=name))
            hint = did_you_mean(name, sorted(sandbox.variable_names - RESERVED_VARIABLES))
            raise ProgramError(Reason.of("text_variable_unread", name=repr(name), hint=hint))
        if self.system:
            roles = ("user", "assistant") if is_answered else ("user",)
            _require_system(sandbox, self.add_system([{"role": role, "content": role} for role in roles]))


def _require_system(sandbox: TemplateSandbox, messages: list[Message]) -> None:
    call = {"messages": messages, "tools": None}
    try:
        omitted = OmissionFinder(sandbox, "").list_omitted(call, "", "", has_all_answers=False)
    except ProgramError as error:
        if Code.TEXT_TEMPLATE_FAILED not in kinds_in(Reason.from_error(error)):
            raise
        sandbox.render(call | {"messages": messages[1:]})  # raises if the system message is not the cause
        raise ProgramError(Reason.of("text_system_unsupported")) from error
    if "role: system" in omitted:
        raise ProgramError(Reason.of("text_system_unsupported"))


def read_settings(values: Mapping[str, Any]) -> ChatSettings:
    """Return the settings in the keys `system` and `chat_template_kwargs`. Raise ProgramError for an invalid one."""
    system = values.get("system")
    given = values.get(VARIABLES_FIELD)
    is_text = isinstance(system, str) and system.strip() and not SURROGATE.search(system)
    if system is not None and not is_text:
        raise ProgramError(Reason.of("text_option", field="system", value=ascii(system), expected='"You are ..."'))
    try:
        return ChatSettings(system, {} if given is None else _convert_variables({**given}))
    except (TypeError, ValueError) as error:
        reason = Reason.of("text_option", field=VARIABLES_FIELD, value=ascii(given), expected=VARIABLES_EXAMPLE)
        raise ProgramError(reason) from error


def parse_variables(record: Record) -> dict[str, Any]:
    """Return a record's template variables. A table has them as JSON text, and Parquet has null for an absent one."""
    if not find_field(record, (VARIABLES_FIELD,)):
        return {}
    value = record.require(VARIABLES_FIELD)
    try:
        variables = _convert_variables(deserialize(value))
    except (TypeError, ValueError) as error:
        raise record.reject(VARIABLES_FIELD, value, VARIABLES_EXAMPLE) from error
    return {name: item for name, item in variables.items() if item is not None}


def list_unread_variables(sandbox: TemplateSandbox, variables: Mapping[str, Any]) -> list[str]:
    """Return the variables that cannot affect a template's text."""
    return [name for name in variables if name in RESERVED_VARIABLES or name not in sandbox.variable_names]


def _convert_variables(value: Any) -> dict[str, Any]:
    """Raise TypeError or ValueError unless the value is a JSON object of valid Unicode."""
    return {**json.loads(json.dumps(value, ensure_ascii=False).encode())}
