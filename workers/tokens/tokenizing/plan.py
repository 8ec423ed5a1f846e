"""What a tokenization job writes: its tokenizer, settings and units, with the digests that identify them."""

import hashlib
from collections.abc import Mapping
from typing import Any, Literal

import msgspec

from workers.tokens.megatron import choose_dtype
from workers.tokens.tokenizing.inputs import Input, Unit

MIN_NAME_DIGITS = 5
RULES_VERSION = 2
"""Increment when the same files would give other units or tokens. Release 0.4.0 had 0, and 0.5.0 and 0.6.0 had 1."""


class TokenizerInfo(msgspec.Struct, frozen=True):
    """A tokenizer as the job uses it."""

    name: str
    revision: str | None
    files: dict[str, str]
    """The SHA-256 of each file, by its name within the folder."""
    vocab_size: int
    end_token: int

    @property
    def dtype(self) -> Literal["uint16", "int32"]:
        """The type of the stored tokens."""
        return choose_dtype(self.vocab_size)


class Plan(msgspec.Struct, frozen=True):
    """The work of a job, which its first generation determines."""

    tokenizer: TokenizerInfo
    options: dict[str, Any]
    """The settings that affect the parts' content. Skipping does not change a part that has no bad records."""
    units: list[Unit]
    redundant: list[Input] = []
    """The compressed files that are left out, because their content is another input."""
    rules_version: int = 0

    @property
    def inputs(self) -> list[Input]:
        """The input files, in order."""
        return list(dict.fromkeys(piece.input for unit in self.units for piece in unit))

    def name_part(self, index: int) -> str:
        """Return the name of a unit's files, without the suffix. Names sort in the order of the units."""
        return f"part-{index:0{max(MIN_NAME_DIGITS, len(str(len(self.units) - 1)))}}"

    def digest(self, work: object) -> str:
        """Return a digest of the tokenizer, the options and `work`."""
        return digest_values([self.tokenizer.files, self.tokenizer.end_token, self.options, work])


def digest_values(values: object) -> str:
    """Return the SHA-256 of values as JSON."""
    return hashlib.sha256(msgspec.json.encode(values, order="sorted")).hexdigest()


def digest_files(files: Mapping[str, bytes]) -> dict[str, str]:
    """Return the SHA-256 of each file's content."""
    return {name: hashlib.sha256(content).hexdigest() for name, content in files.items()}
