"""Parsing of YAML and JSON job files and of KEY=VALUE overrides, shared by the CLI, the API and local runs.

This module also builds the spec of a script job from its command. Fields are validated elsewhere. Parse errors are
phrased to follow the file name, which the caller prepends.
"""

import json
import math
import os
import re
from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import yaml

from workers.common.jobfolder import yaml_text
from workers.common.jobfolder.aliases import (
    LAYOUT_ALIASES,
    MICRO_BATCH,
    drop_derived_batch_field,
    override_fields,
    rename_aliases,
)
from workers.common.jobfolder.command import apply_command, parse_command
from workers.common.jobfolder.mindformers import explain_mindformers_path, is_mindformers_config
from workers.common.messages.reason import Reason

MAX_JOB_FILE_CHARACTERS = 1 << 20
MAX_NAME_CHARACTERS = 63
NAMES = ("job.yaml", "job.yml", "job.json")
"""Job file names, in order of precedence."""
STRING_FIELDS = frozenset(
    {"name", "program", "bundle", "labels", "environment", "start_from", "script", "data", "team", "placement"}
)
"""Fields whose scalars stay strings, so that `1.10` and `yes` are kept as written."""
CODING = re.compile(rb"#.*?coding[:=]\s*([-\w.]+)")
"""An encoding declaration in the first two lines (PEP 263)."""
HINTS = (
    (re.compile(r"^[^\S\n]*```", re.MULTILINE), "remove the Markdown code fences (```)"),
    (re.compile("\u00a0"), "the file contains a no-break space; replace it with a regular space"),
    (re.compile(r"^ *\t", re.MULTILINE), "indent with spaces, not with tabs"),
    (re.compile(r"^[^\S\n]*//", re.MULTILINE), "a comment begins with #"),
)
"""Common causes of YAML syntax errors, as (pattern, remedy)."""


def read_spec(path: Path) -> tuple[dict[str, Any], Path]:
    """Read a job file, or the one in a folder, and return its fields and folder. Raises ValueError."""
    file = path
    if path.is_dir():
        file = next((path / name for name in NAMES if (path / name).exists()), path / NAMES[0])
    if (file == path or not file.exists()) and (why := explain_mindformers_path(path)):
        raise ValueError(why)
    if file.suffix == ".py":
        raise ValueError(
            f"{file} is a Python file; pass a folder with a job.yaml, or run an unmodified script with `muster run`"
        )
    try:
        text = decode_text(file.read_bytes())
        if not is_mindformers_config(text):
            return parse_job_file(text), file.parent
    except FileNotFoundError as error:
        raise ValueError(f"{file} does not exist; a job is a folder with a job.yaml and its program") from error
    except OSError as error:
        raise ValueError(f"{file} cannot be read: {error.strerror}") from error
    except ValueError as error:
        raise ValueError(f"{file} {error}") from error
    raise ValueError(Reason.of("mindformers_config", path=file))


def of_script(script: Path, arguments: Sequence[str], ranks: int, code: Path | None) -> tuple[dict[str, Any], Path]:
    """Return the spec of a script job and the folder to upload: `code`, or the script's folder."""
    file = script.resolve()
    folder = (code or script.parent).resolve()
    if not file.is_relative_to(folder):
        raise ValueError(f"{script} is not in {folder}, the uploaded folder; select a parent folder with --code")
    words = [file.relative_to(folder).as_posix(), *arguments]
    return {"name": script.stem, "script": words, "ranks": {"initial": ranks}}, folder


def spec_from_command(words: Sequence[str], ranks: int | None, code: Path | None) -> tuple[dict[str, Any], Path]:
    """Return the spec and code folder for a command typed in the current directory.

    Raises ValueError for a command that Muster cannot run, and FileNotFoundError for a missing script.
    """
    command = parse_command(words)
    entry, *arguments = command.words
    if entry == "bash":
        Path(arguments[0]).resolve(strict=True)
        raise ValueError(Reason.of("command_shell_script", name=arguments[0]))
    ranks = ranks or command.ranks or 1
    if entry == "-m":
        spec: dict[str, Any] = {
            "name": arguments[0][-MAX_NAME_CHARACTERS:],
            "script": command.words,
            "ranks": {"initial": ranks},
        }
        folder = (code or Path()).resolve()
    else:
        # A full command line keeps its working directory, which its relative paths depend on.
        is_below_cwd = Path(entry).resolve(strict=True).is_relative_to(Path.cwd())
        has_launcher = len(words) > len(command.words)
        keeps_directory = is_below_cwd and has_launcher
        spec, folder = of_script(Path(entry), arguments, ranks, code or (Path() if keeps_directory else None))
    variables = dict(command.environment)
    if "PYTHONPATH" in variables:
        variables["PYTHONPATH"] = ":".join(_relocate(item, folder) for item in variables["PYTHONPATH"].split(":"))
    python = command.python and os.path.abspath(command.python)  # not resolved: a venv's Python is a symlink
    command = replace(command, words=tuple(spec["script"]), environment=variables, python=python)
    return apply_command(spec, command), folder


def _relocate(entry: str, folder: Path) -> str:
    """Make a path within the code folder relative to it, so that it refers to the uploaded copy."""
    path = Path(entry).resolve()
    return (path.relative_to(folder) if path.is_relative_to(folder) else path).as_posix()


def find_unbundled_paths(arguments: Iterable[str], folder: Path) -> list[str]:
    """Return the script arguments that name local files which the uploaded folder will not contain."""
    found = []
    for word in arguments:
        place = Path(word.partition("=")[2] if word.startswith("-") else word)
        with suppress(OSError, ValueError):  # not a valid path
            in_folder = (folder / place).resolve()
            is_bundled = in_folder.is_relative_to(folder.resolve()) and in_folder.exists()
            is_relative = bool(place.name) and not place.is_absolute()
            if is_relative and place.exists() and not is_bundled:
                found.append(str(place))
    return found


def decode_text(data: bytes) -> str:
    """Decode a file by its byte-order mark, its encoding declaration, or as UTF-8. Raises ValueError."""
    first_lines = data.split(b"\n", 2)[:2]
    declaration = next(filter(None, map(CODING.match, first_lines)), None)
    encoding: str = json.detect_encoding(data)
    if encoding == "utf-8" and declaration is not None:
        encoding = declaration[1].decode()
    try:
        return data.decode(encoding)
    except LookupError as error:
        raise ValueError(f"declares an unknown encoding, {encoding}; save it as UTF-8") from error
    except UnicodeDecodeError as error:
        line = data[: error.start].count(b"\n") + 1
        text = f"is not {encoding.upper()} text: line {line} contains the byte 0x{data[error.start]:02x}"
        raise ValueError(f"{text}; save it as UTF-8, or declare its encoding on line 1: # coding: gbk") from error


def parse_job_file(text: str, max_nodes: float = math.inf) -> dict[str, Any]:
    """Parse JSON, or YAML with at most `max_nodes` keys and values, into spec fields. Raises ValueError."""
    if len(text) > MAX_JOB_FILE_CHARACTERS:
        raise ValueError(f"has {len(text)} characters, above {MAX_JOB_FILE_CHARACTERS}; put data into the code folder")
    fields = _parse_document(text.removeprefix("\ufeff"), STRING_FIELDS, max_nodes)
    if not isinstance(fields, dict):
        raise ValueError("must be a mapping of fields; see /v1/schema/job")
    return fields


def changed(spec: dict[str, Any], changes: Iterable[str]) -> dict[str, Any]:
    """Return the spec with KEY=VALUE overrides applied. Dotted keys such as `params.rate` address nested fields.

    Setting `steps` removes `epochs` and vice versa. An override replaces a field under any of its aliases. Raises
    ValueError for a malformed override.
    """
    names = [change.partition("=")[0].strip() for change in changes]
    for change in changes:
        spec = with_field(spec, change)
    for name, other in (("steps", "epochs"), ("epochs", "steps")):
        if name in names and other not in names and spec[name] is not None:
            spec = {key: value for key, value in spec.items() if key != other}
    return drop_derived_batch_field(spec, names)


def with_field(body: dict[str, Any], change: str) -> dict[str, Any]:
    """Return the spec with one KEY=VALUE override applied. The value is parsed as YAML. Raises ValueError."""
    name, separator, text = change.partition("=")
    names = name.strip().split(".", 1 if name.strip().startswith("data.") else -1)  # file names contain dots
    if not (separator and all(names)):
        raise ValueError(Reason.of("override_malformed", value=change))
    if len(names) > yaml_text.MAX_NESTING:
        raise ValueError(Reason.of("override_too_deep", value=change))
    try:
        value = _parse_value(text.strip(), is_text=names[0] in STRING_FIELDS)
    except ValueError as error:
        raise ValueError(Reason.of("override_unreadable", value=change, why=error, name=name)) from error
    body = rename_aliases(body)
    if names == [MICRO_BATCH] or name.strip().removeprefix("layout.") in LAYOUT_ALIASES:
        return override_fields(body, {names[-1]: value})
    return _with_value(body, names, value)


def as_text(value: Any) -> Any:
    """Recursively convert numbers and booleans to their JSON strings."""
    match value:
        case bool() | int() | float():
            return json.dumps(value)
        case dict():
            return {name: as_text(item) for name, item in value.items()}
        case list():
            return [as_text(item) for item in value]
        case _:
            return value


def _with_value(fields: dict[str, Any], names: list[str], value: Any) -> dict[str, Any]:
    first, *inner = names
    within = fields.get(first)
    if inner and isinstance(within, dict | None):
        return fields | {first: _with_value(within or {}, inner, value)}
    return fields | {".".join(names): value}


def _parse_value(text: str, *, is_text: bool) -> Any:
    """Parse an override's value as in a job file, falling back to a string."""
    if text.startswith(("[", "{", '"', "'")):
        return _parse_document(text, None if is_text else frozenset())
    found = yaml_text.load_plain(text)
    return text if is_text and found is not None else _check_serializable(found)


def _parse_document(text: str, texts: frozenset[str] | None, max_nodes: float = math.inf) -> Any:
    """Parse JSON or YAML. See yaml_text.load for `texts`. Raises ValueError."""
    trouble = ""
    try:
        if text.lstrip()[:1] in ("{", "[", '"'):
            try:
                return _check_serializable(_from_json(text, texts))
            except json.JSONDecodeError as error:
                # It may still be YAML, which also allows trailing commas, comments and unquoted keys.
                trouble = f"JSON (line {error.lineno}, column {error.colno}: {error.msg}), nor "
        return _check_serializable(yaml_text.load(text, texts, max_nodes))
    except yaml.YAMLError as error:
        raise ValueError(describe_yaml_error(text, error, trouble)) from error
    except RecursionError as error:
        raise ValueError("is nested too deeply; flatten it") from error


def describe_yaml_error(text: str, error: yaml.YAMLError, trouble: str = "") -> str:
    """Describe a YAML error with its position and likely remedy."""
    mark = getattr(error, "problem_mark", None)
    problem = getattr(error, "problem", None) or str(error)
    place = "" if mark is None else f"line {mark.line + 1}, column {mark.column + 1}: "
    if isinstance(error, yaml.constructor.ConstructorError):
        return f"is ambiguous at {place}{problem}"
    hint = next((f"; {hint}" for pattern, hint in HINTS if pattern.search(text)), "")
    return f"is not {trouble}YAML ({place}{problem}){hint}"


def _from_json(text: str, texts: frozenset[str] | None) -> Any:
    found = json.loads(text, object_pairs_hook=_reject_duplicate_keys)
    if texts is None:
        return as_text(found)
    if not isinstance(found, dict):
        return found
    return {name: as_text(value) if name in texts else value for name, value in found.items()}


def _reject_duplicate_keys(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    found = dict(pairs)
    if len(found) < len(pairs):
        counts = Counter(name for name, _ in pairs)
        raise ValueError(f"has {next(name for name in counts if counts[name] > 1)!r} twice; keep one")
    return found


def _check_serializable(value: Any) -> Any:
    """Return the value. Raises ValueError if JSON cannot represent it."""
    try:
        json.dumps(value, allow_nan=False, ensure_ascii=False).encode()
    except (TypeError, ValueError) as error:
        raise ValueError(f"contains a value that JSON cannot represent ({error}); remove or quote it") from error
    return value
