"""datatrove's format, read by byte ranges.

NAME.ds has only tokens, as little-endian uint16 or uint32. Two optional files are written after it. NAME.ds.index has
the end of each document, in tokens (uint64). NAME.ds.metadata has the lines TOKENIZER|BYTES_PER_TOKEN and TOKENS.
"""

import re
from bisect import bisect_right

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.tokens.locations import File
from workers.tokens.megatron import StoredArray

DTYPES = {2: "<u2", 4: "<u4"}
ENTRY_BYTES = 8
MAX_METADATA_BYTES = 8192
BOM_BYTES = b"\xef\xbb\xbf\xff\xfe"
METADATA = re.compile(rb"\s*[^\r\n]+?(?:\|(?P<width>[0-9]+))?[ \t]*[\r\n]\s*(?P<tokens>[0-9]{1,19})[ \t]*(?:[\r\n]|\Z)")
"""Early releases omit the bytes per token."""


class Index:
    """A view of an index for a few lookups. It keeps what it has read, so it must be short-lived."""

    def __init__(self, file: File) -> None:
        if file.size % ENTRY_BYTES:
            raise ProgramError(Reason.of("tokens_index_damaged", file=str(file)))
        self._ends = StoredArray(file, 0, "<u8", file.size // ENTRY_BYTES)

    def count_tokens(self) -> int:
        """Return the number of tokens that the .ds file must have."""
        return self._find_start(len(self._ends))

    def find_document(self, token: int) -> int:
        """Return the document that contains a token, by binary search. Both are counted from 0."""
        return bisect_right(self._ends, token)

    def locate_document(self, document: int) -> range:
        """Return the tokens of a document."""
        return range(self._find_start(document), self._ends[document])

    def _find_start(self, document: int) -> int:
        return self._ends[document - 1] if document else 0


def read_dtype(data: File, index: File | None, metadata: File | None) -> str:
    """Return the token type that the recorded number of tokens implies. Raise ProgramError if there is none."""
    tokens, width = _read_metadata(metadata) if metadata else (None, None)
    if index is not None:
        indexed = Index(index).count_tokens()
        if tokens not in (None, indexed):
            raise ProgramError(Reason.of("tokens_ds_counts", file=str(data), indexed=indexed, recorded=tokens))
        tokens = indexed
    if tokens is None:
        raise ProgramError(Reason.of("tokens_ds_alone", file=str(data)))
    width = width or (4 if data.size > 2 * tokens else 2)
    if data.size != tokens * width:
        raise ProgramError(Reason.of("tokens_size", file=str(data), size=data.size, expected=tokens * width))
    return DTYPES[width]


def _read_metadata(file: File) -> tuple[int, int | None]:
    """Return the number of tokens, and the bytes per token if they are recorded."""
    content = file.read_range(0, MAX_METADATA_BYTES).replace(b"\0", b"")  # an editor may have saved it as UTF-16
    found = METADATA.match(content.lstrip(BOM_BYTES))
    width = int(found["width"]) if found and found["width"] else None
    if found is None or width not in (None, *DTYPES):
        raise ProgramError(Reason.of("tokens_ds_metadata", file=str(file), head=repr(content[:80])))
    return int(found["tokens"]), width
