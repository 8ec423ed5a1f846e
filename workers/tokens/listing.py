"""Expansion of folders, prefixes, files and globs into token files, from listings alone."""

import posixpath
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field

from workers.common.errors import ProgramError
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason, abridge
from workers.tokens.locations import File, Location
from workers.tokens.manifest import MANIFEST_FILE, PART_FILE, SKIPPED_FILE, TOKENIZER_FOLDER, UNFINISHED_FILE
from workers.tokens.prefetch import map_concurrently
from workers.tokens.stores import BROKEN_LINK, AccessDenied

Nearby = dict[Location, File]
PAIR_SUFFIXES = (".bin", ".idx")
SUFFIXES = (*PAIR_SUFFIXES, ".npy")
DATATROVE_SUFFIXES = (".ds", ".ds.index")
NANOGPT_STEMS = ("train", "val")
VALIDATION_NAME = re.compile(r"(\A|_)(val|valid|validation|test)(_[0-9]+)?\.bin\Z")
"""nanoGPT and llm.c write such files into the folder of their training files."""
MARKERS = (MANIFEST_FILE, UNFINISHED_FILE)
MAX_PROBED = 8
"""For more prefixes and files than this, their folders are listed."""
MEGATRON_CACHE = re.compile(
    r"(-(document|sample|shuffle|dataset|dataset_sample)_index|_(doc|sample|shuffle)_idx|_indexmap_[^/]*)\.npy\Z"
)
"""The arrays of sample indices that Megatron caches beside the data. They would pass for tokens."""
OTHER_DATA = re.compile(
    r"\.((bin|idx|npy)(\.[^./]+)?|npz|jsonl|parquet|arrow|mindrecord|mds|ds|ds\.loss|tar|zip|gz|zst|zstd|xz|bz2)\Z",
    re.IGNORECASE,
)
"""Names of files that look like data, such as compressed or partly downloaded token files."""


@dataclass(frozen=True, slots=True)
class Candidate:
    """A file of tokens, and the files that describe it."""

    data: File
    index: File | None
    metadata: File | None = None
    has_nanogpt_name: bool = False
    """Whether it is one of train.bin and val.bin, which both exist and have no index."""


@dataclass(slots=True)
class Listing:
    """The token files of a dataset, and what surrounds them."""

    candidates: list[Candidate] = field(default_factory=list)
    """In the order of their paths."""
    manifests: dict[Location, File | None] = field(default_factory=dict)
    """By folder."""
    whole_folders: set[Location] = field(default_factory=set)
    """The folders of which all files are selected."""
    ignored: list[str] = field(default_factory=list)
    """The selected files that look like data, but are in no supported format."""
    validation_names: list[str] = field(default_factory=list)
    """The selected files that are left out because of VALIDATION_NAME."""


def list_token_files(locations: Sequence[Location]) -> Listing:
    """Return the token files that the locations select. Raise ProgramError if one selects none, or half of a pair."""
    listing = Listing()
    given = Counter(locations)
    parents: dict[Location, Nearby] | None = {} if len(locations) > MAX_PROBED else None
    candidates: dict[Location, Candidate] = {}
    for location in locations:
        selected, nearby = _expand(location, parents, listing)
        _note_surroundings(listing, selected, nearby)
        files, validation = _select_token_files(selected, nearby)
        listing.validation_names += [file.location.name for file in validation]
        found = _pair_files(files, nearby)
        if not found:
            raise ProgramError(_explain_empty(location, selected))
        if (repeated := found.keys() & candidates.keys()) and not _is_half_of_pair(location, given):
            raise ProgramError(Reason.of("tokens_repeated", file=min(map(str, repeated))))
        candidates |= found
    listing.candidates = [candidates[location] for location in sorted(candidates, key=str)]
    read = set(map(str, candidates))
    listing.ignored = [name for name in listing.ignored if name not in read]
    return listing


def list_unchecked(locations: Sequence[Location]) -> tuple[list[File], list[File]]:
    """Return the token files that the locations select, even incomplete ones, and all files that were seen.

    Raise ProgramError if a location selects nothing at all.
    """
    parents: dict[Location, Nearby] | None = {} if len(locations) > MAX_PROBED else None
    found: list[File] = []
    folders: dict[int, Nearby] = {}  # thousands of prefixes share the listing of their folder
    for location in locations:
        selected, nearby = _expand(location, parents, Listing())
        if not selected:
            raise ProgramError(_explain_empty(location, selected))
        found += _select_token_files(selected, nearby)[0]
        folders[id(nearby)] = nearby
    return found, [file for nearby in folders.values() for file in nearby.values()]


def _is_half_of_pair(location: Location, given: Counter[Location]) -> bool:
    """Return whether this is one of the two names of a pair, both of which are given, as by a shell's glob."""
    stem, suffix = posixpath.splitext(location.name)
    return suffix in PAIR_SUFFIXES and all(given[location.parent / (stem + each)] == 1 for each in PAIR_SUFFIXES)


def _expand(location: Location, parents: dict[Location, Nearby] | None, listing: Listing) -> tuple[list[File], Nearby]:
    """Return the files that a location selects, and those among which their partners and manifests are.

    `parents` keeps the listings of folders, so that a list of thousands of prefixes costs few requests. If it is None,
    no parent is listed, so that each of many datasets in one large folder costs few too.
    """
    names = [location, *map(location.append_suffix, PAIR_SUFFIXES)]
    denials: list[AccessDenied] = []
    below: list[File] = []
    if (parents or {}).get(location.parent, {}).keys().isdisjoint(names):
        with _noting(denials):
            below = location.list_files()
        if any(_is_token_file(file) or file.location.name in MARKERS for file in below):
            listing.whole_folders |= {file.location.parent for file in below}
            return below, _map_files(below)
    siblings = _list_siblings(location, parents, denials)
    if selected := [siblings[name] for name in names if name in siblings]:
        return selected, siblings
    matched, listed = location.expand_glob()
    if denials and not matched and not below:
        raise denials[0]
    return matched or below, _map_files([*listed, *below])


@contextmanager
def _noting(denials: list[AccessDenied]) -> Iterator[None]:
    """Defer a denial. A job may have been given only some files, and S3 then also denies the keys that are missing."""
    try:
        yield
    except AccessDenied as error:
        denials.append(error)


def _list_siblings(location: Location, parents: dict[Location, Nearby] | None, denials: list[AccessDenied]) -> Nearby:
    """Return at least the files of its folder that a prefix or a file may need."""
    parent = location.parent
    if parents is not None:
        with _noting(denials):
            if parent not in parents:
                parents[parent] = _map_files(parent.list_files(is_recursive=False))
            return parents[parent]

    def probe(name: str) -> File | None:
        with _noting(denials):
            return (parent / name).stat()
        return None  # type: ignore[unreachable]

    stem = location.name.removesuffix(".bin").removesuffix(".idx")
    stems = NANOGPT_STEMS if stem in NANOGPT_STEMS else [stem]
    names = {location.name, *(each + suffix for each in stems for suffix in PAIR_SUFFIXES), *MARKERS}
    if stem.endswith(".ds"):
        names |= {f"{stem}.index", f"{stem}.metadata"}
    return _map_files(filter(None, map_concurrently(probe, names)))


def _map_files(files: Iterable[File]) -> Nearby:
    return {file.location: file for file in files}


def _is_token_file(file: File) -> bool:
    return file.location.key.endswith(SUFFIXES) and not MEGATRON_CACHE.search(file.location.name)


def _select_token_files(selected: list[File], nearby: Nearby) -> tuple[list[File], list[File]]:
    """Return the token files of one location, and the validation files that are left out of them.

    Release 0.4.0 ignored .ds files beside other token files, so they count only where there are no others.
    """
    files = [*filter(_is_token_file, selected)]
    if not files:
        return [file for file in selected if file.location.key.endswith(DATATROVE_SUFFIXES)], []
    unindexed = [file for file in files if _is_unindexed(file.location, nearby)]
    validation = {file for file in unindexed if VALIDATION_NAME.search(file.location.name)}
    if len(validation) == len(unindexed):
        return files, []
    return [file for file in files if file not in validation], sorted(validation, key=str)


def _is_unindexed(location: Location, nearby: Nearby) -> bool:
    """Return whether this is an existing .bin file without an .idx file."""
    stem, suffix = posixpath.splitext(location.name)
    return suffix == ".bin" and location in nearby and location.parent / f"{stem}.idx" not in nearby


def _pair_files(files: list[File], nearby: Nearby) -> dict[Location, Candidate]:
    found = {}
    for file in files:
        candidate = _find_companions(file, nearby)
        for each in filter(None, (candidate.data, candidate.index, candidate.metadata)):
            if each.version == BROKEN_LINK:
                raise ProgramError(Reason.of(Code.TOKENS_FILE_MISSING, file=str(each)))
        found[candidate.data.location] = candidate
    return found


def _find_companions(file: File, nearby: Nearby) -> Candidate:
    location = file.location
    stem, suffix = posixpath.splitext(location.name)
    if suffix == ".npy":
        return Candidate(file, None)
    if location.key.endswith(DATATROVE_SUFFIXES):
        data = _find_partner(file, location.name.removesuffix(".index"), nearby)
        index, metadata = (nearby.get(data.location.append_suffix(each)) for each in (".index", ".metadata"))
        return Candidate(data, index, metadata)
    if _is_unindexed(location, nearby):
        has_both = all(_is_unindexed(location.parent / f"{each}.bin", nearby) for each in NANOGPT_STEMS)
        return Candidate(file, None, has_nanogpt_name=has_both and stem in NANOGPT_STEMS)
    data, index = (_find_partner(file, stem + each, nearby) for each in PAIR_SUFFIXES)
    return Candidate(data, index)


def _find_partner(file: File, name: str, nearby: Nearby) -> File:
    folder = file.location.parent
    if folder / name in nearby:
        return nearby[folder / name]
    raise ProgramError(Reason.of("tokens_unpaired", file=str(file), missing=name))


def _note_surroundings(listing: Listing, selected: list[File], nearby: Nearby) -> None:
    for file in selected:
        name = file.location.name
        folder = file.location.parent
        if not _is_token_file(file) and name not in MARKERS:
            is_data = OTHER_DATA.search(name) and not MEGATRON_CACHE.search(name) and name != SKIPPED_FILE
            listing.ignored += [str(file)] if is_data else []
        elif folder not in listing.manifests:
            listing.manifests[folder] = nearby.get(folder / MANIFEST_FILE)
            if listing.manifests[folder] is None and _is_tokenizer_output(file.location, nearby):
                raise ProgramError(Reason.of("tokens_unfinished", folder=str(folder)))


def _is_tokenizer_output(location: Location, nearby: Nearby) -> bool:
    """Return whether `muster tokenize` has made a file's folder. A partial copy lacks its marker."""
    folder = location.parent
    is_part = bool(PART_FILE.fullmatch(location.name))
    return folder / UNFINISHED_FILE in nearby or (is_part and folder / TOKENIZER_FOLDER / "tokenizer.json" in nearby)


def _explain_empty(location: Location, selected: list[File]) -> Reason:
    if not selected:
        return Reason.of(Code.TOKENS_NOT_FOUND, location=str(location))
    return Reason.of(
        "tokens_other_files", location=str(location), files=abridge([f.location.name for f in selected], 3)
    )
