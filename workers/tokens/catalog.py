"""The description of a corpus, from its listing, its manifests and a few bytes of each file. It needs no MindSpore."""

import hashlib
import math
from collections.abc import Mapping, Sequence
from pathlib import Path

import msgspec
import numpy as np

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason, abridge
from workers.common.wire.progress import STARTUP
from workers.tokens import megatron, npy
from workers.tokens.listing import Candidate, Listing, list_token_files
from workers.tokens.locations import File, Location, escape_name, open_location
from workers.tokens.manifest import Manifest, Part, decode_manifest
from workers.tokens.prefetch import map_concurrently

# The digest of a dataset depends on these three, and checkpoints store it.
HEAD_BYTES = 512
SAMPLED_DOCUMENTS = 32
ENDING_TOKENS = 256


class Stamp(msgspec.Struct, frozen=True):
    """A version of a file."""

    name: str
    """Its path or URL."""
    size: int
    version: str
    sha256: str = ""
    """Empty if it is unknown."""


class TokenFile(msgspec.Struct, frozen=True, kw_only=True):
    """A .npy file, or a .bin file with its index."""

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

    @property
    def documents(self) -> int:
        """The number of documents or rows, or 0 for a vector."""
        if self.header is not None:
            return self.header.documents
        return self.tokens // self.row_length if self.row_length else 0

    @property
    def is_raw(self) -> bool:
        """Whether the file has only tokens, so that their type is inferred."""
        return self.index is None and self.offset == 0

    @property
    def stamps(self) -> tuple[Stamp, ...]:
        """The data file, and the index if there is one."""
        return (self.data,) if self.index is None else (self.data, self.index)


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
    def notes(self) -> list[Reason]:
        """Warnings for the user."""
        notes = [Reason.of("tokens_ignored", files=abridge(self.ignored, 3))] if self.ignored else []
        if raw := [file for file in self.files if file.is_raw]:
            names = abridge([file.data.name for file in raw], 3)
            notes.append(Reason.of("tokens_raw_inferred", files=names, dtype=np.dtype(raw[0].dtype).name))
        return notes


def count_samples(tokens: int, length: int, validation: int = 0) -> int:
    """Return the number of training samples after `validation` are held out. Raise ProgramError if none remains."""
    samples = max(tokens - 1, 0) // length
    if samples == 0:
        raise ProgramError(Reason.of("tokens_too_few", tokens=tokens, length=length))
    if samples <= validation:
        raise ProgramError(Reason.of("tokens_all_held_out", validation=validation, samples=samples, length=length))
    return samples - validation


def read_catalog(
    files: str | Path | Sequence[str | Path], environment: Mapping[str, str], timeout: float = math.inf
) -> Catalog:
    """Describe the folders, prefixes, files or globs in `files`, which are absolute paths or s3:// URLs.

    Raises ProgramError for invalid files, and StorageUnavailable after an outage of `timeout` seconds.
    """
    names = [files] if isinstance(files, str | Path) else files
    return describe_listing(list_token_files([open_location(name, environment, timeout) for name in names]))


def describe_listing(listing: Listing) -> Catalog:
    """Read the manifests and headers of listed files, and check each file's size against them."""
    manifests = _read_manifests(listing)
    parts = {folder / f"{part.name}.bin": part for folder, each in manifests.items() for part in each.parts}
    _check_complete(listing, parts)

    def describe(candidate: Candidate) -> TokenFile:
        STARTUP.advance("building")
        location = candidate.data.location
        if location.parent in manifests:
            return _describe_part(candidate, manifests[location.parent], parts.get(location))
        return _describe_array(candidate.data) if candidate.index is None else _describe_pair(candidate)

    files = map_concurrently(describe, listing.candidates)
    _check_raw_types(files)
    first = next((msgspec.structs.replace(each, parts=()) for each in manifests.values()), None)
    return Catalog(
        tuple(files), first, _sample_endings(listing.candidates, files), tuple(map(escape_name, listing.ignored))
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
    if part is None or candidate.index is None:
        raise ProgramError(Reason.of("tokens_part_unlisted", file=str(candidate.data)))
    dtype = np.dtype(manifest.dtype).newbyteorder("<")
    header = megatron.Header(dtype.str, part.documents, part.documents + 1)
    _check_size(candidate.data, part.tokens * dtype.itemsize)
    _check_size(candidate.index, header.index_bytes)
    data = _stamp(candidate.data, part.bin_sha256)
    index = _stamp(candidate.index, part.idx_sha256)
    return TokenFile(data=data, index=index, dtype=dtype.str, tokens=part.tokens, header=header)


def _describe_pair(candidate: Candidate) -> TokenFile:
    assert candidate.index is not None, "a .bin file is listed only with its index"
    head = candidate.index.read_range(0, HEAD_BYTES)
    header = megatron.parse_header(head, candidate.index)
    _check_size(candidate.data, megatron.Index(candidate.index, header).measure_data())
    return TokenFile(
        data=_stamp(candidate.data),
        index=_stamp(candidate.index),
        dtype=header.dtype,
        tokens=candidate.data.size // np.dtype(header.dtype).itemsize,
        header=header,
        head_digest=_digest_head(head),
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


def _sample_endings(candidates: Sequence[Candidate], files: Sequence[TokenFile]) -> tuple[Ending, ...]:
    """Return the endings of documents that are evenly spaced over the files, and within each."""
    numbers = [number for number, file in enumerate(files) if file.header and file.tokens and not file.data.sha256]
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
    assert file.header is not None, "an index has a header"
    span = megatron.Index(candidate.index, file.header).locate_document(document)
    if not 0 <= span.start <= span.stop <= file.tokens:
        raise ProgramError(Reason.of("tokens_index_damaged", file=str(candidate.index)))
    last = span[-ENDING_TOKENS:]
    width = np.dtype(file.dtype).itemsize
    values = np.frombuffer(candidate.data.read_range(last.start * width, len(last) * width), file.dtype)
    return tuple(int(value) if abs(value) < 2**63 else -1 for value in values.tolist())  # also -1 for NaN


def resolve_end_token(catalog: Catalog, given: int | None) -> tuple[int, list[Reason]]:
    """Return the token at which documents are masked, and notes. Raise ProgramError if the files contradict it."""
    manifest = catalog.manifest
    recorded = None if manifest is None else manifest.end_token
    if given is not None and recorded not in (None, given):
        raise ProgramError(Reason.of("tokens_end_differs", given=given, recorded=recorded))
    token = recorded if given is None else given
    endings = catalog.endings
    if token is None:
        token = _infer_end_token(catalog)
        return token, [Reason.of("tokens_end_inferred", token=token, documents=len(endings))]
    others = [ending for ending in endings if ending.tokens[-1] != token]
    if not others:
        return token, []
    found = {"file": catalog.files[others[0].file].data.name, "token": token, "found": others[0].tokens[-1]}
    if recorded is None and not any(token in ending.tokens for ending in endings):
        raise ProgramError(Reason.of("tokens_end_absent", **found))
    return token, [Reason.of("tokens_end_irregular", count=len(others), documents=len(endings), **found)]


def _infer_end_token(catalog: Catalog) -> int:
    """Return the token that ends all sampled documents. A period or a newline would also occur within them."""
    endings = catalog.endings
    last = {ending.tokens[-1] for ending in endings}
    is_only_at_ends = all(last.isdisjoint(ending.tokens[:-1]) for ending in endings)
    if len(endings) < 2 or len(last) > 1 or not is_only_at_ends:
        raise ProgramError(Reason.of("tokens_end_unknown", file=catalog.files[0].data.name))
    return last.pop()
