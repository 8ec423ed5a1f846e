"""The headers of .bin files that have no index: llm.c's, which is read, and those that must not pass for tokens.

llm.c and modded-nanogpt write 256 little-endian int32 values before the tokens: a magic number, a version, the number
of tokens, and zeros.
"""

import re
import struct
from dataclasses import dataclass

import numpy as np

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.tokens.locations import File

LLMC_HEADER_BYTES = 1024
LLMC_FIELDS = struct.Struct("<iii")
LLMC_PADDING = slice(256, 512)
LLMC_MAGICS = range(2024_01_01, 2030_01_01)
"""Its checkpoints, tokenizers and multiple-choice tests have such a header too, each with a date as magic number."""
LLMC_TYPES = {2024_05_20: "<u2", 2024_08_01: "<u4"}
LLMC_DELIMITERS = {"<u2": 50256, "<u4": 128000}
"""The token before each document: GPT-2's end of text, and Llama 3's BOS. Forks use other tokenizers."""
LITGPT_MAGIC = b"LITPKDS"
LITDATA_NAME = re.compile(r"chunk-[0-9]+-[0-9]+\.[^.]+\.[^.]+")
"""A compressed chunk, whose header is compressed too."""


@dataclass(frozen=True, slots=True)
class Header:
    """The header of llm.c's training data."""

    dtype: str
    tokens: int


def parse_header(head: bytes, file: File) -> Header | None:
    """Return llm.c's header, or None for no known header. Raise ProgramError for another, or for a wrong size."""
    if head.startswith(LITGPT_MAGIC):
        raise ProgramError(Reason.of("tokens_unsupported_writer", file=str(file), writer="litgpt"))
    if _is_litdata(head, file):
        raise ProgramError(Reason.of("tokens_unsupported_writer", file=str(file), writer="litdata"))
    if len(head) < LLMC_FIELDS.size:
        return None
    magic, _, tokens = LLMC_FIELDS.unpack_from(head)
    if magic not in LLMC_MAGICS or not head[LLMC_PADDING] or any(head[LLMC_PADDING]):
        return None
    if magic not in LLMC_TYPES:
        raise ProgramError(Reason.of("tokens_llmc_other", file=str(file), magic=magic))
    expected = LLMC_HEADER_BYTES + tokens * np.dtype(LLMC_TYPES[magic]).itemsize
    if file.size != expected:
        raise ProgramError(Reason.of("tokens_size", file=str(file), size=file.size, expected=expected))
    return Header(LLMC_TYPES[magic], tokens)


def _is_litdata(head: bytes, file: File) -> bool:
    """Recognize a chunk. It begins with the number of items and their ascending byte offsets, all as uint32."""
    if LITDATA_NAME.fullmatch(file.location.name):
        return True
    values: list[int] = np.frombuffer(head, "<u4", len(head) // 4).tolist()
    if len(values) < 3 or values[0] == 0:
        return False
    offsets = values[1 : values[0] + 2]
    return offsets[0] == 4 * (values[0] + 2) and offsets == sorted(offsets) and offsets[-1] <= file.size
