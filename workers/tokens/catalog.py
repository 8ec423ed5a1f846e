"""The description of a corpus, from its listing, its manifests and a few bytes of each file. It needs no MindSpore."""

import hashlib
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, Literal

import msgspec
import numpy as np
from numpy.typing import NDArray

from workers.common.errors import ProgramError
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason, abridge
from workers.common.wire.progress import STARTUP
from workers.tokens import bin_headers, datatrove, megatron, npy
from workers.tokens.listing import Candidate, Listing
from workers.tokens.locations import File, Location, escape_name
from workers.tokens.manifest import Manifest, Part, decode_manifest
from workers.tokens.prefetch import map_concurrently

# The digest of a dataset depends on these three, and checkpoints store it.
HEAD_BYTES = 512
SAMPLED_DOCUMENTS = 32
ENDING_TOKENS = 256

ZERO_PLACES = (0.9, 0.5)
"""A run of zeros covers one of these if it is a file's last tenth, or most of it."""
MAX_FILES_FOR_ZERO_GAPS = 64
"""In a larger corpus, each file is read only at the first place."""
ZERO_TOKENS = 256
SEARCHED_WINDOWS = 64
SEARCHED_TOKENS = 1 << 16
"""The end token is searched for in up to 4 Mi tokens, so that a corpus of books has it too."""
FIRST_SEARCHED_TOKENS = 1 << 14
Reader = Callable[["Stamp", Callable[[File], Any]], Any]
"""Calls a function with a file of a catalog, as `Corpus.read` does."""


class Stamp(msgspec.Struct, frozen=True):
    """A version of a file."""

    name: str
    """Its path or URL."""
    size: int
    version: str
    sha256: str = ""
    """Empty if it is unknown."""


class TokenFile(msgspec.Struct, frozen=True, kw_only=True):
    """A file of tokens, with its index if it has one."""

    data: Stamp
    index: Stamp | None = None
    dtype: str
    tokens: int
    offset: int = 0
    """The position of the first token in `data`, in bytes."""
    header: megatron.Header | None = None
    row_length: int = 0
    """The number of tokens in each row of a matrix."""
    head_digest: str = ""
    """A digest of the header and of the lengths or tokens that follow it."""
    writer: Literal["", "llm.c", "datatrove"] = ""
    is_zero_filled: bool = False

    @property
    def documents(self) -> int:
        """The number of documents or rows, or 0 for a vector."""
        if self.header is not None:
            return self.header.documents
        if self.index is not None:
            return self.index.size // datatrove.ENTRY_BYTES
        return self.tokens // self.row_length if self.row_length else 0

    @property
    def is_raw(self) -> bool:
        """Whether the file has only tokens, so that their type is inferred."""
        return self.index is None and self.offset == 0 and not self.writer

    @property
    def stamps(self) -> tuple[Stamp, ...]:
        """The data file, and the index if there is one."""
        return (self.data,) if self.index is None else (self.data, self.index)

    def open_index(self, index: File) -> megatron.Index | datatrove.Index:
        """Return a view of `index`, which is the file that `self.index` describes."""
        return datatrove.Index(index) if self.header is None else megatron.Index(index, self.header)

    def read_tokens(self, data: File, span: range) -> NDArray[Any]:
        """Return a range of the tokens in `data`, which is the file that `self.data` describes."""
        width = np.dtype(self.dtype).itemsize
        return np.frombuffer(data.read_range(self.offset + span.start * width, len(span) * width), self.dtype)


class Ending(msgspec.Struct, frozen=True):
    """The last tokens of a document."""

    file: int
    """The position in `Catalog.files`."""
    tokens: tuple[int, ...]


class Catalog(msgspec.Struct, frozen=True):
    """The files of a corpus, in the order in which their tokens are concatenated."""

    files: tuple[TokenFile, ...]
    manifest: Manifest | None = None
    """The first manifest, without its parts. All have the same tokenizer and end token."""
    endings: tuple[Ending, ...] = ()
    """A sample of the documents in indexed files that no manifest lists."""
    ignored: tuple[str, ...] = ()
    """Files that look like data, but are in no supported format."""
    validation_names: tuple[str, ...] = ()
    """The validation files of nanoGPT or llm.c that were beside the training files, and are left out."""
    keeps_overlaps: bool = True
    """Whether its samples stay as in release 0.4.0, which trained on validation tokens that were listed twice."""

    @property
    def tokens(self) -> int:
        """The total number of tokens."""
        return sum(file.tokens for file in self.files)

    @property
    def documents(self) -> int:
        """The total number of documents, as far as the files record them."""
        return sum(file.documents for file in self.files)

    @property
    def tokenizer_digest(self) -> str:
        """The SHA-256 of the tokenizer's file, or "" without a manifest."""
        return "" if self.manifest is None else self.manifest.tokenizer_digest

    @property
    def has_leading_delimiters(self) -> bool:
        """Whether the end token comes before each document instead, and belongs to it."""
        return all(file.writer == "llm.c" for file in self.files)

    @property
    def notes(self) -> list[Reason]:
        """Warnings for the user."""
        notes = [Reason.of("tokens_ignored", files=abridge(self.ignored, 3))] if self.ignored else []
        if raw := [file for file in self.files if file.is_raw]:
            names = abridge([file.data.name for file in raw], 3)
            notes.append(Reason.of("tokens_raw_inferred", files=names, dtype=np.dtype(raw[0].dtype).name))
        if self.validation_names:
            notes.append(Reason.of("tokens_validation_left_out", files=abridge(self.validation_names, 3)))
        if zeros := [file.data.name for file in self.files if file.is_zero_filled]:
            notes.append(Reason.of("tokens_zero_filled", files=abridge(zeros, 3)))
        return notes


def count_samples(tokens: int, length: int, validation: int = 0) -> int:
    """Return the number of training samples after `validation` are held out. Raise ProgramError if none remains."""
    samples = max(tokens - 1, 0) // length
    if samples == 0:
        raise ProgramError(Reason.of("tokens_too_few", tokens=tokens, length=length))
    if samples <= validation:
        raise ProgramError(Reason.of("tokens_all_held_out", validation=validation, samples=samples, length=length))
    return samples - validation


def describe_listing(listing: Listing) -> Catalog:
    """Read the manifests and headers of listed files, and check each file's size against them."""
    manifests = _read_manifests(listing)
    parts = {folder / f"{part.name}.bin": part for folder, each in manifests.items() for part in each.parts}
    _check_complete(listing, parts)
    zero_places = ZERO_PLACES if len(listing.candidates) <= MAX_FILES_FOR_ZERO_GAPS else ZERO_PLACES[:1]

    def describe(candidate: Candidate) -> TokenFile:
        STARTUP.advance("building")
        location = candidate.data.location
        if location.parent in manifests:
            return _describe_part(candidate, manifests[location.parent], parts.get(location))
        file = _describe_file(candidate)
        return msgspec.structs.replace(file, is_zero_filled=_is_zero_filled(file, candidate.data, zero_places))

    files = map_concurrently(describe, listing.candidates)
    _check_raw_types(files)
    first = next((msgspec.structs.replace(each, parts=()) for each in manifests.values()), None)
    return Catalog(
        files=tuple(files),
        manifest=first,
        endings=_sample_endings(listing.candidates, files),
        ignored=tuple(map(escape_name, listing.ignored)),
        validation_names=tuple(map(escape_name, listing.validation_names)),
    )


def _read_manifests(listing: Listing) -> dict[Location, Manifest]:
    files = sorted(filter(None, listing.manifests.values()), key=str)
    decoded = map_concurrently(lambda file: decode_manifest(file.read_range(0, file.size), str(file)), files)
    manifests = {file.location.parent: each for file, each in zip(files, decoded, strict=True) if each is not None}
    tokenizers = {(each.tokenizer_digest, each.end_token): str(folder) for folder, each in manifests.items()}
    if len(tokenizers) > 1:
        first, second, *_ = tokenizers.values()
        raise ProgramError(Reason.of("tokens_two_tokenizers", first=first, second=second))
    return manifests


def _check_complete(listing: Listing, parts: Mapping[Location, Part]) -> None:
    found = {candidate.data.location for candidate in listing.candidates}
    for location in parts:
        if location.parent in listing.whole_folders and location not in found:
            raise ProgramError(Reason.of("tokens_part_missing", file=str(location)))


def _check_raw_types(files: Sequence[TokenFile]) -> None:
    names = {file.dtype: file.data.name for file in files if file.is_raw}
    if len(names) > 1:
        raise ProgramError(Reason.of("tokens_raw_mixed", narrow=names["<u2"], wide=names["<u4"]))


def _stamp(file: File, sha256: str = "") -> Stamp:
    return Stamp(escape_name(str(file)), file.size, file.version, sha256)


def _check_size(file: File, expected: int) -> None:
    if file.size != expected:
        raise ProgramError(Reason.of("tokens_size", file=str(file), size=file.size, expected=expected))


def _describe_part(candidate: Candidate, manifest: Manifest, part: Part | None) -> TokenFile:
    if part is None:
        raise ProgramError(Reason.of("tokens_part_unlisted", file=str(candidate.data)))
    if candidate.index is None:
        raise ProgramError(Reason.of("tokens_unpaired", file=str(candidate.data), missing=f"{part.name}.idx"))
    dtype = np.dtype(manifest.dtype).newbyteorder("<")
    header = megatron.Header(dtype.str, part.documents, part.documents + 1)
    _check_size(candidate.data, part.tokens * dtype.itemsize)
    _check_size(candidate.index, header.index_bytes)
    data = _stamp(candidate.data, part.bin_sha256)
    index = _stamp(candidate.index, part.idx_sha256)
    return TokenFile(data=data, index=index, dtype=dtype.str, tokens=part.tokens, header=header)


def _describe_file(candidate: Candidate) -> TokenFile:
    name = candidate.data.location.name
    if name.endswith(".npy"):
        return _describe_array(candidate.data)
    if name.endswith(".ds"):
        return _describe_datatrove(candidate)
    return _describe_bin(candidate) if candidate.index is None else _describe_pair(candidate.data, candidate.index)


def _describe_pair(data: File, index: File) -> TokenFile:
    head = index.read_range(0, HEAD_BYTES)
    header = megatron.parse_header(head, index)
    megatron.check_data_size(data, index, header)
    return TokenFile(
        data=_stamp(data),
        index=_stamp(index),
        dtype=header.dtype,
        tokens=data.size // np.dtype(header.dtype).itemsize,
        header=header,
        head_digest=_digest_head(head),
    )


def _describe_bin(candidate: Candidate) -> TokenFile:
    """Describe a file of llm.c or nanoGPT. Any other may be Megatron's, whose token type only its index has."""
    data = candidate.data
    head = data.read_range(0, npy.RAW_SAMPLE_BYTES)
    describe = partial(TokenFile, data=_stamp(data), head_digest=_digest_head(head))
    if header := bin_headers.parse_header(head, data):
        return describe(dtype=header.dtype, tokens=header.tokens, offset=bin_headers.LLMC_HEADER_BYTES, writer="llm.c")
    if candidate.has_nanogpt_name and npy.infer_raw_type(head, data.size) == "<u2":
        return describe(dtype="<u2", tokens=data.size // 2)
    missing = data.location.name.removesuffix(".bin") + ".idx"
    raise ProgramError(Reason.of("tokens_bin_alone", file=str(data), missing=missing))


def _describe_datatrove(candidate: Candidate) -> TokenFile:
    data = candidate.data
    dtype = datatrove.read_dtype(data, candidate.index, candidate.metadata)
    return TokenFile(
        data=_stamp(data),
        index=None if candidate.index is None else _stamp(candidate.index),
        dtype=dtype,
        tokens=data.size // np.dtype(dtype).itemsize,
        head_digest=_digest_head(data.read_range(0, HEAD_BYTES)),
        writer="datatrove",
    )


def _describe_array(file: File) -> TokenFile:
    head = file.read_range(0, HEAD_BYTES)
    header = npy.parse_header(head, file)
    return TokenFile(
        data=_stamp(file),
        dtype=header.dtype,
        tokens=header.tokens,
        offset=header.offset,
        row_length=header.row_length,
        head_digest=_digest_head(head),
    )


def _digest_head(head: bytes) -> str:
    return hashlib.sha256(head).hexdigest()[:16]


def _is_zero_filled(file: TokenFile, data: File, places: Sequence[float]) -> bool:
    """Return whether a part of a file is mostly zeros. dolma and nanoGPT allocate a whole file before they fill it."""
    if file.tokens < 4 * ZERO_TOKENS:
        return False
    starts = (min(int(place * file.tokens), file.tokens - ZERO_TOKENS) for place in places)
    windows = (file.read_tokens(data, range(start, start + ZERO_TOKENS)) for start in starts)
    return any(np.count_nonzero(window) < ZERO_TOKENS / 2 for window in windows)


def _sample_endings(candidates: Sequence[Candidate], files: Sequence[TokenFile]) -> tuple[Ending, ...]:
    """Return the endings of documents that are evenly spaced over the files, and within each."""
    numbers = [number for number, file in enumerate(files) if file.index and file.tokens and not file.data.sha256]
    if not numbers:
        return ()
    places = (divmod(len(numbers) * draw, SAMPLED_DOCUMENTS) for draw in range(SAMPLED_DOCUMENTS))
    chosen = {(numbers[at], files[numbers[at]].documents * within // SAMPLED_DOCUMENTS) for at, within in places}

    def read_ending(choice: tuple[int, int]) -> Ending:
        number, document = choice
        return Ending(number, _read_ending(candidates[number], files[number], document))

    return tuple(ending for ending in map_concurrently(read_ending, sorted(chosen)) if ending.tokens)


def _read_ending(candidate: Candidate, file: TokenFile, document: int) -> tuple[int, ...]:
    assert candidate.index is not None, "only indexed files have documents"
    span = file.open_index(candidate.index).locate_document(document)
    if not 0 <= span.start <= span.stop <= file.tokens:
        raise ProgramError(Reason.of("tokens_index_damaged", file=str(candidate.index)))
    values = file.read_tokens(candidate.data, span[-ENDING_TOKENS:])
    return tuple(int(value) if abs(value) < 2**63 else -1 for value in values.tolist())  # also -1 for NaN


def resolve_end_token(catalog: Catalog, given: int | None, read: Reader) -> tuple[int, list[Reason]]:
    """Return the token at which documents are masked, and notes. Raise ProgramError if the files contradict it."""
    manifest = catalog.manifest
    recorded = None if manifest is None else manifest.end_token
    if given is not None and recorded not in (None, given):
        raise ProgramError(Reason.of("tokens_end_differs", given=given, recorded=recorded))
    token = recorded if given is None else given
    if token is not None:
        return token, [*_compare_endings(catalog, token), *_search_end_token(catalog, token, read)]
    if (token := infer_end_token(catalog)) is not None:
        inferred = Reason.of("tokens_end_inferred", token=token, documents=len(catalog.endings))
        return token, [inferred, *_search_end_token(catalog, token, read)]
    if catalog.has_leading_delimiters:
        token = bin_headers.LLMC_DELIMITERS[catalog.files[0].dtype]
        if not _search_end_token(catalog, token, read):
            return token, [Reason.of("tokens_delimiter_inferred", token=token)]
    raise ProgramError(Reason.of("tokens_end_unknown", file=catalog.files[0].data.name))


def _compare_endings(catalog: Catalog, token: int) -> list[Reason]:
    """Return a note if some sampled documents lack the end token. Raise ProgramError if all do."""
    endings = catalog.endings
    others = [ending for ending in endings if ending.tokens[-1] != token]
    if not others:
        return []
    is_recorded = catalog.manifest is not None and catalog.manifest.end_token is not None
    found = {"file": catalog.files[others[0].file].data.name, "token": token, "found": others[0].tokens[-1]}
    if not is_recorded and not any(token in ending.tokens for ending in endings):
        raise ProgramError(Reason.of("tokens_end_absent", **found))
    return [Reason.of("tokens_end_irregular", count=len(others), documents=len(endings), **found)]


def _search_end_token(catalog: Catalog, token: int, read: Reader) -> list[Reason]:
    """Return a note if a sample of the files without an index lacks a token. For most data, one read finds it."""
    windows = [*_list_windows([file for file in catalog.files if file.index is None and file.tokens])]
    if not windows:
        return []

    def has_token(window: tuple[TokenFile, range]) -> bool:
        file, span = window
        return bool((read(file.data, partial(file.read_tokens, span=span)) == np.int64(token)).any())

    first, span = windows[0]
    if has_token((first, span[:FIRST_SEARCHED_TOKENS])) or any(map_concurrently(has_token, windows)):
        return []
    count = sum(len(span) for _, span in windows)
    return [Reason.of(Code.TOKENS_END_MISSING, token=token, count=f"{count:,}", file=first.data.name)]


def _list_windows(files: Sequence[TokenFile]) -> Iterator[tuple[TokenFile, range]]:
    """Yield ranges of tokens that do not overlap, and are evenly spaced over the files and within each."""
    chosen = files[:: math.ceil(len(files) / SEARCHED_WINDOWS) or 1]
    for file in chosen:
        stride = max(SEARCHED_TOKENS, math.ceil(file.tokens / (SEARCHED_WINDOWS // len(chosen))))
        for start in range(0, file.tokens, stride):
            yield file, range(start, min(start + SEARCHED_TOKENS, file.tokens))


def infer_end_token(catalog: Catalog) -> int | None:
    """Return the token that ends all sampled documents. A period or a newline would also occur within them."""
    endings = catalog.endings
    last = {ending.tokens[-1] for ending in endings}
    is_only_at_ends = all(last.isdisjoint(ending.tokens[:-1]) for ending in endings)
    return last.pop() if len(endings) >= 2 and len(last) == 1 and is_only_at_ends else None
