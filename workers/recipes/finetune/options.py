"""The declaration of an option, and validation of the values in `params` and config.json."""

import json
import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, fields, replace
from typing import Any, get_args

KINDS: Mapping[Any, type] = {
    **{annotation: kind for kind in (bool, int, float, str) for annotation in (kind, kind | None)},
    Sequence[str]: list,
    Mapping[str, Any] | None: dict,
}
"""The annotations that an option can have."""
FINETUNE = "finetune"
PRETRAIN = "pretrain"


@dataclass(frozen=True)
class Option:
    """Annotates a dataclass field, from which a CLI flag, a REST field and a field of the web form are generated."""

    group: str
    """The section of the command's help."""
    label: tuple[str, str]
    """The name in the web form, in English and Chinese."""
    help: tuple[str, str]
    """A phrase without a final period, in English and Chinese."""
    minimum: int = 0
    """Applies to integers. Other numbers must be at least 0."""
    choices: Sequence[str] = ()
    check: tuple[Callable[[Any], bool], str] | None = None
    """A further condition on a given value, and the words that follow "expected" in its error."""
    aliases: Sequence[str] = ()
    """Further CLI flags."""
    is_file: bool = False
    """Whether the value names a data file, which the CLI, the SDK and the web form upload."""
    is_multiline: bool = False
    """Whether the web form accepts line breaks in the value."""
    is_fixed: bool = False
    """Whether a job that resumes from a checkpoint must keep the value."""
    is_basic: bool = False
    """Whether the web form shows the option outside "More options"."""
    shows_default: bool = True
    """False if the default depends on another option, which `help` then explains."""
    commands: Sequence[str] = (FINETUNE, PRETRAIN)
    """The commands that have the option."""
    in_pretraining: Mapping[str, Any] = field(default_factory=dict)
    """The attributes that differ in `muster pretrain`, such as `default` and `help`."""
    # `list_options` takes these from the field.
    name: str = ""
    kind: type = str
    default: Any = None

    def read(self, value: Any) -> Any:
        """Return a given value in the option's type. Raises ValueError."""
        name = f"params.{self.name}"
        if self.kind is int:
            require_integer(name, value, self.minimum)
        elif self.kind is float:
            value = read_number(name, value)
        elif self.kind is list:
            value = tuple(part.strip() for item in read_strings(name, value) for part in item.split(","))
        elif self.kind is dict:
            value = read_object(name, value)
        else:
            expected = "true or false" if self.kind is bool else "a string; put it in quotes"
            require(isinstance(value, self.kind), name, value, expected)
        if self.choices:
            items = value if self.kind is list else [value]
            for item in items:
                require_choice(name, item, self.choices)
        if self.check:
            require(self.check[0](value), name, value, self.check[1])
        return value


def list_options(owner: type, command: str = FINETUNE) -> list[Option]:
    """Return a command's options among those that annotate the fields of a dataclass."""
    options = []
    for item in fields(owner):
        arguments = get_args(item.type)
        if arguments and isinstance(arguments[-1], Option):
            option = replace(arguments[1], name=item.name, kind=KINDS[arguments[0]], default=item.default)
            options.append(replace(option, **option.in_pretraining) if command == PRETRAIN else option)
    return [option for option in options if command in option.commands]


class OptionError(ValueError):
    """An invalid value. `args` holds its name, the value as text and what was expected, which the API reports."""

    def __str__(self) -> str:
        return "{} is {}; expected {}".format(*self.args)


def require(condition: object, name: str, value: object, expected: str) -> None:
    """Raise ValueError unless the condition holds."""
    if not condition:
        raise OptionError(name, "not set" if value is None else repr(value), expected)


def require_choice(name: str, value: object, choices: Sequence[object]) -> None:
    """Raise ValueError unless the value is one of the choices."""
    listed = ", ".join("no value" if choice is None else repr(choice) for choice in choices)
    require(value in choices, name, value, f"one of {listed}" if len(choices) > 1 else listed)


def require_integer(name: str, value: Any, minimum: int = 1) -> None:
    """Raise ValueError unless the value is an integer of at least `minimum`."""
    require(type(value) is int and value >= minimum, name, value, f"an integer of at least {minimum}")


def read_number(name: str, value: Any) -> float:
    """Return a non-negative number. YAML 1.1 reads 1e-4 as a string."""
    number = math.nan
    with suppress(TypeError, ValueError):
        number = float(value)
    require(0 <= number < math.inf and not isinstance(value, bool), name, value, "a number of at least 0")
    return number


def read_object(name: str, value: Any) -> dict[str, Any]:
    """Return a mapping, which may be given as JSON text."""
    parsed: Any = None
    with suppress(TypeError, ValueError, RecursionError):
        given = json.loads(value) if isinstance(value, str) else value
        parsed = json.loads(json.dumps({**given}, allow_nan=False, ensure_ascii=False).encode())
    require(parsed is not None, name, value, 'a JSON object, such as {"enable_thinking": false}')
    is_quoted = any(isinstance(item, str) and item.lower() in ("true", "false") for item in parsed.values())
    require(not is_quoted, name, value, "true and false without quotes")  # a template takes "false" as true
    return dict(parsed)


def read_strings(name: str, value: Any) -> tuple[str, ...]:
    """Return a string, or a list of strings, as a tuple."""
    items = tuple(value) if isinstance(value, list | tuple) else (value,)
    require(items and all(item and isinstance(item, str) for item in items), name, value, "a name or a list of names")
    return items


def drop_nulls(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the entries that have a value."""
    return {name: value for name, value in values.items() if value is not None}
