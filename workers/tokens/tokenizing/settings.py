"""The settings of a tokenization job, and their form as the arguments of its built-in script."""

import argparse
from collections.abc import Sequence
from dataclasses import MISSING, dataclass, fields
from typing import Literal, NoReturn, get_args

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason

TextSplit = Literal["file", "paragraph", "line"]


@dataclass(frozen=True, slots=True)
class Settings:
    """The options of `muster tokenize` that the ranks need."""

    inputs: Sequence[str]
    tokenizer: str
    output: str
    revision: str = ""
    dataset_config: str = ""
    split: str = ""
    column: str = "text"
    split_text: TextSplit = "file"
    end_token: str = ""
    parse_special_tokens: bool = False
    skip_bad_records: bool = False
    part_size: int = 0
    """Input bytes per part, or 0 to derive it from the total."""

    def format_arguments(self) -> list[str]:
        """Return the options that differ from their defaults, followed by the inputs."""
        words = []
        for field in fields(self)[1:]:
            value = getattr(self, field.name)
            if value != field.default:
                words.append(_name_flag(field.name) + ("" if value is True else f"={value}"))
        return [*words, *self.inputs]


class _Parser(argparse.ArgumentParser):
    def error(self, message: str) -> NoReturn:
        raise ProgramError(Reason.of("tokenize_arguments", why=message))


def parse_arguments(words: Sequence[str]) -> Settings:
    """Parse the result of `format_arguments`. Raises ProgramError, because a spec may have been edited."""
    parser = _Parser(add_help=False, allow_abbrev=False, argument_default=argparse.SUPPRESS)
    parser.add_argument("inputs", nargs="+")
    for field in fields(Settings)[1:]:
        flag = _name_flag(field.name)
        if field.type is bool:
            parser.add_argument(flag, action="store_true")
        else:
            kind = int if field.type is int else str
            parser.add_argument(
                flag, type=kind, choices=get_args(field.type) or None, required=field.default is MISSING
            )
    return Settings(**vars(parser.parse_args(words)))


def _name_flag(name: str) -> str:
    return f"--{name.replace('_', '-')}"
