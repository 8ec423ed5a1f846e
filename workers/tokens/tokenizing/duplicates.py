"""Detection of inputs that repeat another input, from samples of their content.

Links and copies are named but read, because samples cannot prove that two files are equal, and repeating a source can
be intended. A compressed file beside its extracted version is left out, because `zstd -d` and `gunzip -k` leave both.
"""

import hashlib
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from functools import partial
from posixpath import basename
from typing import NamedTuple

from workers.common.storage.threads import map_ahead
from workers.text.readers.decoding import CHUNK_BYTES
from workers.text.readers.files import read_head
from workers.tokens.tokenizing.formats import TEXT_COMPRESSIONS, remove_compression
from workers.tokens.tokenizing.inputs import CONCURRENT_READS, Input, InputSource

MAX_SAMPLED_FILES = 10_000
"""In a corpus of millions of small files, nearly every size repeats. Only the largest are compared."""
Group = list[Input]


class Duplicate(NamedTuple):
    """A file that seems to have the content of another."""

    copy: Input
    original: Input

    def __str__(self) -> str:
        return f"{self.copy.location} = {self.original.location}"

    @property
    def is_redundant(self) -> bool:
        """Whether the copy is a compressed version beside the original, which is no mere excerpt of it."""
        is_beside = remove_compression(self.copy.location) == remove_compression(self.original.location)
        was_compared_whole = self.original.size < CHUNK_BYTES
        is_complete = _is_compressed(self.original) or was_compared_whole or self.original.size >= self.copy.size
        return is_beside and is_complete


def find_duplicates(inputs: Sequence[Input], environment: Mapping[str, str]) -> list[Duplicate]:
    """Return the links and copies among the inputs, and the files that differ from another only by compression."""
    files = [each for each in inputs if each.size]
    same_name = _group(files, [remove_compression(basename(each.location)) for each in files])
    versions = [group for group in same_name if len({basename(each.location) for each in group}) > 1]
    copies = _limit_groups(_group(files, [each.size for each in files]))
    for share in (0, 1, 0.5):
        copies = _split_groups(copies, partial(_read_sample, environment=environment, share=share))
    versions = _split_groups(versions, lambda each: read_head(InputSource(each.open(environment))))
    found = {each.copy: each for group in (*copies, *versions) for each in _pair_with_originals(group)}
    return sorted(found.values(), key=str)


def _group(files: Iterable[Input], keys: Iterable[Hashable]) -> list[Group]:
    """Return the groups of several files with the same key."""
    groups = defaultdict(list)
    for file, key in zip(files, keys, strict=True):
        groups[key].append(file)
    return [group for group in groups.values() if len(group) > 1]


def _limit_groups(groups: list[Group]) -> list[Group]:
    kept = []
    capacity = MAX_SAMPLED_FILES
    for group in sorted(groups, key=lambda group: -group[0].size):
        if capacity > 1:
            kept.append(group[:capacity])
            capacity -= len(group)
    return kept


def _split_groups(groups: list[Group], read: Callable[[Input], bytes]) -> list[Group]:
    """Return the subgroups of files for which `read` gives the same bytes."""
    files = [file for group in groups for file in group]
    numbers = [number for number, group in enumerate(groups) for _ in group]
    digests = map_ahead(lambda file: hashlib.sha256(read(file)).digest(), files, CONCURRENT_READS)
    return _group(files, zip(numbers, digests, strict=True))


def _read_sample(file: Input, environment: Mapping[str, str], share: float) -> bytes:
    """Return a chunk from the file's start (a share of 0) to its end (1)."""
    if share and file.size <= CHUNK_BYTES:
        return b""
    return file.open(environment).read_range(int(max(0, file.size - CHUNK_BYTES) * share), CHUNK_BYTES)


def _pair_with_originals(group: Group) -> Iterable[Duplicate]:
    """Pair each file with the fastest to read: of its own folder if it has a version there, or else of the group."""
    ordered = sorted(group, key=_rank_read_cost)
    beside: dict[str, Input] = {}
    for file in ordered:
        original = beside.setdefault(remove_compression(file.location), file)
        if file != ordered[0]:
            yield Duplicate(file, ordered[0] if original == file else original)


def _rank_read_cost(file: Input) -> int:
    if not _is_compressed(file):
        return 0
    return 1 if file.location.lower().endswith(TEXT_COMPRESSIONS) else 2


def _is_compressed(file: Input) -> bool:
    return remove_compression(file.location) != file.location
