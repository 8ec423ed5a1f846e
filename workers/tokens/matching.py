"""Detection of token files that are links to, copies of or parts of other files, from a few short reads of each.

Files are compared by probes, which are short runs of tokens. A file's anchors are its probes at a fixed distance from
each end, deep enough to lie beyond a first document that many files share. A merge is searched for other files' anchors
from both of its ends, and again after each part that is found. A part of Megatron's `--partitions` is also looked for
at the documents that its number suggests.
"""

import posixpath
import re
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cache, partial
from itertools import chain
from typing import Any, NamedTuple

import numpy as np

from workers.common.wire.progress import STARTUP
from workers.tokens.catalog import Catalog, Stamp, TokenFile
from workers.tokens.locations import File
from workers.tokens.megatron import Index
from workers.tokens.prefetch import map_concurrently

# The samples of datasets that overlap depend on these five.
PROBE_TOKENS = 32
DEPTHS = (0, 256, 4096, 65536)
"""The distances of anchors from a file's ends, in tokens. A file uses the largest that fits."""
COMPARED_PROBES = 5
MAX_CANDIDATES = 8
"""Of the files with the same anchor, only the largest are compared with a place in a merge."""
MAX_PROBED_PARTS = 64
"""If manifests list more parts, they are probed only after one of `_select_outer` has matched another file."""
PARTITION_NUMBER = re.compile(r"_([0-9]{1,3})(?=_)")
"""Megatron merges PREFIX_0_text_document, PREFIX_1_text_document and so on into PREFIX_text_document."""
Use = Callable[[Stamp, Callable[[File], Any]], Any]
"""Calls a function with the file that has a stamp's content, and returns its result."""


class Place(NamedTuple):
    """Where another file has all tokens of a file."""

    container: str
    offset: int
    """In tokens."""


@dataclass(frozen=True, slots=True, eq=False)
class ProbedFile:
    """A token file, and the cached function that reads its probe at an offset."""

    name: str
    tokens: int
    checksum: str
    """The SHA-256 in a manifest, or "" if none lists the file."""
    read: Callable[[int], bytes]
    documents: int = 0
    """The number of documents in its Megatron index, or 0 without one."""
    find_starts: Callable[[range], list[int]] | None = None
    """Returns the first token of each of these documents."""

    @property
    def depth(self) -> int:
        """The distance of the file's anchors from its ends."""
        return DEPTHS[bisect_right(DEPTHS, self.tokens - PROBE_TOKENS) - 1]

    @property
    def compared_offsets(self) -> list[int]:
        """Evenly spaced offsets from the last probe to the first, at which files are the most likely to be equal."""
        last = self.tokens - PROBE_TOKENS
        return [last * number // (COMPARED_PROBES - 1) for number in reversed(range(COMPARED_PROBES))]

    def read_from_end(self, distance: int, is_backward: bool) -> bytes:
        """Return the probe at a distance from the file's start, or from its end."""
        return self.read(self.tokens - distance - PROBE_TOKENS if is_backward else distance)


class Cursor(NamedTuple):
    """A place in a file at which a part may begin, or end if the search runs backward."""

    file: ProbedFile
    distance: int
    """The tokens between it and the end from which the search runs."""
    is_backward: bool


Anchors = dict[tuple[bool, int, bytes], list[ProbedFile]]
"""Files in the order of their sizes, by the direction, the depth and the probe of an anchor."""


def open_probes(catalog: Catalog, use: Use) -> list[ProbedFile]:
    """Return the files that are long enough to compare."""

    def open_file(file: TokenFile) -> ProbedFile:
        def read(offset: int) -> bytes:
            STARTUP.advance("building")
            width = np.dtype(file.dtype).itemsize
            data = use(file.data, lambda found: found.read_range(file.offset + offset * width, PROBE_TOKENS * width))
            return np.frombuffer(data, file.dtype).astype(np.float64).tobytes()  # a copy may have another type

        def find_starts(documents: range) -> list[int]:
            assert file.index is not None, "only indexed files have documents"
            assert file.header is not None, "an index has a header"
            index = use(file.index, partial(Index, header=file.header))
            return [index.locate_document(document).start for document in documents]

        checksum = "" if file.head_digest else file.data.sha256
        documents = file.header.documents if file.header else 0
        return ProbedFile(file.data.name, file.tokens, checksum, cache(read), documents, find_starts)

    return [open_file(file) for file in catalog.files if file.tokens >= PROBE_TOKENS]


def find_places(listed: Iterable[ProbedFile]) -> dict[str, Place]:
    """Return a place of each file whose tokens another file has too. Of equal files, the first by name has none."""
    files = sorted({file.name: file for file in listed}.values(), key=lambda file: (file.tokens, file.name))
    parts = [file for file in files if file.checksum]
    copies = _place_copies(_group(parts, [part.checksum for part in parts]))
    if len(parts) == len(files) or len(files) == 1:  # `muster tokenize` writes no merges
        return copies
    if len(parts) > MAX_PROBED_PARTS:
        places = _place_by_probes(_select_outer([file for file in files if file.name not in copies]))
        matched = {*places, *(place.container for place in places.values())}
        if matched.isdisjoint(part.name for part in parts):
            return copies | places
    return _place_by_probes(files)


def _select_outer(files: Sequence[ProbedFile]) -> list[ProbedFile]:
    """Return the files without a manifest, the parts that have the size of one, and each folder's first and last."""
    sizes = {file.tokens for file in files if not file.checksum}
    folders = defaultdict(list)
    for file in files:
        if file.checksum:
            folders[posixpath.dirname(file.name)].append(file.name)
    ends = {end(names) for names in folders.values() for end in (min, max)}
    return [file for file in files if file.tokens in sizes or file.name in ends]


def _place_by_probes(files: Sequence[ProbedFile]) -> dict[str, Place]:
    similar = [*chain(*_group(files, map_concurrently(_read_anchors, files)))]
    copies = _place_copies(_group(similar, map_concurrently(_read_signature, similar)))
    return copies | _place_parts([file for file in files if file.name not in copies])


def _group(files: Sequence[ProbedFile], keys: Sequence[Hashable]) -> list[list[ProbedFile]]:
    """Return the groups of several files with the same key."""
    groups = defaultdict(list)
    for file, key in zip(files, keys, strict=True):
        groups[key].append(file)
    return [group for group in groups.values() if len(group) > 1]


def _place_copies(groups: Iterable[list[ProbedFile]]) -> dict[str, Place]:
    return {copy.name: Place(first.name, 0) for first, *copies in groups for copy in copies}


def _read_anchors(file: ProbedFile) -> tuple[int, bytes, bytes]:
    return file.tokens, file.read_from_end(file.depth, False), file.read_from_end(file.depth, True)


def _read_signature(file: ProbedFile) -> Hashable:
    return _read_anchors(file), *map(file.read, file.compared_offsets)


def _place_parts(files: Sequence[ProbedFile]) -> dict[str, Place]:
    """Return the place of each part in the largest file that has it. `files` are in the order of their sizes."""
    match = partial(_match_parts, anchors=_index_anchors(files), depths=sorted({file.depth for file in files}))
    found: dict[tuple[ProbedFile, ProbedFile], int] = {}

    def search(cursors: list[Cursor]) -> None:
        while cursors:
            following = []
            for cursor, parts in zip(cursors, map_concurrently(match, cursors), strict=True):
                for part in (part for part in parts if (part, cursor.file) not in found):
                    found[part, cursor.file] = _find_offset(cursor, part)
                    following.append(cursor._replace(distance=cursor.distance + part.tokens))
            cursors = [*dict.fromkeys(following)]

    merges = [file for file in files if file.tokens > files[0].tokens]
    search([Cursor(file, 0, is_backward) for file in merges for is_backward in (False, True)])
    partitions = [
        (part, number, merge) for part, number, merge in _list_partitions(files) if (part, merge) not in found
    ]
    search([*chain(*map_concurrently(lambda each: _guess_starts(*each), partitions))])
    ordered = sorted(found, key=lambda pair: (pair[1].tokens, pair[1].name))
    return {part.name: Place(merge.name, found[part, merge]) for part, merge in ordered}


def _list_partitions(files: Sequence[ProbedFile]) -> Iterator[tuple[ProbedFile, int, ProbedFile]]:
    """Yield each file that is named like a partition of another, its number, and that other file."""
    indexed = [file for file in files if file.documents]
    by_name = defaultdict(list)
    for file in indexed:
        by_name[posixpath.basename(file.name)].append(file)
    for part in indexed:
        name = posixpath.basename(part.name)
        for number in PARTITION_NUMBER.finditer(name):
            merges = by_name.get(name[: number.start()] + name[number.end() :], [])
            yield from ((part, int(number[1]), merge) for merge in merges[-MAX_CANDIDATES:])


def _guess_starts(part: ProbedFile, number: int, merge: ProbedFile) -> list[Cursor]:
    """Return where a partition may begin. Each earlier one has as many documents, or one more."""
    assert merge.find_starts is not None, "a file with documents has an index"
    first = number * part.documents
    documents = range(first, min(first + number, merge.documents - part.documents) + 1)
    return [Cursor(merge, start, False) for start in merge.find_starts(documents) if start >= 0]


def _index_anchors(files: Sequence[ProbedFile]) -> Anchors:
    anchors: Anchors = {}
    for file in files:
        for is_backward in (False, True):
            probe = file.read_from_end(file.depth, is_backward)
            is_padding = np.unique(np.frombuffer(probe)).size == 1
            if not is_padding:
                anchors.setdefault((is_backward, file.depth, probe), []).append(file)
    return anchors


def _match_parts(cursor: Cursor, anchors: Anchors, depths: Sequence[int]) -> list[ProbedFile]:
    """Return the files whose tokens follow a cursor."""
    merge = cursor.file
    room = merge.tokens - max(cursor.distance, 1)  # a file is no part of itself
    candidates = []
    for depth in (depth for depth in depths if depth + PROBE_TOKENS <= room):
        probe = merge.read_from_end(cursor.distance + depth, cursor.is_backward)
        files = anchors.get((cursor.is_backward, depth, probe), [])
        end = bisect_right(files, room, key=lambda file: file.tokens)
        candidates += files[max(0, end - MAX_CANDIDATES) : end]
    return [part for part in candidates if _has_part(merge, part, _find_offset(cursor, part))]


def _find_offset(cursor: Cursor, part: ProbedFile) -> int:
    return cursor.file.tokens - cursor.distance - part.tokens if cursor.is_backward else cursor.distance


def _has_part(merge: ProbedFile, part: ProbedFile, start: int) -> bool:
    return all(merge.read(start + offset) == part.read(offset) for offset in part.compared_offsets)
