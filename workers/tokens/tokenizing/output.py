"""The output folder of a tokenization job, which also holds the job's progress until the manifest is written.

While the dataset is unfinished, a marker names the job that writes it, and each finished part has a receipt. A
later job with the same request takes the folder over, and keeps the parts whose input has not changed.
"""

import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from tempfile import TemporaryFile

import msgspec
import numpy as np

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason, abridge
from workers.common.storage.threads import map_ahead
from workers.tokens.locations import File, Location
from workers.tokens.manifest import (
    MANIFEST_FILE,
    SKIPPED_FILE,
    TOKENIZER_FOLDER,
    UNFINISHED_FILE,
    Manifest,
    Part,
    decode_manifest,
)
from workers.tokens.tokenizing.documents import PieceTally
from workers.tokens.tokenizing.inputs import CONCURRENT_READS, Unit
from workers.tokens.tokenizing.plan import RULES_VERSION, Plan, digest_files

PART_FILE = re.compile(r"part-[0-9]{5,}\.(bin|idx|json)")
RECEIPT_FILE = re.compile(r"part-[0-9]{5,}\.json")


class Marker(msgspec.Struct, frozen=True):
    """The content of UNFINISHED_FILE."""

    job: str
    request: str
    """The digest of the tokenizer, the options and the inputs as they were given."""
    tokenizer_files: list[str]


class Receipt(msgspec.Struct, frozen=True):
    """The record of a finished unit, written after its part. A unit without documents has no .bin and .idx files."""

    unit: str
    """The digest of the unit and the settings."""
    part: Part | None
    tallies: list[PieceTally]
    rules_version: int = 0

    def count(self) -> Counter[str]:
        """Return the unit's contribution to the job's metrics."""
        return Counter(
            tokens=self.part.tokens if self.part else 0,
            documents=self.part.documents if self.part else 0,
            empty_documents=sum(tally.empty for tally in self.tallies),
            skipped_records=sum(len(tally.skipped) for tally in self.tallies),
        )


def add_counts(receipts: Iterable[Receipt]) -> Counter[str]:
    """Return the job's metrics, including those that are zero."""
    total = Receipt("", None, []).count()
    for receipt in receipts:
        total.update(receipt.count())
    return total


class Output:
    """One job's view of the output folder. It deletes only files that a tokenization job has written."""

    def __init__(self, location: Location, job: str) -> None:
        self.location = location
        self._job = job

    def check_usable(self) -> Manifest | None:
        """Return the manifest of a finished dataset. Raise ProgramError if the folder has files of another origin."""
        if self.location.stat():
            raise ProgramError(Reason.of("tokenize_output_is_file", output=str(self.location)))
        files = self._list_files()
        manifest = MANIFEST_FILE in files and decode_manifest(_read(files[MANIFEST_FILE]), str(files[MANIFEST_FILE]))
        if manifest:
            return manifest
        if foreign := files.keys() - self._select_own(files, self._read_marker()):
            names = abridge(sorted(foreign), 3)
            raise ProgramError(Reason.of("tokenize_output_not_empty", output=str(self.location), files=names))
        return None

    def check_finished(self, manifest: Manifest, plan: Plan) -> None:
        """Raise ProgramError unless a finished dataset is the one that the plan would write."""
        if manifest.details.get("digest") != plan.digest(plan.units):
            raise ProgramError(Reason.of("tokenize_other_dataset", output=str(self.location)))
        files = self._list_files()
        if damaged := [part.name for part in manifest.parts if not _is_present(part, manifest.dtype, files)]:
            raise ProgramError(Reason.of("tokenize_output_damaged", output=str(self.location), part=damaged[0]))

    def take_over(
        self, plan: Plan, request: str, tokenizer: Mapping[str, bytes], is_reusable: Callable[[Receipt, Unit], bool]
    ) -> dict[int, Receipt]:
        """Make this job the folder's writer, and return the receipts that remain valid, by unit."""
        files = self._list_files()
        marker = self._read_marker()
        if marker and marker.request != request and any(map(RECEIPT_FILE.fullmatch, files)):
            raise ProgramError(Reason.of("tokenize_other_unfinished", output=str(self.location), job=marker.job))
        receipts = {
            index: receipt
            for index, receipt in self.read_receipts(plan, files).items()
            if is_reusable(receipt, plan.units[index])
        }
        kept = {f"{plan.name_part(index)}.{suffix}" for index in receipts for suffix in ("bin", "idx", "json")}
        kept |= {UNFINISHED_FILE, *(f"{TOKENIZER_FOLDER}/{name}" for name in tokenizer)}
        self._delete(self._select_own(files, marker) - kept)
        own = Marker(self._job, request, sorted(tokenizer))
        if marker != own:
            (self.location / UNFINISHED_FILE).write(msgspec.json.encode(own))
        for name, content in tokenizer.items():
            (self.location / TOKENIZER_FOLDER / name).write(content)
        return receipts

    def read_receipts(self, plan: Plan, files: Mapping[str, File] | None = None) -> dict[int, Receipt]:
        """Return the receipts of the plan's units whose parts are present."""
        listed = self._list_files() if files is None else files
        names = {index: f"{plan.name_part(index)}.json" for index in range(len(plan.units))}
        stored = {index: listed[name] for index, name in names.items() if name in listed}
        receipts = zip(stored, map_ahead(_read_receipt, stored.values(), CONCURRENT_READS), strict=True)
        return {
            index: receipt
            for index, receipt in receipts
            if receipt and receipt.unit == plan.digest(plan.units[index])
            if receipt.part is None or _is_present(receipt.part, plan.tokenizer.dtype, listed)
        }

    def check_writer(self) -> None:
        """Raise ProgramError unless this node sees the marker, and no other job has taken the folder over."""
        marker = self._read_marker()
        if marker is None:
            raise ProgramError(Reason.of("tokenize_output_unseen", output=str(self.location)))
        if marker.job != self._job:
            raise ProgramError(Reason.of("tokenize_taken_over", output=str(self.location), job=marker.job))

    def copy_tokenizer(self, plan: Plan, folder: Path) -> None:
        """Copy the dataset's tokenizer to a local folder."""
        self.check_writer()
        files = {name: (self.location / TOKENIZER_FOLDER / name).read() or b"" for name in plan.tokenizer.files}
        if digest_files(files) != plan.tokenizer.files:
            raise ProgramError(Reason.of("tokenize_input_changed", files=str(self.location / TOKENIZER_FOLDER)))
        for name, content in files.items():
            (folder / name).parent.mkdir(exist_ok=True)
            (folder / name).write_bytes(content)

    def write_receipt(self, name: str, receipt: Receipt) -> None:
        """Record that a unit is finished."""
        (self.location / f"{name}.json").write(msgspec.json.encode(receipt))

    def finish(self, plan: Plan) -> Manifest:
        """Write the list of skipped records and then the manifest, once all units are finished."""
        self.check_writer()
        found = self.read_receipts(plan)
        if missing := [plan.name_part(index) for index in range(len(plan.units)) if index not in found]:
            raise ProgramError(Reason.of("tokenize_part_lost", output=str(self.location), part=missing[0]))
        receipts = list(found.values())
        counts = add_counts(receipts)
        if not counts["documents"]:
            self.remove_progress()
            reason = Reason.of("tokenize_no_documents", empty=counts["empty_documents"], bad=counts["skipped_records"])
            raise ProgramError(reason)
        if counts["skipped_records"]:
            with TemporaryFile() as file:
                file.writelines(_format_skipped(plan, receipts))
                (self.location / SKIPPED_FILE).write(file)
        manifest = _create_manifest(plan, receipts)
        (self.location / MANIFEST_FILE).write(manifest.encode())
        return manifest

    def clean_up(self) -> None:
        """Remove what only an unfinished dataset needs. The marker goes last, so a restart completes this."""
        if self._read_marker():
            self.remove_progress()
            self._delete([UNFINISHED_FILE])

    def remove_progress(self) -> None:
        """Remove the receipts, and what killed ranks have left of their writes."""
        self.location.remove_staging()
        self._delete(filter(RECEIPT_FILE.fullmatch, self._list_files()))

    def _list_files(self) -> dict[str, File]:
        return {file.location.key[len(self.location.key) :].lstrip("/"): file for file in self.location.list_files()}

    def _read_marker(self) -> Marker | None:
        content = (self.location / UNFINISHED_FILE).read()
        try:
            return msgspec.json.decode(content, type=Marker) if content else None
        except msgspec.DecodeError:  # another program's file
            return None

    def _select_own(self, names: Iterable[str], marker: Marker | None) -> set[str]:
        if marker is None:
            return set()
        known = {UNFINISHED_FILE, SKIPPED_FILE, *(f"{TOKENIZER_FOLDER}/{name}" for name in marker.tokenizer_files)}
        return {name for name in names if name in known or PART_FILE.fullmatch(name)}

    def _delete(self, names: Iterable[str]) -> None:
        for _ in map_ahead(lambda name: (self.location / name).delete(), names, CONCURRENT_READS):
            pass


def _read(file: File) -> bytes:
    return file.read_range(0, file.size)


def _read_receipt(file: File) -> Receipt | None:
    try:
        return msgspec.json.decode(_read(file), type=Receipt)
    except msgspec.DecodeError:  # the unit is redone
        return None


def _is_present(part: Part, dtype: str, files: Mapping[str, File]) -> bool:
    data = files.get(f"{part.name}.bin")
    return data is not None and data.size == part.tokens * np.dtype(dtype).itemsize and f"{part.name}.idx" in files


def _format_skipped(plan: Plan, receipts: Iterable[Receipt]) -> Iterator[bytes]:
    lines_before: Counter[str] = Counter()
    for unit, receipt in zip(plan.units, receipts, strict=True):
        for piece, tally in zip(unit, receipt.tallies, strict=True):
            file = piece.input.location
            for number, code in tally.skipped:
                place = {"row": number} if tally.has_rows else {"line": lines_before[file] + number}
                yield msgspec.json.encode({"file": file, **place, "error": code}) + b"\n"
            if piece.kind in ("json", "text"):  # other pieces number their lines from the start of the file
                lines_before[file] += tally.lines


def _create_manifest(plan: Plan, receipts: list[Receipt]) -> Manifest:
    """Return the manifest, which has nothing that depends on the job, its ranks or the time."""
    tokenizer = plan.tokenizer
    return Manifest(
        dtype=tokenizer.dtype,
        vocab_size=tokenizer.vocab_size,
        end_token=tokenizer.end_token,
        tokenizer=tokenizer.name,
        tokenizer_digest=tokenizer.files["tokenizer.json"],
        parts=tuple(receipt.part for receipt in receipts if receipt.part),
        details={
            "digest": plan.digest(plan.units),
            "rules_version": RULES_VERSION,
            "revision": tokenizer.revision,
            "options": plan.options,
            "counts": dict(add_counts(receipts)),
        },
    )
