"""Local training without Ray, a database or HTTP: `python -m workers.local FOLDER --ranks N`.

It starts real rank processes and acts as a minimal controller: it sends one plan, and a new plan with the same members
after an aborted step.
"""

import argparse
import contextlib
import json
import math
import os
import re
import secrets
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from datetime import timedelta
from itertools import count
from pathlib import Path
from typing import Any

import msgspec

from workers.common.errors import ForkFailed, WorkerError
from workers.common.local_spec import (
    LocalFailed,
    LocalRefused,
    assign_device,
    checked,
    ranks_of,
    read_secrets,
    read_spec,
    validate,
    work_of,
)
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason, kind_of, kinds_in, parts_of
from workers.common.spec.model import JobFields
from workers.common.storage.checkpoints.lineage import Checkpoint, read_summaries, retire, select_kept
from workers.common.storage.checkpoints.verifying import find, find_best_step, find_survivor, supersedes
from workers.common.storage.folder import FolderStorage
from workers.common.storage.retrying import locate_client
from workers.common.wire.frames import read_frame, send_frame, unpack
from workers.common.wire.protocol import Layout, Member, MemoryBudget, Plan, Restore, encode
from workers.common.wire.reports import Exit, Failure, RankReport, Record, Result, Verdict, merge_notes
from workers.conformance.recordings import read_verdicts
from workers.data.cache import FOLDER_VARIABLE, find_cache_root
from workers.data.files.outputs import list_output_files
from workers.host.environment import environment
from workers.host.forking import ForkServers
from workers.host.hccl import may_use_hccl, read_node_status, set_hccl_scope
from workers.host.interpreters import check_imports, interpreter
from workers.host.output import Output
from workers.host.packages.cache import depends_on_code
from workers.host.process import RankProcess, kill_marked, spawn
from workers.host.redactor import Redactor
from workers.host.telemetry import read_devices
from workers.numerics.grid import needs_grid
from workers.numerics.sampling import split_rounds
from workers.weights.huggingface.folder import check_serving, encode_folder
from workers.weights.huggingface.metadata import load_metadata
from workers.weights.reading import read_weights, write_files

TERM = 1
EXPORT_FOLDER = "muster-export"
ANOMALY_CODES = Code.ANOMALY_SKIPPED, Code.ANOMALY_ROLLED_BACK, Code.ANOMALY_NEW_LEVEL
Told = Callable[[RankReport], None]
"""Called with a rank's report."""
Wrote = Callable[[int, str], None]
"""Called with a rank number and one line of its output."""


@dataclass(slots=True)
class LocalRank:
    """A rank process and its reports."""

    process: RankProcess
    layout: Layout
    report: RankReport = field(default_factory=RankReport)
    records: list[Record] = field(default_factory=list)
    exit: Exit | None = None


@dataclass(frozen=True, slots=True)
class LocalResult:
    """The result of a local run, with the records and final reports of all ranks."""

    result: Result
    records: tuple[Record, ...]
    reports: tuple[RankReport, ...]
    generations: int


def local_python(spec: JobFields, folder: Path, scratch: Path) -> str:
    """Return the interpreter for the spec's `python`, and build its environment if necessary. Raises LocalRefused."""
    python = spec.python or ""
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "muster"
    is_interpreter = python.startswith("/")
    is_requirements = not is_interpreter and python.endswith(".txt") and (folder / python).is_file()
    if python and not (is_interpreter or is_requirements):
        raise LocalRefused(f"python is {python!r}; give an interpreter's absolute path, or a .txt file in {folder}")
    variables = spec.environment | read_secrets(spec)
    try:
        # Packages in the code folder may have been edited since the last run, so their environment is not reused.
        if python.endswith(".txt") and depends_on_code(folder / python, variables):
            cache = scratch
        return interpreter(python, folder.resolve(), cache, secrets.token_hex(), variables)
    except (OSError, WorkerError) as error:
        raise LocalRefused(str(error)) from error


class LocalRun:
    """The rank processes of a local run. `started` is the number to start immediately (default: all)."""

    below = 0
    """Ranks resume from the latest checkpoint in the scratch folder with a lower number, if there is one."""

    def __init__(
        self,
        fields: dict[str, Any],
        folder: Path,
        ranks: int,
        scratch: Path,
        servers: ForkServers | None = None,
        started: int | None = None,
    ) -> None:
        self.spec = checked(fields, ranks)
        self.folder = folder
        self.scratch = scratch.resolve()
        self._secrets = read_secrets(self.spec)
        self._redactor = Redactor(self._secrets.values())
        self.servers = servers or ForkServers(self.scratch, timedelta(seconds=5))
        """By default a private fork server, which exits with this run."""
        if self.spec.python:
            self.servers = replace(self.servers, python=local_python(self.spec, folder, self.scratch))
        self._memory = MemoryBudget(self.spec.resources.memory, ranks, ranks)
        self.changed = threading.Condition()
        self.told: Told = lambda report: None
        self.wrote: Wrote = lambda rank, line: None
        self.mark = f"local-{os.getpid()}-{secrets.token_hex(4)}"
        self.ranks: list[LocalRank] = []
        self._readers: list[threading.Thread] = []
        self._notes: dict[str, Record] = {}
        """The first warning of each code that any rank has reported during training."""
        try:
            for _ in range(ranks if started is None else started):
                self.add()
        except (WorkerError, LocalRefused) as error:
            self.end()
            raise LocalRefused(str(error)) from error

    def add(self, layout: Layout | None = None) -> int:
        """Start one more rank process, by default in the spec's layout, and return its host's number."""
        host = len(self.ranks)
        layout = layout or self.spec.layout.wire
        mesh_position = sum(rank.layout == layout for rank in self.ranks) % layout.ranks
        self.ranks.append(LocalRank(self._start(host, layout, mesh_position), layout))
        self._readers.append(threading.Thread(target=self._read, args=(self.ranks[host],), daemon=True))
        self._readers[host].start()
        return host

    def _start(self, host: int, layout: Layout, mesh_position: int) -> RankProcess:
        work = work_of(self.spec, self.folder, host, str(self.scratch / "storage"))
        work = msgspec.structs.replace(
            work, layout=layout, mesh_position=mesh_position, memory=self._memory, secrets=self._secrets
        )
        device = assign_device(work.device, host, work.device_share, os.environ)
        cache = {FOLDER_VARIABLE: str(find_cache_root())}
        env = environment(os.environ | device | cache, work.environment, self.mark, work.device) | locate_client()
        if may_use_hccl(work):
            work = msgspec.structs.replace(work, hccl=read_node_status(read_devices(["npu"])))
            work = set_hccl_scope(work, env, self.servers.python)
        try:
            process = spawn(self.mark, self.scratch / f"rank-{host}", env, self.servers)
        except ForkFailed:
            check_imports(self.servers.python, env)
            raise
        process.output = Output(process.folder / "output.log", self._redactor, is_kept=True)
        send_frame(process.channel, encode(work))
        return process

    def _read(self, rank: LocalRank) -> None:
        while (frame := read_frame(rank.process.channel)) is not None:
            message = unpack(frame)
            self._forward_output(rank)
            if isinstance(message, RankReport) and message.trouble not in ("", rank.report.trouble):
                self.wrote(self.ranks.index(rank), f"Muster: {self._redactor.mask_text(message.trouble)}")
            with self.changed:
                if isinstance(message, RankReport):
                    rank.report = self._redactor.mask_report(message)
                else:
                    rank.records.extend(message)
                self.changed.notify_all()
            if not isinstance(message, RankReport):
                self._handle_records(rank, message)
        ended = rank.process.wait()
        self._forward_output(rank, is_over=True)
        with self.changed:
            rank.exit = ended
            self.changed.notify_all()

    def _handle_records(self, rank: LocalRank, records: Sequence[Record]) -> None:
        """Show warnings, skipped checks and anomalies, and delete the checkpoints that a new one replaces."""
        for note in (record for record in records if record.kind == "note"):
            if self._notes.setdefault(kind_of(Reason(note.name, note.name_parts)), note) is note:
                self.wrote(0, f"Muster: {note.name}")
        for record in (record for record in records if record.kind == "conformance"):
            if kinds_in(Reason(record.name, record.name_parts)) & {
                Code.CONFORMANCE_SKIPPED,
                Code.CONFORMANCE_PART_SKIPPED,
            }:
                self.wrote(0, f"Muster: {record.name}")
        if rank is self.ranks[0]:
            for record in records:
                if record.name_parts and kind_of(Reason(record.name, record.name_parts)) in ANOMALY_CODES:
                    self.wrote(0, f"Muster: {record.name}")
        if any(record.kind == "checkpoint" for record in records):
            self._retire_checkpoints(rank)

    def _retire_checkpoints(self, rank: LocalRank) -> None:
        """Apply `checkpoint.keep` to a job that saves at every improvement. Other local runs keep all checkpoints."""
        if not self.spec.keeps_best:
            return
        storage = FolderStorage(self.scratch / "storage")
        try:
            saved = [entry for entry in read_summaries(storage, "local") if isinstance(entry, Checkpoint)]
            policy = self.spec.checkpoint
            if (survivor := find_survivor(storage, "local", {saved[-1].number})) is None:
                return
            needed = select_kept(saved, {survivor.number}, policy.keep_every, policy.keep_at)
            for entry in saved[: -policy.keep]:
                if entry.number not in needed and supersedes(survivor, entry):
                    retire(storage, "local", entry.number)
        except (OSError, WorkerError) as error:
            self.wrote(self.ranks.index(rank), f"Muster: cannot delete old checkpoints: {error}")

    def _forward_output(self, rank: LocalRank, *, is_over: bool = False) -> None:
        """Forward the rank's new output lines."""
        for line in rank.process.output.take(is_over=is_over):
            self.wrote(self.ranks.index(rank), line)

    def wait_all(self, states: Sequence[str], generation: int = 0, hosts: Sequence[int] | None = None) -> str:
        """Wait until every rank is in one of `states`, and return the last-listed state reached. Raises LocalFailed."""
        ranks = self.ranks if hosts is None else [self.ranks[host] for host in hosts]

        def all_arrived() -> bool:
            _raise_failures(ranks, self.folder)
            reports = [rank.report for rank in ranks]
            self.told(msgspec.structs.replace(reports[0], notes=merge_notes(reports)))
            return all(rank.report.state in states and rank.report.generation >= generation for rank in ranks)

        with self.changed:
            self.changed.wait_for(all_arrived)
            return max((rank.report.state for rank in ranks), key=states.index)

    def send_plan(
        self,
        generation: int,
        hosts: Sequence[int] | None = None,
        leaving: Sequence[int] = (),
        givers: Sequence[int] = (),
        *,
        restores: bool = False,
    ) -> None:
        """Send a plan to its members (default: all ranks) and to leaving ranks. Generation 1 initializes the state.

        In a layout change, `givers` are the hosts that send the state to the new members. With `restores`, a later
        generation loads a checkpoint too.
        """
        members = self._members(range(len(self.ranks)) if hosts is None else hosts)
        restore = Restore(self.below) if generation == 1 or restores else None
        first, last = (self.ranks[members[end].host].layout for end in (0, -1))
        plan = Plan(
            "local",
            generation,
            TERM,
            members,
            secrets.token_hex(32),
            restore,
            tuple(leaving),
            layout=first,
            smaller=None if last == first else last,
            givers=self._members(givers),
            given_in=self.ranks[givers[0]].layout if givers else Layout(),
            is_grid=needs_grid(len(members)),
        )
        for host in {member.host for member in members} | {*leaving}:
            with contextlib.suppress(OSError):  # the rank has died: its peers will report that
                send_frame(self.ranks[host].process.channel, encode(plan))

    def _members(self, hosts: Sequence[int]) -> tuple[Member, ...]:
        """Assign micro-batches to hosts, replica by replica. The last replica may be degraded."""
        if not hosts:
            return ()
        layout = self.ranks[hosts[0]].layout
        replica_ranks = layout.network
        copies = math.ceil(len(hosts) / replica_ranks)
        shares = split_rounds(self.spec.micro_batch_count, copies, layout.weights, self.spec.accumulation_group_size)
        return tuple(
            Member(rank, host, self.ranks[host].report.address, *shares[rank // replica_ranks])
            for rank, host in enumerate(hosts)
        )

    def end(self) -> None:
        """Terminate all processes of the run."""
        kill_marked(self.mark, below=self.scratch)
        for reader, rank in zip(self._readers, self.ranks, strict=True):
            reader.join()
            rank.process.close()


def own_line(failure: Failure, folder: Path) -> str:
    """Return the innermost user frame of a traceback as a "file, line N: " prefix, or ""."""
    frames = re.findall(rf'{re.escape(str(folder))}/([^":]+)(?::|", line )(\d+)', failure.traceback)
    if not frames:
        return ""
    file, line = frames[-1]
    return f"{file}, line {line}: "


def _raise_failures(ranks: Sequence[LocalRank], folder: Path) -> None:
    for number, rank in enumerate(ranks):
        failure = rank.report.failure
        if failure is not None:
            why = f"{own_line(failure, folder)}{failure.summary}"
            if failure.kind != "corruption":  # every rank reports a corruption, with the last trusted step
                why = f"rank {number} failed at step {failure.step}: {why}\n{failure.traceback}"
            raise LocalFailed(Reason(why, parts_of(failure.summary)))
        if rank.exit is not None and rank.report.state not in ("finished", "stopped"):
            how = f"by signal {rank.exit.signal}" if rank.exit.signal else f"with exit code {rank.exit.code}"
            raise LocalFailed(f"rank {number} ended {how} without a result\n{rank.exit.tail}")


def run_local(
    fields: dict[str, Any],
    folder: Path,
    ranks: int,
    scratch: Path,
    told: Told | None = None,
    wrote: Wrote | None = None,
    servers: ForkServers | None = None,
) -> LocalResult:
    """Train a program to completion on `ranks` processes. Raises LocalFailed.

    `told` is called with rank 0's report and all ranks' notes whenever any rank reports, and `wrote` with each line of
    output. Runs can share `servers` to import MindSpore only once.
    """
    run = LocalRun(fields, folder.resolve(), ranks, scratch, servers)
    run.told = told or run.told
    run.wrote = wrote or run.wrote
    generation = 0
    try:
        run.wait_all(("ready",))
        while True:
            generation += 1
            run.send_plan(generation)
            if run.wait_all(("finished", "parked"), generation) == "finished":
                break
    finally:
        run.end()
    results = [rank.report.result for rank in run.ranks if rank.report.result is not None]
    digests = {result.weights_sha256 for result in results}
    if len(digests) != 1:
        raise LocalFailed(f"the ranks ended with different weights: {sorted(digests)}")
    records = tuple(record for rank in run.ranks for record in rank.records)
    return LocalResult(results[0], records, tuple(rank.report for rank in run.ranks), generation)


class ProgressPrinter:
    """Prints progress to stderr about once per second, and each note about the program once."""

    def __init__(self) -> None:
        self._next = 0.0
        self._line = ""
        self._notes: set[str] = set()

    def show(self, report: RankReport) -> None:
        """Print the step and metrics if they changed, at most once per second."""
        for note in report.notes:
            if note not in self._notes:
                self._notes.add(note)
                print(f"note: {note}", file=sys.stderr)
        now = time.monotonic()
        if now < self._next:
            return
        metrics = "  ".join(f"{name} {value:.4g}" for name, value in sorted(report.metrics.items()))
        position = f"step {report.step}/{report.steps_total}  {metrics}" if report.steps_total else ""
        state = report.progress.describe() if report.progress else report.state
        line = f"{state}  {position}".rstrip()
        if line != self._line:
            self._line = line
            self._next = now + 1.0
            print(line, file=sys.stderr)


def told(error: LocalFailed) -> str:
    """Return the error message without the rank's traceback, which was already printed."""
    return str(error) if isinstance(error, LocalRefused) else str(error).partition("\n")[0]


def _archive_previous_run(scratch: Path) -> None:
    """Move a previous run's files to a subfolder, so that its checkpoints are not mistaken for the new run's."""
    candidates = (scratch / f"earlier-{number}" for number in count(1))
    archive = next(path for path in candidates if not path.exists())
    for path in [*scratch.glob("storage"), *scratch.glob("rank-*"), *scratch.glob(EXPORT_FOLDER)]:
        os.renames(path, archive / path.name)


def _export_weights(scratch: Path, spec: dict[str, Any]) -> None:
    """Write the best or final weights and a script's files to the scratch folder, as `muster export` would."""
    storage = FolderStorage(scratch / "storage")
    checkpoint = find(storage, "local", find_best_step(storage, "local"))
    if checkpoint is None:
        return
    if spec.get("elastic"):
        files = {name: chunks for name, _, chunks in list_output_files(storage, "local", "")}
        write_files(scratch / EXPORT_FOLDER / "files", files)
    metadata = load_metadata(storage, "local")
    if metadata is None:
        read_weights(storage, checkpoint).save(scratch / EXPORT_FOLDER)
        return
    for format in metadata.list_formats():
        warnings = check_serving(metadata, checkpoint, format)
        write_files(scratch / EXPORT_FOLDER / format, encode_folder(storage, checkpoint, spec, format, None, warnings))
        for text in warnings:
            print(f"warning: {EXPORT_FOLDER}/{format}: {text}", file=sys.stderr)


def train(path: Path, ranks: int, changes: Sequence[str] = (), scratch: Path | None = None) -> dict[str, Any]:
    """Train a job file or folder and return the result. Raises LocalFailed.

    Rank output and progress go to stderr. If `scratch` is given, logs, checkpoints and weights are kept there.
    """
    began = time.monotonic()
    fields = read_spec(path, changes)
    folder = path if path.is_dir() else path.parent
    validate(fields, lambda text: print(f"warning: {text}", file=sys.stderr))
    if fields.get("python"):
        print(f"preparing the environment: {fields['python']}", file=sys.stderr)
    if scratch is not None:
        _archive_previous_run(scratch)
    with tempfile.TemporaryDirectory(prefix="muster-local-") as temporary:
        ended = run_local(fields, folder, ranks, scratch or Path(temporary), ProgressPrinter().show, _print_line)
    if scratch is not None:
        _export_weights(scratch, fields)
    body: dict[str, Any] = msgspec.to_builtins(ended.result)
    return body | {
        "metrics": ended.reports[0].metrics,
        "seconds": round(time.monotonic() - began, 2),
        "ranks": ranks,
        "rank_seconds": [report.seconds for report in ended.reports],
    }


class _Checked(Exception):
    """Ends a run once its conformance check has a verdict."""


def check(path: Path, changes: Sequence[str] = ()) -> Verdict:
    """Train one replica of a job until it has been compared with plain MindSpore. Raises LocalFailed."""
    fields = read_spec(path, changes)
    progress = ProgressPrinter()
    validate(fields, lambda text: print(f"warning: {text}", file=sys.stderr))
    fields["conformance"] = "on"
    with tempfile.TemporaryDirectory(prefix="muster-check-") as temporary:
        storage = FolderStorage(Path(temporary, "storage"))

        def show_until_checked(report: RankReport) -> None:
            progress.show(report)
            if read_verdicts(storage, "local"):
                raise _Checked

        folder = path if path.is_dir() else path.parent
        try:
            ended = run_local(fields, folder, ranks_of(fields), Path(temporary), show_until_checked, _print_line)
            return ended.result.conformance[0]
        except (_Checked, LocalFailed):
            if verdicts := read_verdicts(storage, "local"):
                return next(iter(verdicts.values()))
            raise


def _print_line(rank: int, line: str) -> None:
    print(f"[{rank}] {line}", file=sys.stderr)


def main(arguments: Sequence[str] | None = None) -> int:
    """Command line entry; prints the result as JSON."""
    parser = argparse.ArgumentParser(prog="python -m workers.local", description="Train a folder on this machine.")
    parser.add_argument("folder", type=Path, help="folder with job.yaml and the program, or its job.yaml")
    parser.add_argument("--ranks", type=int, default=1)
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE", help="override a field of job.yaml")
    parser.add_argument("--scratch", type=Path, help="keep logs and checkpoints here")
    options = parser.parse_args(arguments)
    try:
        print(json.dumps(train(options.folder, options.ranks, options.set, options.scratch), indent=2))
    except LocalFailed as error:
        print(told(error), file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
