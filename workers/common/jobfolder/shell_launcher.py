"""Static translation of a shell launcher into the equivalent `muster run` command, for error messages.

Nothing is executed. Assignments, exports and positional parameters are followed; other lines are listed as
untranslated, and variables with unknown values stay in the command as they were written.
"""

import re
import shlex
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import dropwhile, takewhile

from workers.common.jobfolder.command import ASSIGNMENT, is_launcher, parse_command

TOKEN = re.compile(r"""#.*|\d?[<>]+&?|[;&|]+|(?:"[^"]*"|'[^']*'|`[^`]*`|\$\([^)]*\)|\\.|[^\s;&|<>"'\\])+""")
PARAMETER = re.compile(r"\$(?:\{(\w+|[@*])(?::?-([^}]*))?\}|([A-Za-z_]\w*|[\d@*]))")
BLOCK_DEPTH = {"if": 1, "for": 1, "while": 1, "case": 1, "fi": -1, "done": -1, "esac": -1}
PREFIXES = frozenset({"then", "else", "do", "exec", "nohup", "time", "env"})
HARMLESS = frozenset({"echo", "set", "tee", "wait"})
MANAGED = frozenset({"PYTHONHASHSEED", "OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS"})
"""Variables that a job cannot set."""
MAX_SOURCE_BYTES, MAX_WORD_CHARACTERS, MAX_LISTED = 1 << 15, 1024, 8


def explain_launcher(name: str, source: bytes, arguments: Sequence[str]) -> str:
    """Return the error message for a shell launcher, with the commands that replace it."""
    shell = _Shell(arguments)
    for number, tokens in _split_statements(source[:MAX_SOURCE_BYTES].decode("utf-8-sig", "replace")):
        shell.follow(number, tokens)
    problem = f"{name} is a shell script, and Muster must start Python itself"
    if not shell.commands:
        return f"{problem}; pass its training command instead, for example `muster run python train.py`"
    commands = ", ".join(f"`{command}`" for command in shell.commands[:MAX_LISTED])
    if not shell.untranslated:
        return f"{problem}; the equivalent command is {commands}"
    numbers = sorted(shell.untranslated)
    lines = ", ".join(map(str, numbers[:MAX_LISTED])) + (", …" if numbers[MAX_LISTED:] else "")
    return f"{problem}; adapt {commands} (lines not translated: {lines})"


def _split_statements(source: str) -> Iterator[tuple[int, list[str]]]:
    """Yield each simple command with its last line's number, without comments and output redirections."""
    pending = ""
    for number, line in enumerate(source.splitlines(), 1):
        pending += line.removesuffix("\\")
        if line.endswith("\\"):
            continue
        tokens, statement, pending = iter([*TOKEN.findall(pending), ";"]), list[str](), ""
        for token in tokens:
            if re.fullmatch(r"\d?>+&?", token):
                next(tokens)
            elif token[0] not in ";&|#":
                statement.append(token)
            else:
                if statement := list(dropwhile(PREFIXES.__contains__, statement)):
                    yield number, statement
                statement = []


class _Shell:
    """The variables and launch commands found so far."""

    def __init__(self, arguments: Sequence[str]) -> None:
        self.commands: list[str] = []
        self.untranslated: set[int] = set()
        self._arguments = arguments
        self._values = {"PWD": ".", "PYTHONPATH": ""} | {str(n): value for n, value in enumerate(arguments, 1)}
        self._exported: dict[str, None] = {}
        self._depth = 0

    def follow(self, number: int, tokens: list[str]) -> None:
        """Apply one statement."""
        self._depth += BLOCK_DEPTH.get(tokens[0], 0)
        if tokens[0] in HARMLESS:
            return
        with suppress(ValueError):  # reported below as an untranslated line
            words = [word for token in tokens for word in self._expand(token)]
            if words and self._apply(words) and not re.search("[$`<]", "".join(words)):
                return
        self.untranslated.add(number)

    def _apply(self, words: list[str]) -> bool:
        """Record an assignment or a launch command; return whether it is translated exactly."""
        prefix = list(takewhile(ASSIGNMENT.fullmatch, words))
        if words[0] == "export":
            self._exported |= dict.fromkeys(word.partition("=")[0] for word in words[1:])
        if words[0] == "export" or prefix == words:
            for found in filter(None, map(ASSIGNMENT.fullmatch, words)):
                self._values[found[1]] = f"${found[1]}" if self._depth else found[2]
            return not self._depth
        start = next((index for index, word in enumerate(words) if is_launcher(word)), None)
        if start is None or len(self.commands) > MAX_LISTED:
            return False
        variables = {name: self._values.get(name, f"${name}") for name in self._exported}
        variables |= dict(word.split("=", 1) for word in prefix)
        kept = [f"{name}={value}" for name, value in variables.items() if name not in MANAGED]
        threads = ["--set", f"threads={variables['OMP_NUM_THREADS']}"] if "OMP_NUM_THREADS" in variables else []
        self.commands.append(shlex.join(["muster", "run", *threads, *kept, *words[start:]]))
        parse_command(words[start:])
        return start == len(prefix) and len(self.commands) == 1

    def _expand(self, token: str) -> list[str]:
        if token.strip('"') in ("$@", "${@}", "$*"):
            return list(self._arguments)
        word = "".join(shlex.split(token))
        if "'" in token or "\\" in token or "$" not in token:
            return [word]
        word = PARAMETER.sub(self._look_up, word.replace("$(pwd)", "."))
        if len(word) > MAX_WORD_CHARACTERS:
            raise ValueError("the expansion is too long")
        return [word] if '"' in token or ASSIGNMENT.fullmatch(token) else word.split()

    def _look_up(self, found: re.Match[str]) -> str:
        name, default = found[1] or found[3], found[2]
        return self._values.get(name, found[0]) if default is None else self._values.get(name) or default
