"""The record of a corpus that a job pins at its first start, and reads that return only the pinned content.

A file counts as unchanged while it has its pinned size and version. One with another version is accepted only if its
SHA-256 is known and matches. Ranks record each such verification, so a job hashes a copy about once. Files that
the record lacks are ignored. A job that continues or replays another inherits its records.
"""

import dataclasses
import hashlib
import math
import random
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property, partial
from pathlib import PurePosixPath
from typing import TypeVar

import msgspec
from msgspec.structs import replace

from workers.common.errors import ProgramError, StorageError
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason, abridge, kind_of
from workers.common.storage.checkpoints.corpora import CATALOG_FILE, INHERITED_FILE, corpora_folder
from workers.common.storage.interface import Storage
from workers.common.storage.retrying import DELAYS, poll_intervals
from workers.common.wire.progress import STARTUP
from workers.tokens.catalog import Catalog, Stamp, TokenFile, describe_listing
from workers.tokens.listing import Listing, list_token_files, list_unchecked
from workers.tokens.locations import File, Location, escape_name, open_location
from workers.tokens.matching import Place, ProbedFile, find_places, open_probes
from workers.tokens.overlaps import Axis
from workers.tokens.prefetch import map_concurrently
from workers.tokens.stores import BROKEN_LINK, FileChanged

Result = TypeVar("Result")
MAX_HASHED_BYTES = 64 << 20
"""A corpus up to this size is hashed at the first start, whether or not it has a manifest. Digests depend on it."""
MIN_RECORDED_BYTES = 16 << 20
"""Hashing a smaller file on a path costs less than recording its verification."""
FILES_PER_SECOND = 50
"""A rank describes the corpus itself if the rank that has claimed the task is slower than this."""
POLL_SECONDS = 0.1


@dataclass(frozen=True, slots=True)
class JobFiles:
    """A job's access to its files, and the names by which all of its ranks know them."""

    environment: Mapping[str, str]
    code: str = ""
    """The folder with the job's code and uploads. Its path differs between ranks."""
    data_paths: Mapping[str, str] = field(default_factory=dict)
    """In a local run, the paths of the spec's `data` by name."""
    storage: Storage | None = None
    """Where corpora are pinned. None outside a job."""
    job: str = ""
    timeout: float = math.inf
    """How long a call waits out an outage, in seconds."""

    def locate(self, name: str) -> Location:
        """Return the location of a URL, an absolute path, or a path in the job's code or `data`."""
        path = PurePosixPath(name)
        if "://" in name or path.is_absolute() or not self.code:
            return open_location(name, self.environment, self.timeout)
        if not name or ".." in path.parts:
            raise ProgramError(Reason.of("tokens_location", location=repr(name)))
        for prefix in (path, *path.parents):
            if str(prefix) in self.data_paths:
                return open_location(str(self.data_paths[str(prefix)] / path.relative_to(prefix)), self.environment)
        return open_location(self.data_paths.get(f"{path}.bin") or f"{self.code}/{path}", self.environment)

    def shorten(self, text: str) -> str:
        """Return the name of a path or URL that is the same on all ranks."""
        text = escape_name(text)
        for name, root in sorted([*self.data_paths.items(), ("", self.code)], key=lambda item: -len(item[1])):
            if root and f"{text}/".startswith(f"{root}/"):
                return str(PurePosixPath(name, text[len(root) + 1 :]))
        return text

    def name_corpus(self, locations: Iterable[Location]) -> str:
        """Return the name of the folder with a corpus's records."""
        return _digest(sorted(self.shorten(str(each)) for each in locations))

    def name_files(self, files: Iterable[File]) -> dict[str, File]:
        """Return files by the names that `shorten` gives them."""
        return {self.shorten(str(file)): file for file in files}

    def pin(self, name: str, compute: Callable[[], Result], kind: type[Result], file_count: int = 0) -> Result:
        """Return one of the job's records, and compute it if there is none. The first rank to write it wins."""
        if self.storage is None:
            return compute()
        if (pinned := self.read_record(name, kind)) is not None:
            return pinned
        key = f"{corpora_folder(self.job)}/{name}"
        is_claimed = file_count > FILES_PER_SECOND and not self.storage.put(f"{key}.claim", b"")
        deadline = time.monotonic() + (file_count / FILES_PER_SECOND if is_claimed else 0)
        intervals = poll_intervals(self.storage, POLL_SECONDS)
        while pinned is None:
            if time.monotonic() < deadline:
                STARTUP.advance("building")
                time.sleep(next(intervals))
            else:
                self.storage.put(key, msgspec.json.encode(compute()))
            pinned = self.read_record(name, kind)
        return pinned

    def read_record(self, name: str, kind: type[Result]) -> Result | None:
        """Return one of the job's records, or None."""
        content = self.storage and self.storage.read(f"{corpora_folder(self.job)}/{name}")
        return msgspec.json.decode(content, type=kind) if content else None

    def is_upload(self, file: File) -> bool:
        """Return whether a file came with the job. The host has verified its checksum, and has set its version."""
        is_original = any(f"{file}/".startswith(f"{root}/") for root in self.data_paths.values())
        return bool(self.code) and str(file).startswith(f"{self.code}/") and not is_original


@dataclass(frozen=True, slots=True)
class Inventory:
    """The files of a corpus as they are now."""

    files: dict[str, File]
    """The files to read, by name."""
    selected: Sequence[str]
    """The names of all token files that the locations select."""
    unchanged: Catalog | None = None
    """A record that describes the corpus."""
    listing: Listing | None = None
    """What to describe if there is no such record."""
    change: Reason | None = None
    """Why an inherited record does not apply."""
    keeps_overlaps: bool = False

    def describe(self) -> Catalog:
        """Return the catalog of the files to read."""
        if self.listing is not None:
            return replace(describe_listing(self.listing), keeps_overlaps=self.keeps_overlaps)
        assert self.unchanged is not None, "an inventory has a listing or a record"
        return self.unchanged

    def list_added(self, catalog: Catalog) -> list[str]:
        """Return the names of the selected token files that a catalog lacks."""
        return sorted({*self.selected} - {stamp.name for stamp in _list_stamps(catalog)})


class Corpus:
    """The pinned files of a dataset. It is thread-safe."""

    def __init__(self, names: Sequence[str], access: JobFiles) -> None:
        """Pin the corpus, or compare it with the job's record. Raise ProgramError if it is invalid or has changed."""
        self._access = access
        self._lock = threading.Lock()
        locations = [access.locate(name) for name in names]
        self.name = access.name_corpus(locations)
        self._prefix = f"{corpora_folder(access.job)}/{self.name}"
        record = f"{self.name}/{CATALOG_FILE}"
        if pinned := access.read_record(record, Catalog):
            inventory = _find_pinned_on_node(locations, access, pinned)
        else:
            inventory = take_inventory(locations, access, access.read_record(f"{self.name}/{INHERITED_FILE}", Catalog))
        self._files = inventory.files
        """The version of each file that is known to have the pinned content."""
        count = len(inventory.listing.candidates) if inventory.listing else 0
        self.catalog = pinned or access.pin(record, partial(self._describe, inventory), Catalog, count)
        if not pinned:  # the rank whose record counts may have seen further files
            self._files |= _stat_missing(self.catalog, self._files, access)
        self._compare_files()
        self.notes = [*self.catalog.notes, *self._explain_added(inventory.list_added(self.catalog))]

    def _describe(self, inventory: Inventory) -> Catalog:
        catalog = inventory.describe()
        if inventory.listing is None:
            return catalog
        is_small = sum(stamp.size for stamp in _list_stamps(catalog)) <= MAX_HASHED_BYTES

        def restamp(stamp: Stamp) -> Stamp:
            name = self._access.shorten(stamp.name)
            sha256 = hash_file(self._files[name]) if is_small else stamp.sha256
            if stamp.sha256 not in ("", sha256):
                raise ProgramError(Reason.of("tokens_checksum", file=name))
            return replace(stamp, name=name, sha256=sha256)

        def describe(file: TokenFile) -> TokenFile:
            return replace(file, data=restamp(file.data), index=file.index and restamp(file.index))

        files = map_concurrently(describe, catalog.files) if is_small else map(describe, catalog.files)
        return replace(catalog, files=tuple(files), ignored=tuple(map(self._access.shorten, catalog.ignored)))

    def _explain_added(self, added: list[str]) -> list[Reason]:
        """Name the files that a rank has noticed first, so that the job has one note however the folder grows."""
        return explain_added(added and self._access.pin(f"{self.name}/added.json", lambda: added, list[str]))

    def _compare_files(self) -> None:
        copies = []
        for stamp in _list_stamps(self.catalog):
            file = self._files.get(stamp.name)
            if file is None or not self._is_trusted(stamp, file):
                copies.append((stamp, _check_comparable(stamp, file)))
        if copies:
            self._verify_copies(copies)

    def _is_trusted(self, stamp: Stamp, file: File) -> bool:
        """Return whether a file needs no hashing. In a local run, the code folder is not an upload, and may change."""
        is_cheap = bool(stamp.sha256) and file.size < MIN_RECORDED_BYTES
        is_upload = self._access.is_upload(file) and not is_cheap
        return file.size == stamp.size and (file.version == stamp.version or is_upload)

    def _verify_copies(self, copies: list[tuple[Stamp, File]]) -> None:
        storage = self._access.storage
        verified = set(storage.list(f"{self._prefix}/verified")) if storage else set()
        random.SystemRandom().shuffle(copies)  # so that the ranks share the work
        with STARTUP.track("hashing"):
            for stamp, file in copies:
                if self._locate_receipt(stamp, file) not in verified:
                    self._verify_copy(stamp, file)

    def _locate_receipt(self, stamp: Stamp, file: File) -> str:
        return f"{self._prefix}/verified/{_digest([stamp.name, file.version])}"

    def _verify_copy(self, stamp: Stamp, file: File) -> None:
        is_costly = file.location.store.is_remote or file.size >= MIN_RECORDED_BYTES
        storage = self._access.storage if is_costly else None
        if storage and storage.size(self._locate_receipt(stamp, file)) is not None:
            return
        if hash_file(file) != stamp.sha256:
            raise _refuse_change(Reason.of("tokens_file_differs", file=stamp.name))
        if storage:
            storage.put(self._locate_receipt(stamp, file), b"")

    def read(self, stamp: Stamp, use: Callable[[File], Result]) -> Result:
        """Return `use(file)` for a file with the pinned content. Raise ProgramError if it has changed."""
        while True:
            file = self._files[stamp.name]
            try:
                return use(file)
            except FileChanged:
                self._replace_file(stamp, file)

    @cached_property
    def _probes(self) -> list[ProbedFile]:
        return open_probes(self.catalog, self.read)

    def compare(self, others: Iterable["Corpus"]) -> Axis:
        """Return the axis of this corpus and others. One rank reads the files for it, once per job."""
        corpora = {corpus.name: corpus for corpus in (self, *others)}
        catalogs = [corpus.catalog for corpus in corpora.values()]
        count = sum(len(catalog.files) for catalog in catalogs)
        if count == 1:
            return Axis(catalogs, {})

        def find() -> dict[str, Place]:
            return find_places(file for corpus in corpora.values() for file in corpus._probes)

        return Axis(
            catalogs, self._access.pin(f"{_digest(sorted(corpora))}/places.json", find, dict[str, Place], count)
        )

    def _replace_file(self, stamp: Stamp, stale: File) -> None:
        with DELAYS.watch(stale.location.origin), self._lock:  # hashing a large file is no hang
            if self._files[stamp.name] is not stale:
                return
            found = stale.location.stat()
            if found is None and _is_unmounted(stale.location):
                raise _blame_node(Reason.of(Code.TOKENS_FILE_MISSING, file=stamp.name))
            if found == stale:  # reading it again would fail again
                raise _refuse_change(Reason.of("tokens_file_modified", file=stamp.name))
            copy = _check_comparable(stamp, found)
            self._verify_copy(stamp, copy)
            self._files[stamp.name] = copy


def take_inventory(locations: Sequence[Location], access: JobFiles, inherited: Catalog | None) -> Inventory:
    """Return the files that a new job reads: those that its parent has pinned, or else all.

    A corpus that has lost or resized a file is new data, which a checkpoint refuses if it has read the old.
    """
    if inherited is None:
        return _list_anew(locations, access)
    found = _find_pinned(locations, access, inherited)
    changes = (_find_change(stamp, found.files.get(stamp.name)) for stamp in _list_stamps(inherited))
    if change := next(filter(None, changes), None):
        others = _list_anew(locations, access)
        return dataclasses.replace(others, change=change, keeps_overlaps=inherited.keeps_overlaps)
    pairs = ((stamp, found.files[stamp.name]) for stamp in _list_stamps(inherited))
    if all(file.version == stamp.version and not access.is_upload(file) for stamp, file in pairs):
        return found
    try:
        copies = _list_anew([found.files[file.data.name].location for file in inherited.files], access)
    except ProgramError:  # the folder is being extended, so only the record's checksums can vouch for them
        return found
    return dataclasses.replace(copies, selected=found.selected, keeps_overlaps=inherited.keeps_overlaps)


def explain_added(names: Sequence[str]) -> list[Reason]:
    """Return the note on ignored files, if there are any."""
    return [Reason.of(Code.TOKENS_ADDED_IGNORED, files=abridge(names, 3))] if names else []


def _list_anew(locations: Sequence[Location], access: JobFiles) -> Inventory:
    listing = list_token_files(locations)
    listing.candidates.sort(key=lambda candidate: access.shorten(str(candidate.data)))
    files = access.name_files(file for each in listing.candidates for file in (each.data, each.index) if file)
    return Inventory(files, [*files], listing=listing)


def _find_pinned(locations: Sequence[Location], access: JobFiles, catalog: Catalog) -> Inventory:
    """Find a record's files, whatever has appeared beside them. Only their listing is read, and no manifest."""
    try:
        selected, seen = list_unchecked(locations)
    except ProgramError:  # as for a new subfolder that only its writer may list
        files = _stat_missing(catalog, {}, access)
        if len(files) < len(_list_stamps(catalog)):
            raise
        return Inventory(files, [], catalog)
    files = access.name_files(file for file in (*seen, *selected) if file.version != BROKEN_LINK)
    files |= _stat_missing(catalog, files, access)
    pinned = {stamp.name: files[stamp.name] for stamp in _list_stamps(catalog) if stamp.name in files}
    return Inventory(pinned, [*access.name_files(selected)], catalog)


def _find_pinned_on_node(locations: Sequence[Location], access: JobFiles, catalog: Catalog) -> Inventory:
    try:
        return _find_pinned(locations, access, catalog)
    except ProgramError as error:
        why = Reason.from_error(error)
        if kind_of(why) == Code.TOKENS_NOT_FOUND and not any(each.store.is_remote for each in locations):
            raise _blame_node(why) from None
        raise


def _stat_missing(catalog: Catalog, known: Mapping[str, File], access: JobFiles) -> dict[str, File]:
    """Look for the pinned files that a listing lacks. A new folder hides the pair whose prefix is its name."""
    names = [stamp.name for stamp in _list_stamps(catalog) if stamp.name not in known]
    found = map_concurrently(lambda name: access.locate(name).stat(), names)
    return {name: file for name, file in zip(names, found, strict=True) if file}


def _list_stamps(catalog: Catalog) -> list[Stamp]:
    return [stamp for file in catalog.files for stamp in file.stamps]


def _is_unmounted(location: Location) -> bool:
    return not location.store.is_remote and not location.parent.list_files(is_recursive=False)


def _blame_node(why: Reason) -> StorageError:
    """Return an error after which the rank is replaced, because another node may have the files."""
    return StorageError(Reason.of("tokens_node_lacks", why=why))


def _find_change(stamp: Stamp, file: File | None) -> Reason | None:
    """Return why a file cannot have the pinned content, as far as its listing tells."""
    if file is None:
        return Reason.of(Code.TOKENS_FILE_MISSING, file=stamp.name)
    if file.size != stamp.size:
        return Reason.of("tokens_file_resized", file=stamp.name, size=file.size, pinned=stamp.size)
    return None


def _check_comparable(stamp: Stamp, file: File | None) -> File:
    """Return a file of another version if its checksum can tell whether it is a copy. Otherwise raise ProgramError."""
    if change := _find_change(stamp, file):
        raise _refuse_change(change)
    assert file is not None, "a missing file is a change"
    if not stamp.sha256:
        raise ProgramError(Reason.of("tokens_unverifiable", file=stamp.name))
    return file


def _refuse_change(why: Reason) -> ProgramError:
    return ProgramError(Reason.of("tokens_changed", why=why))


def _digest(values: Sequence[str]) -> str:
    return hashlib.sha256(msgspec.json.encode(values)).hexdigest()[:32]


def hash_file(file: File) -> str:
    """Return a file's SHA-256."""
    total = hashlib.sha256()
    for chunk in file.stream():
        total.update(chunk)
        STARTUP.advance("hashing", len(chunk))
    return total.hexdigest()
