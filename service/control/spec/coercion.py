"""What is meant by a value of a spec that is typed loosely?

Files, forms and spreadsheets write 20 as 20.0 or "20", and 1 where text is wanted. Each function returns the plain
value, or what it was given when it means none, for the field's type below to refuse. It must not know fields.
"""

import json
import re
import shlex
import unicodedata
from collections.abc import Iterator
from contextlib import suppress
from decimal import Decimal, InvalidOperation
from typing import Annotated, Any, Literal

from pydantic import AfterValidator, BeforeValidator, Field, WithJsonSchema

from workers.host.environment import FIXED
from workers.jobfolder.aliases import DURATION, parse_duration
from workers.jobfolder.command import apply_command, parse_command
from workers.jobfolder.jobfile import as_text
from workers.wire.protocol import SPEEDS

SIZE = r"[0-9]+(\.[0-9]+)? ?([kKmMgGtT][iI]?)?[bB]?"
NUMBER = re.compile(r"[-+]?([0-9]+([.,][0-9]*)?|[.,][0-9]+)([eE][-+]?[0-9]+)?")
POWERS = {"k": 1, "m": 2, "g": 3, "t": 4}
LEAST_MEMORY = 1 << 20
"""Whoever writes fewer bytes probably forgot a unit."""
MAX_NAME_CHARACTERS, MAX_NAME_BYTES = 63, 200
"""Characters of a name; bytes, since folders are named by it."""
VARIABLE = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
MAX_VARIABLES, MAX_VARIABLE_CHARACTERS = 64, 4096
JOINERS = str.maketrans("", "", "\u200c\u200d")
"""What joins letters and emoji, and is not printable alone."""


def number(value: Any) -> Any:
    """Return the number that a text writes."""
    found = _decimal(value) if isinstance(value, str) else None
    return value if found is None else float(found)


def seconds(value: Any) -> Any:
    """Convert a number or a duration such as `2h` to seconds. Raises ValueError for any other string."""
    if isinstance(parsed := number(parse_duration(value)), str):
        raise ValueError("must be a number of seconds or a duration, such as 90s, 10m, 2h or 1h30m")
    return parsed


def _duration_schema(**bound: int) -> WithJsonSchema:
    plain = {"type": "number", **bound, "exclusiveMaximum": MAX_NUMBER}
    return WithJsonSchema({"anyOf": [plain, {"type": "string", "pattern": f"^{DURATION}$"}]})


def whole(value: Any) -> Any:
    """Return the whole number that a text, or a number with a point or an exponent, writes."""
    found = _decimal(value) if isinstance(value, str | float) else None
    return value if found is None or found % 1 else int(found)


def _decimal(value: str | float) -> Decimal | None:
    """Return the exact number, unless there is none of a usual size. ValueError for one with a comma."""
    if isinstance(value, str) and "," in value:
        raise ValueError("holds a comma; write 1000 without one, and 0.25 with a point")
    try:
        found = Decimal(value)
    except InvalidOperation:
        return None
    return found if found.is_finite() and found.adjusted() < 20 else None


def text(value: Any) -> Any:
    """Return a number or a truth as text."""
    if value is None:
        raise ValueError('is empty; write "" for an empty text, or leave it out')
    return value if isinstance(value, dict | list) else as_text(value)


def memory(value: Any) -> Any:
    """Return the bytes of a size with a unit: 1 GB is 10^9 bytes, 1 GiB 2^30."""
    if not isinstance(value, str) or not re.fullmatch(SIZE, value.strip()):
        return whole(value)
    amount, unit = re.fullmatch(r"([0-9.]+)(.*)", value.strip().lower()).groups()  # type: ignore[union-attr]
    unit = unit.strip().removesuffix("b")
    base = 1024 if unit.endswith("i") else 1000
    return int(Decimal(amount) * base ** POWERS.get(unit[:1], 0))


def limit(value: str) -> int:
    """Return how many bytes a rank may take; 0 for an empty text. ValueError for no size, and where a unit lacks."""
    found = memory(value or 0)
    if not isinstance(found, int) or found < 0 or (value.isdecimal() and 0 < found < LEAST_MEMORY):
        raise ValueError("write a size with its unit: 2GB, 500MiB")
    return found


def speeds(value: Any) -> str:
    """Return speeds as the text that stands for them, also given as a list. ValueError when they are none."""
    found = "-".join(map(str, value)) if isinstance(value, list | tuple) else str(text(value))
    if not re.fullmatch(SPEEDS, found):
        raise ValueError("must be a whole number from 1 on for each rank of a copy, as 2-1")
    return found


def name(value: str) -> str:
    """Return a name as it is stored. ValueError when it is none."""
    value = unicodedata.normalize("NFC", value.strip())
    if not 1 <= len(value) <= MAX_NAME_CHARACTERS or len(value.encode("utf-8", "replace")) > MAX_NAME_BYTES:
        raise ValueError(f"must have 1 to {MAX_NAME_CHARACTERS} characters, and at most {MAX_NAME_BYTES} bytes")
    if not value.translate(JOINERS).isprintable() or "/" in value or "\\" in value:
        raise ValueError("must be one line that can be printed, without / and \\, since files are named by it")
    return value


def words(value: Any) -> Any:
    """Return a command's words, also given as one text."""
    if not isinstance(value, str):
        return value
    return json.loads(value) if value.startswith("[") else shlex.split(value)


def expand_command(fields: dict[str, Any]) -> dict[str, Any]:
    """Move the launcher options in `script` to their own fields. An invalid command is left to `check_command`."""
    with suppress(ValueError):
        given = as_text(words(fields.get("script")))
        if isinstance(given, list) and all(isinstance(word, str) for word in given):
            return apply_command(fields, parse_command(given))
    return fields


def check_command(value: list[str]) -> list[str]:
    """Return an expanded command. Raises ValueError if it is invalid, or if a conflict prevented its expansion."""
    if value and (settings := parse_command(value).settings):
        implied = ", ".join(f"{name}={item}" for name, item in settings.items())
        raise ValueError(f"implies {implied}, but the job sets a different value; remove one")
    return value


def variables(value: dict[str, str]) -> dict[str, str]:
    """Return environment variables as they are. ValueError for what no rank can be given."""
    if len(value) > MAX_VARIABLES:
        raise ValueError(f"has {len(value)} variables, above {MAX_VARIABLES}; pass data through params")
    for name, text in value.items():
        if not VARIABLE.fullmatch(name):
            raise ValueError(f"{name!r} is no name of a variable; use letters, digits and '_', no digit first")
        if (name in FIXED and name != "PYTHONPATH") or name.startswith("MUSTER_"):
            raise ValueError(f"{name} is set by Muster, since equal bits or its own work rest on it; leave it out")
        if len(text) > MAX_VARIABLE_CHARACTERS:
            raise ValueError(f"{name} must be at most {MAX_VARIABLE_CHARACTERS} characters")
    return value


def doubts(params: dict[str, Any], path: str = "params") -> Iterator[str]:
    """Yield what a program may take for something else than its user meant: numbers and None that are text."""
    for key, value in params.items():
        match value:
            case dict():
                yield from doubts(value, f"{path}.{key}")
            case "None":
                yield f"{path}.{key} is the text 'None'; for no value write null"
            case str() if NUMBER.fullmatch(value):
                yield f"{path}.{key} is the text {value!r}; a number has no quotes, and a point"


MAX_NUMBER = 1 << 31
"""All numbers are below it: a larger one fits no column of the store and no timedelta, and would fail in the
controller's turn."""
NonNegative = Annotated[float, Field(ge=0, lt=MAX_NUMBER, allow_inf_nan=False), BeforeValidator(number)]
Positive = Annotated[float, Field(gt=0, lt=MAX_NUMBER, allow_inf_nan=False), BeforeValidator(number)]
Seconds = Annotated[NonNegative, BeforeValidator(seconds), _duration_schema(minimum=0)]
Timeout = Annotated[Positive, BeforeValidator(seconds), _duration_schema(exclusiveMinimum=0)]
Count = Annotated[int, Field(ge=0, lt=MAX_NUMBER), BeforeValidator(whole)]
PositiveInt = Annotated[int, Field(gt=0, lt=MAX_NUMBER), BeforeValidator(whole)]
Shards = Annotated[int, Field(gt=0, le=1 << 16), BeforeValidator(whole)]
"""A number of shards, so of ranks too: a rank without a shard has no work."""
Text = Annotated[str, BeforeValidator(text)]
Name = Annotated[Text, AfterValidator(name)]
Script = Annotated[
    list[Text],
    BeforeValidator(words),
    AfterValidator(check_command),
    WithJsonSchema({"anyOf": [{"type": "string"}, {"type": "array", "items": {"type": "string"}}]}),
]
Speeds = Annotated[str, BeforeValidator(speeds), WithJsonSchema({"type": "string", "pattern": f"^{SPEEDS}$"})]
Variables = Annotated[dict[str, Text], AfterValidator(variables)]
Bytes = Annotated[
    int,
    Field(ge=0, lt=1 << 53),
    BeforeValidator(memory),
    WithJsonSchema(
        {
            "anyOf": [
                {"type": "integer", "minimum": 0, "exclusiveMaximum": 1 << 53},
                {"type": "string", "pattern": f"^{SIZE}$"},
            ]
        }
    ),
]
LossScale = Annotated[
    Literal["dynamic"] | Annotated[float, Field(ge=1, lt=MAX_NUMBER, allow_inf_nan=False)],
    BeforeValidator(number),
    WithJsonSchema(
        {
            "anyOf": [
                {"type": "number", "minimum": 1, "exclusiveMaximum": MAX_NUMBER},
                {"type": "string", "pattern": "^dynamic$"},
            ]
        }
    ),
]
