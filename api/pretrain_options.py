"""Parsers of token counts, sources, weights and phases, shared by the CLI, the SDK and the REST API.

Each accepts the text of a flag or the equivalent JSON value, and raises ValueError with the remedy.
"""

import json
import math
import os
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path
from typing import Any

from workers.common.jobfolder.jobfile import decode_text, read_spec
from workers.common.jobfolder.names import did_you_mean
from workers.common.messages.reason import Json, Reason

Weights = dict[str, float]
Sources = dict[str, list[str]]

NUMBER = r"(?:[0-9][0-9_]{0,24}(?:\.[0-9]{0,18})?|\.[0-9]{1,18})(?:e[+-]?[0-9]{1,2})?"
UNITS = {"": 0, "k": 3, "m": 6, "b": 9, "g": 9, "t": 12, "万": 4, "百万": 6, "千万": 7, "亿": 8, "千亿": 11, "万亿": 12}
"""The power of ten of each suffix."""
COUNT = re.compile(rf"({NUMBER}) ?({'|'.join(UNITS)}) ?(tokens?|steps?|步)?")
MAX_COUNT = 10**18
NAMED_LOCATION = re.compile(r"([^=/\\:]+)=(.*)", re.DOTALL)
"""A location such as /data/lang=en has no name, because a name has no separator."""
FILE_SUFFIX = re.compile(r"(_text_document)?(\.bin|\.idx|\.npy)?$")
MAX_NAME_COMPONENTS = 8
MAX_NAME_CHARACTERS = 64
"""The limit of `ctx.mixture`."""
MIXTURE_FIELDS = ("sources", "weights", "phases", "validation_files")


@dataclass(frozen=True)
class Duration:
    """An amount of training, in steps or in tokens."""

    count: int
    is_tokens: bool

    def count_steps(self, tokens_per_step: int) -> int:
        """Return the number of steps. Tokens are rounded up to a whole step."""
        return -(-self.count // tokens_per_step) if self.is_tokens else self.count


def parse_tokens(field: str, value: object) -> int:
    """Return a positive number of tokens from a number, or from text such as 500M, 1.5T, 1e12 or 100亿."""
    duration = _match_duration(value)
    if duration is None or not duration.is_tokens or not duration.count:
        raise ValueError(Reason.of("pretrain_tokens_invalid", field=field, value=repr(value)))
    return duration.count


def parse_duration(field: str, value: object) -> Duration:
    """Parse `5000steps`, or tokens such as `8B`. Digits alone are refused, because they could mean either."""
    duration = _match_duration(value)
    if duration is None or not re.search(r"[^0-9_.\s]", str(value)):
        raise ValueError(Reason.of("pretrain_duration_invalid", field=field, value=repr(value)))
    return duration


def parse_steps(field: str, value: object, tokens_per_step: int) -> int:
    """Return the steps of a duration. Raises ValueError for less than one, as when `2K` was meant as steps."""
    duration = parse_duration(field, value)
    if duration.count < (tokens_per_step if duration.is_tokens else 1):
        raise ValueError(Reason.of("pretrain_duration_short", field=field, value=repr(value), size=tokens_per_step))
    return duration.count_steps(tokens_per_step)


def parse_schedule_length(field: str, value: object, tokens_per_step: int) -> float:
    """Return a warmup or cooldown in steps or as a fraction, as a plain number gives it, or convert it from tokens."""
    number = _read_number(value)
    if number is None:
        return parse_steps(field, value, tokens_per_step)
    return number if number % 1 else int(number)


def _match_duration(value: object) -> Duration | None:
    match = COUNT.fullmatch(str(value).strip().lower())
    if match is None:
        return None
    number, suffix, unit = match.groups("tokens")
    count = Decimal(number).scaleb(UNITS[suffix])
    if count > MAX_COUNT or count % 1:
        return None
    return Duration(int(count), unit.startswith("token"))


def parse_weights(field: str, value: object) -> Weights:
    """Return the weight of each name, from a mapping or from NAME=WEIGHT pairs that commas separate."""
    pairs: list[tuple[object, object]]
    if isinstance(value, Mapping):
        pairs = [*value.items()]
    else:
        items = filter(str.strip, re.split("[,，]", str(value)))
        pairs = [(name.strip(), number) for name, _, number in (item.partition("=") for item in items)]
    weights: Weights = {}
    for name, number in pairs:
        weight = _read_number(number)
        if weight is None:
            raise ValueError(Reason.of("pretrain_weight_invalid", field=field, name=repr(name), value=repr(number)))
        if str(name) in weights:
            raise ValueError(Reason.of("pretrain_repeated", field=field, name=repr(name)))
        weights[str(name)] = weight
    if not any(weights.values()):
        raise ValueError(Reason.of("pretrain_weights_zero", field=field))
    return weights


def _read_number(value: object) -> float | None:
    text = str(value).strip().lower()
    if isinstance(value, float):
        return value if 0 <= value < math.inf else None
    return float(Decimal(text)) if re.fullmatch(NUMBER, text) else None


def parse_phases(value: Mapping[Any, Any] | Iterable[str], tokens_per_step: int) -> dict[int, Weights]:
    """Return the weights that apply once each number of steps is complete, in order.

    `value` maps a start such as `8B` or `5000steps` to weights, or lists both as `8B:web=0.4,code=0.6`.
    """
    phases: dict[int, Weights] = {}
    for start, weights in _list_phases(value):
        step = parse_steps("phases", start, tokens_per_step)
        if step in phases:
            raise ValueError(Reason.of("pretrain_phase_repeated", value=repr(start), step=step))
        phases[step] = parse_weights(f"phases.{start}", weights)
    return dict(sorted(phases.items()))


def _list_phases(value: Mapping[Any, Any] | Iterable[str]) -> Iterator[tuple[Any, Any]]:
    if isinstance(value, Mapping):
        yield from value.items()
        return
    for item in [value] if isinstance(value, str) else value:
        start, separator, weights = str(item).replace("：", ":").partition(":")
        if not separator:
            raise ValueError(Reason.of("pretrain_phase_invalid", value=repr(item)))
        yield start.strip(), weights


def parse_sources(value: Any, folder: Path | None = None) -> tuple[Sources, Weights]:
    """Return each source's locations by name, and the weights if `value` has them.

    `value` maps names to one or more locations, lists `[NAME=]LOCATION`, or alternates weights and locations as
    Megatron's `--data-path` does. With `folder`, relative paths start from it.
    """
    items, weights = _list_sources(value)
    if not items or not all(location for _, location in items):
        raise ValueError(Reason.of("pretrain_sources_invalid"))
    locations = [_locate(location, folder) for _, location in items]
    derived = _derive_names([location for (name, _), location in zip(items, locations, strict=True) if not name])
    names = [name or derived[location] for (name, _), location in zip(items, locations, strict=True)]
    if clashes := {name for name, _ in items} & {*derived.values()}:
        raise ValueError(Reason.of("pretrain_repeated", field="sources", name=repr(min(clashes))))
    sources: Sources = {}
    for name, location in zip(names, locations, strict=True):
        sources.setdefault(name, []).append(location)
    if weights and len(sources) < len(names):
        raise ValueError(Reason.of("pretrain_repeated", field="sources", name=repr(Counter(names).most_common()[0][0])))
    return sources, dict(zip(names, weights, strict=False))


def _list_sources(value: Any) -> tuple[list[tuple[str, str]], list[float]]:
    """Return the pairs of a name, which may be empty, and a location, and the weights of Megatron's syntax."""
    if isinstance(value, Mapping):
        return [(str(name), item) for name, items in value.items() for item in _list_texts(items) or [""]], []
    words = [word for item in _list_texts(value) for word in _split_weighted(item)]
    weights = [_read_number(word) for word in words[::2]]
    is_weighted = len(words) > 1 and weights[0] is not None
    if not is_weighted:
        return [*map(_split_name, words)], []
    if len(words) % 2 or None in weights:
        raise ValueError(Reason.of("pretrain_weighted_list"))
    return [*map(_split_name, words[1::2])], [weight or 0.0 for weight in weights]


def _list_texts(value: Any) -> list[str]:
    items = value if isinstance(value, list | tuple) else [value]
    if not all(isinstance(item, str | os.PathLike | int | float) for item in items):
        raise ValueError(Reason.of("pretrain_sources_invalid"))
    return [str(item).strip() for item in items]


def _split_weighted(item: str) -> list[str]:
    """Split text that starts with a weight, as a quoted `--data-path` or a line of the web form does."""
    words = item.split()
    return words if len(words) > 1 and _read_number(words[0]) is not None else [item]


def _split_name(word: str) -> tuple[str, str]:
    match = NAMED_LOCATION.fullmatch(word)
    return (match[1].strip(), match[2].strip()) if match else ("", word)


def _locate(location: str, folder: Path | None) -> str:
    """Make a path absolute without resolving links, which may lead elsewhere on the nodes."""
    if folder is None or "://" in location or location.startswith("/"):
        return location
    return os.path.abspath(folder / os.path.expanduser(location))


def _derive_names(locations: Sequence[str]) -> dict[str, str]:
    """Name each location by as many of its last components as distinguish it. A .bin and its .idx share a name."""
    parts = {location: _split_location(location) for location in locations}
    names: dict[tuple[str, ...], str] = {}
    for depth in range(1, MAX_NAME_COMPONENTS + 1):
        joined = {each: "-".join(each[-depth:])[-MAX_NAME_CHARACTERS:] or "data" for each in parts.values()} | names
        counts = Counter(joined.values())
        names |= {each: name for each, name in joined.items() if counts[name] == 1}
    if unnamed := [location for location, each in parts.items() if each not in names]:
        raise ValueError(Reason.of("pretrain_name_needed", location=unnamed[0]))
    return {location: names[each] for location, each in parts.items()}


def _split_location(location: str) -> tuple[str, ...]:
    """Return the components that have no wildcard, reduced to the characters of a name."""
    components = FILE_SUFFIX.sub("", location.split("://")[-1].rstrip("/")).split("/")
    words = (re.sub(r"[^\w.-]+", "-", re.split(r"[*?\[]", item)[0]).strip("-_.") for item in components)
    return tuple(filter(None, words))


def read_config_file(path: Path) -> Json:
    """Return the fields of a model's config.json."""
    try:
        config = json.loads(decode_text(path.read_bytes()))
    except (OSError, ValueError) as error:
        why = getattr(error, "strerror", error)
        raise ValueError(Reason.of("pretrain_config_unreadable", path=path, why=why)) from error
    if not isinstance(config, dict) or "model_type" not in config:
        raise ValueError(Reason.of("pretrain_config_untyped", path=path))
    return config


def read_mixture(path: Path) -> Json:
    """Return the MIXTURE_FIELDS of a YAML or JSON file. Relative paths start from its folder."""
    fields, folder = read_spec(path)
    fields = json.loads(json.dumps(fields))  # YAML reads a name such as 2024 as a number
    for name in fields:
        if name not in MIXTURE_FIELDS:
            hint = did_you_mean(name, MIXTURE_FIELDS)
            raise ValueError(Reason.of("pretrain_mixture_field", path=path, name=repr(name), hint=hint))
    fields = locate_validation_files(fields, folder)
    return locate_sources(fields, folder) if "sources" in fields else fields


def locate_validation_files(options: Json, folder: Path) -> Json:
    """Return the options with `validation_files`, which may be a mapping, as `[NAME=]LOCATION` with absolute paths."""
    value = options.get("validation_files")
    if not value:
        return {name: each for name, each in options.items() if name != "validation_files"}
    if isinstance(value, Mapping):
        items = _list_sources(value)[0]
    else:
        items = [_split_name(word.strip()) for item in _list_texts(value) for word in item.split(",")]
    located = [(name, location and _locate(location, folder)) for name, location in items]
    return options | {"validation_files": [f"{name}={location}" if name else location for name, location in located]}


def locate_sources(options: Json, folder: Path | None) -> Json:
    """Return the options with `sources` as a mapping, and with the `weights` that a list of sources includes."""
    sources, weights = parse_sources(options["sources"], folder)
    if weights and options.get("weights") is not None:
        raise ValueError(Reason.of("pretrain_weights_twice"))
    return options | {"sources": sources} | ({"weights": weights} if weights else {})


def format_count(count: float) -> str:
    """Format a number of tokens or parameters with three significant digits, such as 8.19B."""
    rounded = float(f"{count:.3g}")
    suffix = next((suffix for suffix in "tbmk" if rounded >= 10 ** UNITS[suffix]), "")
    return f"{rounded / 10 ** UNITS[suffix]:g}{suffix.upper()}"
