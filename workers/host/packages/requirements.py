"""Parsing of requirements files: includes, variables, and options that override pip's configuration."""

import json
import re
import shlex
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import unquote

from workers.common.redaction import MASK, USER_INFO, redact_urls
from workers.host.packages.pip_config import option_lines, read_settings, uv_environment

SHORT_OPTIONS = {"-r": "requirement", "-c": "constraint", "-i": "index-url", "-f": "find-links"}
FLAGS = frozenset({"no-index", "pre", "prefer-binary", "require-hashes"})
REPEATABLE = frozenset({"extra-index-url", "find-links", "trusted-host", "no-binary", "only-binary", "use-feature"})
EDITABLE = re.compile(r"^(-e|--editable)[\s=]*")
"""Editable requirements are installed normally, because the environment outlives the code folder."""
VARIABLE = re.compile(r"\$\{([A-Z0-9_]+)\}")
MIN_SECRET_CHARACTERS = 4
"""Shorter values, such as the user `git`, are masked only within URLs."""


@dataclass(frozen=True, slots=True, repr=False)
class Requirements:
    """The input for uv. Its lines and variables may contain credentials."""

    lines: tuple[str, ...]
    folder: Path
    environ: Mapping[str, str]
    secrets: frozenset[str]

    def redact(self, text: str) -> str:
        """Mask URL credentials, URL queries and the values of expanded variables."""
        text = redact_urls(text)
        for secret in sorted(self.secrets, key=len, reverse=True):
            text = text.replace(secret, MASK)
        return text


def read_text(path: Path) -> str:
    """Decode a requirements file. PowerShell's `pip freeze >` writes UTF-16, and comments may be in any encoding."""
    data = path.read_bytes()
    return data.decode(json.detect_encoding(data), "backslashreplace")


def load_requirements(path: Path, environ: Mapping[str, str]) -> Requirements:
    """Merge a requirements file with pip's configuration. Raises ValueError if either is malformed."""
    if config := environ.get("PIP_CONFIG_FILE"):
        environ = {**environ, "PIP_CONFIG_FILE": str(path.parent / config)}
    reader = _Reader(environ)
    reader.read(path)
    lines = (*reader.lines, *option_lines(reader.settings, path.parent))
    variables = uv_environment(reader.settings, environ)
    passwords = {info.rpartition(":")[2] for info in USER_INFO.findall(" ".join([*lines, *variables.values()]))}
    secrets = reader.expanded | passwords | set(map(unquote, passwords))
    return Requirements(lines, path.parent, variables, frozenset(s for s in secrets if len(s) >= MIN_SECRET_CHARACTERS))


class _Reader:
    """Flattens a requirements file and its includes."""

    def __init__(self, environ: Mapping[str, str]) -> None:
        self.settings = read_settings(environ)
        self.lines = [f"--constraint {path}" for path in self.settings.get("constraint", "").split()]
        self.expanded: set[str] = set()
        self._environ = environ
        self._visited: set[Path] = set()

    def read(self, path: Path) -> None:
        """Add a file's requirements and options."""
        if path.resolve() in self._visited:
            return
        self._visited.add(path.resolve())
        uncommented = "\n".join(re.sub(r"(^|\s)#.*", "", line) for line in read_text(path).splitlines())
        for raw in uncommented.replace("\\\n", "").splitlines():
            line = EDITABLE.sub("", VARIABLE.sub(self._expand, raw).strip())
            if line.startswith("-"):
                for name, value in _split_options(line):
                    self._apply(name, value, path)
            elif line:
                self.lines.append(line)

    def _expand(self, found: re.Match[str]) -> str:
        if value := self._environ.get(found[1]):
            self.expanded.add(value)
        return value or found[0]

    def _apply(self, name: str, value: str, source: Path) -> None:
        is_local = "://" not in value and not value.startswith("$")
        if name == "requirement" and is_local:
            if not (source.parent / value).is_file():
                raise ValueError(f"{source.name} includes {Path(value).name}, which does not exist")
            self.read(source.parent / value)
        elif name in ("requirement", "constraint"):
            self.lines.append(f"--{name} {source.parent / value if is_local else value}")
        elif name in REPEATABLE:
            if name == "find-links" and is_local and (source.parent / value).exists():
                value = (source.parent / value).resolve().as_uri()
            self.settings[name] = f"{self.settings.get(name, '')} {value}"
        elif name == "index-url":  # as in pip, it replaces the configured extra indexes too
            configured = read_settings(self._environ).get("extra-index-url", "")
            self.settings["extra-index-url"] = self.settings.get("extra-index-url", "").removeprefix(configured)
            self.settings[name] = value
        else:
            self.settings[name] = value


def _split_options(line: str) -> Iterator[tuple[str, str]]:
    """Yield the long name and the value of each option on a line."""
    tokens = iter(shlex.split(line))
    for token in tokens:
        name, _, value = token.removeprefix("--").partition("=")
        if token[:2] in SHORT_OPTIONS:
            name = SHORT_OPTIONS[token[:2]]
            value = token[2:].removeprefix("=")
        if name not in {*FLAGS, *REPEATABLE, *SHORT_OPTIONS.values()}:
            raise ValueError(f"unknown option {re.split('[=:]', token)[0]!r}")
        if name in FLAGS:
            value = "true"
        elif not value:
            value = next(tokens, "")
        if not value:
            raise ValueError(f"option {token} needs a value")
        yield name, value
