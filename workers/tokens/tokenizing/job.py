"""One rank's part in a generation of a tokenization job.

Rank 0 prepares the output and announces the unfinished units. Each rank claims its share of them, and then any that
slower ranks have not begun. Rank 0 reports the progress of all, and writes the manifest. Claims and announcements are
write-once keys in the job's storage, and apply to one generation.
"""

import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from functools import cache, partial
from itertools import chain, compress
from pathlib import Path
from tempfile import TemporaryDirectory

import msgspec

from workers.common.errors import ProgramError
from workers.common.jobfolder.dataset_layout import Span
from workers.common.messages.reason import Reason, abridge
from workers.common.storage.interface import Storage
from workers.common.storage.retrying import poll_intervals
from workers.common.storage.threads import map_ahead
from workers.common.wire.activity import Activity
from workers.text.readers.files import SUFFIXES, get_suffix
from workers.text.threads import open_pool
from workers.text.tokenizer import Tokenizer, list_tokenizer_files
from workers.tokens.locations import escape_name, open_location
from workers.tokens.manifest import SKIPPED_FILE, Manifest
from workers.tokens.megatron import MegatronWriter
from workers.tokens.tokenizing.documents import DocumentReader, PieceTally, was_misread
from workers.tokens.tokenizing.duplicates import Duplicate, find_duplicates
from workers.tokens.tokenizing.encoding import DocumentEncoder, choose_end_token
from workers.tokens.tokenizing.formats import is_archive_name
from workers.tokens.tokenizing.inputs import (
    CONCURRENT_READS,
    Input,
    Unit,
    choose_unit_size,
    find_change,
    list_inputs,
    plan_units,
)
from workers.tokens.tokenizing.output import Output, Receipt, add_counts
from workers.tokens.tokenizing.plan import RULES_VERSION, Plan, TokenizerInfo, digest_files
from workers.tokens.tokenizing.settings import Settings
from workers.tokens.tokenizing.splits import SplitInputs
from workers.weights.pretrained.hub import ModelSource

POLL_SECONDS = 0.05
MIN_REPORT_SECONDS = 1.0
MAX_REPORT_SHARE = 0.02
"""The share of rank 0's time that listing the finished units may take."""
NAMES_PER_LINE = 10
MAX_LOGGED_NAMES = 10_000


@dataclass(frozen=True, slots=True)
class Rank:
    """A rank's place in its job, and its connections to the runtime."""

    job: str
    generation: int
    index: int
    count: int
    storage: Storage
    prefix: str
    """The keys of the storage that last until the job succeeds."""
    models: ModelSource
    environment: Mapping[str, str]
    enter: Callable[[Activity, int], None]
    """Tells the hang detector what the rank does. A new number is a sign of progress."""
    report: Callable[[int, int, Mapping[str, int]], None]
    """Reports the numbers of finished units and of all units, and the metrics."""


class Tokenization:
    """Runs one rank. It may be killed at any time."""

    def __init__(self, settings: Settings, rank: Rank) -> None:
        self._settings = settings
        self._rank = rank
        self._storage = rank.storage
        self._output = Output(open_location(settings.output, rank.environment), rank.job)
        self._keys = f"{rank.prefix}/{rank.generation}"
        self._upload: Future[None] | None = None
        self._batches = 0
        self._total = 0
        self._finished: set[int] = set()
        self._counts: Counter[str] = Counter()
        self._report_due = 0.0
        self._splits = SplitInputs(settings, rank.models, rank.environment)
        self._was_misread = cache(partial(was_misread, column=settings.column, environment=rank.environment))

    def run(self) -> None:
        """Do this rank's share. Rank 0 returns only when the dataset is complete."""
        with open_pool(1):
            if self._rank.index == 0:
                self._lead()
            else:
                self._follow()
        self._rank.enter(Activity.GATHER, 0)

    def _lead(self) -> None:
        manifest = self._output.check_usable()
        tokenizer, info, files = self._load_tokenizer()
        plan = self._make_plan(info)
        self._total = len(plan.units)
        if manifest:
            self._output.check_finished(manifest, plan)
            self._check_rules(manifest, plan)
            self._announce([])
        else:
            request = plan.digest(sorted(set(self._settings.inputs)))
            receipts = self._output.take_over(plan, request, files, partial(self._is_reusable, tokenizer=tokenizer))
            self._work(plan, tokenizer, self._share_remaining(plan, receipts))
            self._await_others()
            _refuse_change(plan, self._list_inputs()[0], info)
            manifest = self._output.finish(plan)
        self._output.clean_up()
        self._summarize(manifest)

    def _follow(self) -> None:
        intervals = poll_intervals(self._storage, POLL_SECONDS)
        self._rank.enter(Activity.GATHER, 0)
        while (announced := self._storage.read(f"{self._keys}/pending")) is None:
            time.sleep(next(intervals))
        pending = msgspec.json.decode(announced, type=list[int])
        if not pending:
            return
        self._rank.enter(Activity.IDLE, 0)
        plan = msgspec.json.decode(self._storage.read(f"{self._rank.prefix}/plan") or b"", type=Plan)
        with TemporaryDirectory() as folder:
            try:
                self._output.copy_tokenizer(plan, Path(folder))
            except ProgramError:
                if self._list_units("finished").issuperset(pending):  # the others have completed the dataset
                    return
                raise
            tokenizer = Tokenizer(Path(folder), parses_special_tokens=self._settings.parse_special_tokens)
        self._work(plan, tokenizer, pending)

    def _load_tokenizer(self) -> tuple[Tokenizer, TokenizerInfo, dict[str, bytes]]:
        """Return the tokenizer, its description and its files. The other ranks load the output's copy."""
        settings = self._settings
        model = self._rank.models.fetch_metadata(settings.tokenizer, settings.revision or None)
        tokenizer = Tokenizer(model.folder, parses_special_tokens=settings.parse_special_tokens)
        files = {str(path.relative_to(model.folder)): path.read_bytes() for path in list_tokenizer_files(model.folder)}
        size = tokenizer.count_ids()
        end_token = choose_end_token(tokenizer, settings.end_token, size)
        return tokenizer, TokenizerInfo(model.name, model.revision, digest_files(files), size, end_token), files

    def _list_inputs(self) -> tuple[list[Input], list[str]]:
        if self._splits.is_used:
            return [each for each, _ in self._select_splits()], []
        locations = [open_location(text, self._rank.environment) for text in self._settings.inputs]
        return list_inputs(locations, self._output.location)

    def _select_splits(self) -> list[tuple[Input, Span | None]]:
        self._rank.enter(Activity.IDLE, 0)  # downloading and counting have no timeout
        return self._splits.select(self._output.location)

    def _make_plan(self, tokenizer: TokenizerInfo) -> Plan:
        """Return the job's plan, which the first generation stores."""
        inputs, ignored = self._list_inputs()
        key = f"{self._rank.prefix}/plan"
        if (stored := self._storage.read(key)) is not None:
            return self._check_plan(msgspec.json.decode(stored, type=Plan), inputs, tokenizer)
        plan, duplicates = self._divide_inputs(inputs, tokenizer)
        megabytes = f"{sum(each.size for each in plan.inputs) / 1e6:,.1f}"
        _log(Reason.of("tokenize_planned", files=len(plan.inputs), megabytes=megabytes, parts=len(plan.units)))
        _log_omissions(ignored, duplicates)
        for note in self._splits.notes:
            _log(note)
        self._storage.put(key, msgspec.json.encode(plan))  # last, because no later generation logs these
        return plan

    def _divide_inputs(self, inputs: Sequence[Input], tokenizer: TokenizerInfo) -> tuple[Plan, list[Duplicate]]:
        settings = self._settings
        spans = [span for _, span in self._select_splits()] if self._splits.is_used else []
        duplicates = [] if spans else find_duplicates(inputs, self._rank.environment)
        redundant = dict.fromkeys(each.copy for each in duplicates if each.is_redundant)
        kept = [each for each in inputs if each not in redundant]
        size = settings.part_size or choose_unit_size(sum(each.size for each in kept))
        units = plan_units(kept, self._rank.environment, size, settings.split_text == "line", spans)
        names = ("column", "split_text", "parse_special_tokens", "part_size")
        options = {name: getattr(settings, name) for name in names}
        return Plan(tokenizer, options, units, list(redundant), RULES_VERSION), duplicates

    def _check_plan(self, plan: Plan, inputs: Sequence[Input], tokenizer: TokenizerInfo) -> Plan:
        """Return the plan of an earlier generation. Raise ProgramError unless it is still the one to follow."""
        if plan.rules_version != RULES_VERSION:
            current = self._divide_inputs(inputs, plan.tokenizer)[0]
            if current.units != plan.units:
                changed = {piece.input.location for piece in set(chain(*plan.units)) ^ set(chain(*current.units))}
                raise ProgramError(Reason.of("tokenize_rules_changed", files=abridge(sorted(changed), 3)))
            plan = current
        _refuse_change(plan, inputs, tokenizer)
        return plan

    def _check_rules(self, manifest: Manifest, plan: Plan) -> None:
        """Raise ProgramError if an earlier release has finished the dataset, and may have misread its inputs."""
        if "rules_version" not in manifest.details and (names := self._list_misread(plan.inputs)):
            output = str(self._output.location)
            raise ProgramError(Reason.of("tokenize_outdated_dataset", output=output, files=abridge(names, 3)))

    def _is_reusable(self, receipt: Receipt, unit: Unit, tokenizer: Tokenizer) -> bool:
        """Return whether this job would write a finished unit's part again as it is."""
        if receipt.rules_version < 2 and self._list_misread([piece.input for piece in unit]):
            return False
        has_skipped = bool(receipt.count()["skipped_records"])
        if receipt.rules_version >= 1:
            return self._settings.skip_bad_records or not has_skipped
        # Release 0.4.0 skipped records that are now read, took archives for text, and parsed Unigram's special tokens.
        has_known_formats = all(get_suffix(piece.input.location) in SUFFIXES for piece in unit)
        return has_known_formats and not has_skipped and not tokenizer.hides_special_pieces

    def _list_misread(self, inputs: Sequence[Input]) -> list[str]:
        return [each.location for each in compress(inputs, map_ahead(self._was_misread, inputs, CONCURRENT_READS))]

    def _share_remaining(self, plan: Plan, receipts: Mapping[int, Receipt]) -> list[int]:
        """Announce the unfinished units. The largest come first, so that the ranks end at about the same time."""
        self._finished = set(receipts)
        self._counts = add_counts(receipts.values())
        remaining = [index for index in range(self._total) if index not in receipts]
        pending = sorted(remaining, key=lambda index: -sum(piece.size for piece in plan.units[index]))
        self._announce(pending)
        self._rank.report(len(receipts), self._total, self._counts)
        if receipts:
            _log(Reason.of("tokenize_resumed", count=len(receipts), parts=self._total))
        return pending

    def _announce(self, pending: Sequence[int]) -> None:
        self._storage.put(f"{self._keys}/pending", msgspec.json.encode(pending))

    def _work(self, plan: Plan, tokenizer: Tokenizer, pending: Sequence[int]) -> None:
        """Tokenize units, each while the previous one's part is uploaded."""
        encoder = DocumentEncoder(tokenizer, plan.tokenizer.end_token, plan.tokenizer.dtype, self._note_progress)
        with ThreadPoolExecutor(1, "upload") as uploader:
            for index in self._claim_units(pending):
                reader = DocumentReader(self._settings, self._rank.environment, self._note_progress)
                unit = plan.units[index]
                if any(piece.input.is_on_hub for piece in unit):
                    self._rank.enter(Activity.IDLE, 0)  # a download has no timeout
                    unit = self._splits.download(unit)
                with ExitStack() as stack:
                    writer = stack.enter_context(MegatronWriter(plan.tokenizer.dtype))
                    self._note_progress()
                    encoder.write(reader.read_unit(unit), writer)
                    self._await_upload()
                    self._upload = uploader.submit(self._publish, plan, index, writer, reader.tallies)
                    stack.pop_all()
            self._await_upload()

    def _publish(self, plan: Plan, index: int, writer: MegatronWriter, tallies: list[PieceTally]) -> None:
        name = plan.name_part(index)
        with writer:
            self._output.check_writer()
            part = writer.publish(self._output.location / name) if writer.documents else None
        receipt = Receipt(plan.digest(plan.units[index]), part, tallies, RULES_VERSION)
        self._output.write_receipt(name, receipt)
        self._storage.put(f"{self._keys}/finished/{index}", msgspec.json.encode(receipt.count()))

    def _await_upload(self) -> None:
        self._rank.enter(Activity.IDLE, 0)  # a large upload has no timeout; a stalled one is reported
        if self._upload:
            self._upload.result()

    def _claim_units(self, pending: Sequence[int]) -> Iterator[int]:
        rank = self._rank
        yield from filter(self._claim, pending[rank.index :: rank.count])
        while True:
            claimed = self._list_units("claims")
            free = [index for index in reversed(pending) if index not in claimed]
            if not free:
                return
            yield from filter(self._claim, [free[rank.index % len(free)]])

    def _claim(self, index: int) -> bool:
        key = f"{self._keys}/claims/{index}"
        own = str(self._rank.index).encode()
        return self._storage.put(key, own) or self._storage.read(key) == own  # a retried request finds its own claim

    def _list_units(self, kind: str) -> set[int]:
        return {int(key.rpartition("/")[2]) for key in self._storage.list(f"{self._keys}/{kind}")}

    def _note_progress(self) -> None:
        if self._upload and self._upload.done():
            self._upload.result()  # a failed upload must not wait for the end of a long unit
        self._batches += 1
        self._rank.enter(Activity.EVALUATE, self._batches)
        if self._rank.index == 0 and time.monotonic() >= self._report_due:
            self._report_finished()

    def _report_finished(self) -> None:
        start = time.monotonic()
        new = self._list_units("finished") - self._finished
        seconds = time.monotonic() - start
        for index in new:
            self._counts.update(msgspec.json.decode(self._storage.read(f"{self._keys}/finished/{index}") or b"{}"))
        self._finished |= new
        if new:
            self._rank.report(len(self._finished), self._total, self._counts)
        self._report_due = time.monotonic() + max(MIN_REPORT_SECONDS, seconds / MAX_REPORT_SHARE)

    def _await_others(self) -> None:
        intervals = poll_intervals(self._storage, POLL_SECONDS)
        self._rank.enter(Activity.GATHER, 0)
        self._report_finished()
        while len(self._finished) < self._total:
            time.sleep(next(intervals))
            self._report_finished()
        self._rank.enter(Activity.IDLE, 0)

    def _summarize(self, manifest: Manifest) -> None:
        counts = manifest.details["counts"]
        self._rank.report(self._total, self._total, counts)
        numbers = {name: f"{count:,}" for name, count in counts.items()}
        if counts["empty_documents"]:
            _log(Reason.of("tokenize_empty", count=numbers["empty_documents"]))
        if counts["skipped_records"]:
            file = str(self._output.location / SKIPPED_FILE)
            _log(Reason.of("tokenize_skipped", count=numbers["skipped_records"], file=file))
        totals = {"tokens": numbers["tokens"], "documents": numbers["documents"], "end_token": manifest.end_token}
        _log(Reason.of("tokenize_done", output=str(self._output.location), type=manifest.dtype, **totals))


def _refuse_change(plan: Plan, inputs: Sequence[Input], tokenizer: TokenizerInfo) -> None:
    if tokenizer != plan.tokenizer:
        raise ProgramError(Reason.of("tokenize_input_changed", files=tokenizer.name))
    if why := find_change([*plan.inputs, *plan.redundant], inputs):
        raise ProgramError(why)


def _log_omissions(ignored: Sequence[str], duplicates: Sequence[Duplicate]) -> None:
    """Name the files that are left out, and those that are read twice."""
    _log_names("tokenize_ignored", [name for name in ignored if not is_archive_name(name)])
    _log_names("tokenize_archives", [name for name in ignored if is_archive_name(name)])
    _log_names("tokenize_redundant", [str(each) for each in duplicates if each.is_redundant])
    _log_names("tokenize_duplicates", [str(each) for each in duplicates if not each.is_redundant])


def _log_names(code: str, names: Sequence[str]) -> None:
    """Log the number of files and their names, which continue on indented lines."""
    listed = [escape_name(name) for name in names[:MAX_LOGGED_NAMES]]
    if listed:
        _log(Reason.of(code, count=len(names), files=abridge([*listed, *names[len(listed) :]], NAMES_PER_LINE)))
    for start in range(NAMES_PER_LINE, len(listed), NAMES_PER_LINE):
        _log(f"  {', '.join(listed[start : start + NAMES_PER_LINE])}")


def _log(text: str) -> None:
    sys.stdout.write(f"{text}\n")
