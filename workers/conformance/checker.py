"""A rank's part in the conformance check: records the first steps in each layout, and has them compared meanwhile.

The ranks that compute a step's first micro-batch record. The first of them, the leader, runs the reference process.
All ranks of an elastic script record, since its reference computes whole steps.
Recordings and verdicts are in the job's storage, so a later leader continues. Training never waits for the reference.
"""

import logging
import os
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import msgspec

from workers.common.errors import ProgramError
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason, kind_of, kinds_in, parts_of
from workers.common.scratch import find_scratch
from workers.common.storage.interface import Storage
from workers.common.storage.retrying import wait_for_disk
from workers.common.wire.protocol import CONFORMANCE_VARIABLE, Layout, Work
from workers.common.wire.reports import Verdict
from workers.compute.engine.step import Step
from workers.conformance import recordings
from workers.conformance.process import (
    DATA_DIFFERENCES,
    check_recording,
    measure_spare_memory,
    withhold_pass,
)
from workers.conformance.recorder import ProgramInventory, Recorder
from workers.conformance.recordings import name_layout, skip
from workers.conformance.script_recorder import ScriptRecorder
from workers.data.digests import code_digest
from workers.numerics.records import StepRecords
from workers.recipes import finetune
from workers.recipes.finetune.parsing import read_params
from workers.recipes.finetune.settings import ON_POLICY, split_reward

EXAMPLES = Path(__file__).resolve().parents[2] / "examples"
VERIFIED = (finetune.FOLDER, EXAMPLES / "bert", EXAMPLES / "resnet")
"""The programs that the test suite compares with transformers, on CPUs."""
LOOKUP_SECONDS = 1.0
"""How long a generation waits for the stored verdicts before it records in any case."""
POLL_SECONDS = 0.1


class Checker:
    """The conformance check of one rank, over all its generations. `announce` adds an event to the job.

    `notes` are the rank's warnings from its startup.
    """

    def __init__(
        self,
        work: Work,
        inventory: ProgramInventory,
        storage: Storage,
        announce: Callable[[Reason], None],
        notes: Iterable[str] = (),
    ) -> None:
        warnings = (note for note in notes if kind_of(note) == Code.NOTE_EXPLICIT_GRAPH)
        self._warning = next((Reason(note, parts_of(note)) for note in warnings), None)
        self._work = work
        self._inventory = inventory
        self._storage = storage
        self._announce = announce
        self._exemption = find_exemption(work)
        # A single thread keeps the tasks in order, so the leader's check starts only after its own upload.
        self._thread = ThreadPoolExecutor(1, "conformance")
        self._task: Future[None] | None = None
        self._verdicts: dict[str, Verdict] = {}
        self._recorder: Recorder | ScriptRecorder | None = None
        self._upload: Future[None] | None = None
        self._layout = ""
        self._recording = ""
        self._part = -1
        """This rank's position among the ranks that record, or -1. The leader has position 0."""
        self._next_search = 0.0
        self._search_interval = POLL_SECONDS

    def enter(self, engine: Step, generation: int, micro_batches: range, *, is_restart: bool) -> None:
        """Begin a generation, and record its first steps unless its layout has been checked."""
        self.publish()
        mesh = engine.model.mesh
        self._part = mesh.mesh_position % mesh.layout.network if 0 in micro_batches else -1
        is_script = bool(self._work.elastic_script)
        parts = mesh.layout.network
        if is_script:
            self._part, parts = engine.locate_rank()
        self._layout = name_layout(mesh.layout)
        announces_exemption = self._part == 0 and is_restart and self._work.conformance != "off"
        if announces_exemption and self._exemption is not None:
            self._announce(self._exemption.reason)
        if self._exemption is not None or self._part < 0:
            return
        # A lookup would queue behind a running task, which may be the reference process. That task reads them too.
        if self._layout not in self._verdicts and self._is_idle():
            wait([self._submit(self._load_verdicts)], LOOKUP_SECONDS)
        if self._layout not in self._verdicts:
            spare = measure_spare_memory() // (2 * max(1, self._work.memory.node_ranks))
            if is_script:
                self._recorder = ScriptRecorder(
                    engine, self._inventory, spare, self._work, has_state=0 in micro_batches
                )
            else:
                self._recorder = create_recorder(engine, self._inventory, spare, self._work.execution)
            self._recording = recordings.locate_recording(self._work.job, mesh.layout, generation, parts)

    @property
    def needs_all_gradients(self) -> bool:
        """Whether this generation's first updates are recorded with the gradients that other ranks apply."""
        return self._recorder is not None and self._recorder.needs_all_gradients

    @contextmanager
    def recording(self, index: int) -> Iterator[None]:
        """Record the step that is computed within the context, if due. Raises ProgramError after a mismatch."""
        self._raise_mismatch()
        if self._recorder is not None and self._recorder.is_complete:  # only now has its last update been applied
            self.publish()
        if self._recorder is None:
            self._search_if_due()
            yield
            return
        with self._recorder.recording(index):
            yield

    def note_records(self, index: int, records: StepRecords) -> None:
        """Pass the records of all ranks' micro-batches to the recorder, if this step is recorded."""
        if self._recorder is not None:
            self._recorder.note_records(index, records)

    def publish(self) -> None:
        """End the recording, and store the steps that it has."""
        recorder = self._recorder
        self._recorder = None
        if recorder is None:
            return
        warning = None if self._warning is None else (str(self._warning), self._warning.parts)
        recorded = msgspec.structs.replace(recorder.finish(), python_difference=warning)
        if recorded.steps or recorded.script or recorded.skip_reason:
            weights = recorder.file.chunks
            put = partial(recordings.put_rank_recording, self._storage, self._recording, self._part, recorded, weights)
            self._upload = self._submit(put)
            self._search_interval = POLL_SECONDS
            if self._part == 0:
                self._submit(self._check_stored)

    def flush(self, poll: Callable[[], None]) -> None:
        """Wait until this rank's records are stored. `poll` may raise."""
        self.publish()
        _wait_for(self._upload, poll)

    def conclude(self, poll: Callable[[], None]) -> float:
        """On the leader, check what all ranks have flushed, and return the seconds that took. Raises ProgramError."""
        began = time.perf_counter()
        if self._exemption is None and self._part == 0:
            _wait_for(self._submit(self._check_stored), poll)
            self._raise_mismatch()
            if self._layout not in self._verdicts:
                self._announce(self._skip_unrecorded().reason)
        return time.perf_counter() - began

    def read_verdicts(self) -> tuple[Verdict, ...]:
        """Return the job's verdicts, once the leader has concluded. Raises ProgramError after a mismatch."""
        if self._exemption is not None:
            return (self._exemption,)
        self._load_verdicts()
        self._raise_mismatch()
        unchecked = {self._layout: self._skip_unrecorded()}
        warning = None if self._work.elastic_script else self._warning  # a script is compared in its own mode
        # An earlier release may have stored the verdict.
        return tuple(withhold_pass(verdict, warning) for verdict in (unchecked | self._verdicts).values())

    def _skip_unrecorded(self) -> Verdict:
        return skip(self._layout, Reason.of("conformance_no_evidence"))

    def _raise_mismatch(self) -> None:
        for verdict in self._verdicts.values():
            if verdict.outcome == "failed":
                raise ProgramError(verdict.reason)

    def _search_if_due(self) -> None:
        """Look for complete recordings, at growing intervals. Another rank may record more steps than the leader."""
        is_leader = self._exemption is None and self._part == 0
        if not is_leader or self._layout in self._verdicts:
            return
        if self._is_idle() and time.monotonic() >= self._next_search:
            self._search_interval *= 1.5
            self._next_search = time.monotonic() + self._search_interval
            self._submit(self._check_stored)

    def _is_idle(self) -> bool:
        return self._task is None or self._task.done()

    def _submit(self, task: Callable[[], None]) -> Future[None]:
        self._task = self._thread.submit(_run_logged, task)
        return self._task

    def _load_verdicts(self) -> None:
        self._verdicts = recordings.read_verdicts(self._storage, self._work.job)

    def _check_stored(self) -> None:
        self._load_verdicts()
        for recording in recordings.list_recordings(self._storage, self._work.job):
            layout = recordings.get_layout(recording)
            is_new = layout not in self._verdicts
            if is_new and self._is_outdated(recording):
                continue
            if is_new:
                workers = Reason.of("conformance_script_workers", workers=self._work.shards)
                self._announce(
                    Reason.of(Code.CONFORMANCE_RUNNING, layout=workers if self._work.elastic_script else layout)
                )
            verdict = self._check(recording) if is_new else self._verdicts[layout]
            recordings.put_verdict(self._storage, self._work.job, verdict)
            if is_new:  # before the verdict can end the job
                self._announce(verdict.reason)
            self._load_verdicts()

    def _is_outdated(self, recording: str) -> bool:
        """Return whether release 0.6.0 has recorded single passes of a script. The ranks then record it again."""
        try:
            parts = recordings.read_recording(self._storage, recording) if self._work.elastic_script else []
        except (OSError, msgspec.DecodeError):  # the check reports it
            return False
        return any(part.steps for part in parts)

    def _check(self, recording: str) -> Verdict:
        """Return the verdict on a recording. A check that a full scratch folder may have cut short is repeated."""
        verdict = self._check_once(recording)
        while verdict.outcome == "skipped" and wait_for_disk(find_scratch()):
            verdict = self._check_once(recording)
        return verdict

    def _check_once(self, recording: str) -> Verdict:
        try:
            verdict = check_recording(self._work, recording, recordings.read_recording(self._storage, recording))
        except (OSError, msgspec.DecodeError) as error:
            return skip(recordings.get_layout(recording), Reason.of(Code.CONFORMANCE_ERROR, error=str(error)))
        if verdict.outcome != "failed":
            return verdict
        if self._work.elastic_script:
            text = Reason.of("conformance_script_mismatch", difference=verdict.reason)
            return recordings.make_verdict(verdict.layout, "failed", text)
        return explain_mismatch(verdict, self._work.execution)


def create_recorder(engine: Step, inventory: ProgramInventory, spare_bytes: int, execution: str) -> Recorder:
    """Return the recorder for an execution mode."""
    if execution == "graph":
        return Recorder(engine, inventory, spare_bytes, is_graph=True)
    from .block_recorder import create_block_recorder  # graph mode supports older MindSpore releases

    return create_block_recorder(engine, inventory, spare_bytes)


def find_exemption(work: Work) -> Verdict | None:
    """Return the verdict on a job that needs no check, or None."""
    if work.conformance == "off":
        return skip("", Reason.of("conformance_off"))
    if work.conformance == "auto" and os.environ.get(CONFORMANCE_VARIABLE) == "off":
        return skip("", Reason.of("conformance_node_off", variable=CONFORMANCE_VARIABLE))
    is_tested_setting = work.entry == "program:build" and not work.python and work.device == "cpu"
    if work.conformance == "auto" and is_tested_setting:
        own = code_digest(Path(work.code), "*.py", _list_reward_code(work))
        for folder in VERIFIED:
            if own == code_digest(folder, "*.py"):
                return skip("", _explain_verified(folder, work))
    return None


def _list_reward_code(work: Work) -> list[str]:
    """Return the top-level files and folders that hold the recipe's reward functions. No rank imports them."""
    try:
        return [split_reward(each)[0].partition("/")[0] for each in read_params(work.params).reward]
    except ValueError:  # the params of another program
        return []


def _explain_verified(folder: Path, work: Work) -> Reason:
    if folder == finetune.FOLDER and work.params.get("objective") in ON_POLICY:
        return Reason.of("conformance_verified_rollouts")
    if folder == finetune.FOLDER and work.params.get("objective") == "pretrain":
        return Reason.of("conformance_verified_pretraining")
    return Reason.of("conformance_verified", example=folder.name)


def explain_mismatch(verdict: Verdict, execution: str) -> Verdict:
    """Add the consequence and a remedy to a difference."""
    if kind_of(verdict.reason) == Code.CONFORMANCE_DEFAULT_GRAPH:  # it has both
        return verdict
    if kinds_in(verdict.reason) & DATA_DIFFERENCES:
        remedy = Reason.of("conformance_remedy_data")
    elif Code.CONFORMANCE_UPDATE in kinds_in(verdict.reason):
        remedy = Reason.of("conformance_remedy_update")
    elif Code.CONFORMANCE_SAMPLER in kinds_in(verdict.reason):
        remedy = Reason.of("conformance_remedy_sampler")
    elif Code.CONFORMANCE_IN_BLOCK in kinds_in(verdict.reason):
        remedy = Reason.of("conformance_remedy_block")
    elif verdict.layout != name_layout(Layout()):
        remedy = Reason.of("conformance_remedy_layout")
    else:
        remedy = Reason.of("conformance_remedy_state" if execution == "eager" else "conformance_remedy_eager")
    text = Reason.of(
        "conformance_mismatch", execution=execution, layout=verdict.layout, difference=verdict.reason, remedy=remedy
    )
    return recordings.make_verdict(verdict.layout, "failed", text)


def _wait_for(task: Future[None] | None, poll: Callable[[], None]) -> None:
    while task is not None and wait([task], POLL_SECONDS).not_done:
        poll()


def _run_logged(task: Callable[[], None]) -> None:
    """Run a background task. After a failure, the layout has no verdict, which the job's result reports."""
    try:
        task()
    except Exception:
        logging.getLogger(__name__).exception("the conformance check failed to run")
