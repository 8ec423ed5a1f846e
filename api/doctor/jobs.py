"""The acceptance run's jobs: submission, waiting, and evidence for the report."""

import contextlib
import sys
import time
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, field
from itertools import groupby
from pathlib import Path
from typing import Any

from api.client import Client, Job, MusterError, NotReachable, Result
from api.doctor.errors import CheckFailed
from api.responses import TERMINAL_PHASES
from workers.common import entry_points
from workers.common.messages.codes import Code
from workers.common.messages.reason import Json, walk
from workers.common.wire.devices import DeviceKind
from workers.tools.hccl_reports import DEGREES
from workers.tools.workload import reference

WORKLOAD = entry_points.DOCTOR_WORKLOAD.file.parent
MICRO_BATCHES = 4
PROGRAM: Json = {
    "program": "program:build",
    "steps": reference.STEPS,
    "shards": MICRO_BATCHES,
    "shard_batch": reference.SAMPLES // MICRO_BATCHES,
}
CPU_TIMEOUT_SECONDS = 600.0
ACCELERATOR_TIMEOUT_SECONDS = 3600.0
"""Timeout of each wait. An accelerator first compiles its kernels, for as long as the service allows a job."""
CANCEL_TIMEOUT_SECONDS = 60.0
POLL_SECONDS = 0.25
BUDGETS = {"USER": 0, "RANK_CRASH": 1, "MEMORY": 0, "HANG": 0, "STARTUP": 0}
"""Only the injected kill is retried, so that retries neither hide nor prolong a problem."""
LOG_LINES = 60
EVENTS = 20


def has_code(parts: object, codes: Collection[Code]) -> bool:
    """Return whether a serialized message contains one of these codes."""
    return any(message["kind"] in codes for message in walk(parts))


def _name_program(code: Path, fields: Json) -> str:
    """Return the settings of a job that determine its weights."""
    if script := fields.get("script"):  # it has its own training loop and all-reduce
        return " ".join(script)
    precision = fields.get("precision", {}).get("compute", "fp32")
    length = fields.get("params", {}).get("length")
    return f"{code.name}, {fields.get('execution', 'graph')}, {precision}" + (f", {length} tokens" if length else "")


class Trial:
    """A submitted job. Its methods raise CheckFailed."""

    def __init__(self, client: Client, job: str, hold: Path, timeout_seconds: float) -> None:
        self.client = client
        self.id = job
        self._hold = hold
        self._timeout_seconds = timeout_seconds
        self.weights_sha256 = ""
        """Of a job that has finished, if Muster has observed its weights."""

    def wait_for(self, condition: Callable[[Job], bool], what: str) -> Job:
        """Poll the job until `condition` holds. `what` names the condition in a failure."""
        deadline = time.monotonic() + self._timeout_seconds
        while True:
            job = self.client.job(self.id)
            if condition(job):
                return job
            if job["phase"] in TERMINAL_PHASES:
                ending = "the job ended" if job["phase"] == "SUCCEEDED" else job["reason"]
                raise CheckFailed(f"{ending} (while waiting for {what})")
            if time.monotonic() > deadline:
                raise CheckFailed(f"timed out after {self._timeout_seconds:g} s waiting for {what}: {job['reason']}")
            time.sleep(POLL_SECONDS)

    def wait_training(self, ranks: int, after: int = 0, **layout: int) -> Job:
        """Wait until a generation later than `after` has completed a step with these ranks and layout fields."""

        def is_training(job: Job) -> bool:
            if job["phase"] != "RUNNING" or job["generation"] <= after:
                return False
            last = self.client.rows(self.id, "generations")[-1]
            has_shape = len(last["hosts"]) == ranks and layout.items() <= (last["layout"] or {}).items()
            return has_shape and last["state"] == "LIVE" and job["step"] > (last["from_step"] or 0)

        shape = ", ".join(f"{name}={value}" for name, value in {"ranks": ranks, **layout}.items())
        return self.wait_for(is_training, f"a step with {shape}")

    def list_pids(self) -> list[int]:
        """Return the process id of each rank."""
        return [rank["pid"] for rank in self.client.rows(self.id, "ranks")]

    def describe_layouts(self) -> str:
        """Return the ranks and the parallel degrees of the job's generations, in their order."""
        shapes = []
        for row in self.client.rows(self.id, "generations"):
            degrees = [
                f"{name}={value}" for name, value in (row["layout"] or {}).items() if name in DEGREES and value != 1
            ]
            shapes.append(" ".join([f"ranks={len(row['hosts'])}", *degrees]))
        return ", then ".join(shape for shape, _ in groupby(shapes))

    def list_events(self, *codes: Code) -> list[str]:
        """Return the distinct texts of the job's events that contain a message with one of these codes."""
        rows = self.client.rows(self.id, "events")
        return list(dict.fromkeys(row["text"] for row in rows if has_code(row["text_parts"], codes)))

    def finish(self, faults: int = 0) -> Result:
        """Let the job train at full speed, and return its result. It must have had exactly `faults` failures."""
        self._hold.unlink(missing_ok=True)
        job = self.wait_for(lambda job: job["phase"] == "SUCCEEDED", "the result")
        self.weights_sha256 = job["result"]["weights_sha256"]
        if job["faults"] != faults:
            raise CheckFailed(f"the job had {job['faults']} failures instead of {faults}")
        return job["result"]

    def collect_evidence(self) -> str:
        """Return the job's last events, log lines and traceback."""
        events = [f"{row['at']} {row['kind']} {row['text']}" for row in self.client.rows(self.id, "events")]
        lines = [
            f"[{row['rank']}] {row['text']}" for row in self.client.rows(self.id, "logs", tail=True, limit=LOG_LINES)
        ]
        failure = self.client.job(self.id)["failure"]
        return "\n".join([*events[-EVENTS:], *lines, failure["traceback"] if failure else ""])

    def attach_evidence(self, interrupt: KeyboardInterrupt) -> None:
        """Add the job's evidence as a note, which shows in the report where the job hung."""
        with contextlib.suppress(MusterError, NotReachable):
            interrupt.add_note(self.collect_evidence())

    def cancel(self) -> None:
        """Cancel the job unless it has ended, and wait until it has released its devices."""
        self._hold.unlink(missing_ok=True)
        if self.client.job(self.id)["phase"] not in TERMINAL_PHASES:
            self.client.cancel(self.id)
            with contextlib.suppress(TimeoutError):  # the next job reports that it gets no device
                self.client.wait(self.id, CANCEL_TIMEOUT_SECONDS)


@dataclass(frozen=True, slots=True)
class Launcher:
    """Submits the workload to the private service."""

    client: Client
    device: DeviceKind
    device_count: int
    python: str
    """The spec's `python`, or "" for Muster's own."""
    scratch: Path
    hashes: list[tuple[str, str, str, str]] = field(default_factory=list)
    """Each finished job's program, name, layouts and hash of the final weights."""

    @contextlib.contextmanager
    def launch(
        self, name: str, ranks: int | Json, code: Path = WORKLOAD, *, is_held: bool = False, **fields: Any
    ) -> Iterator[Trial]:
        """Run a job within the context, and add its evidence to a CheckFailed. A held job is slow until `finish`."""
        hold = self.scratch / f"{name}.hold"
        spec: Json = {"name": name.replace("_", "-"), "budgets": BUDGETS, "resources": self._request_device(fields)}
        if self.python:
            spec["python"] = self.python
        spec["ranks"] = {"initial": ranks, "min": ranks, "max": ranks} if isinstance(ranks, int) else ranks
        if "script" not in fields:
            spec |= PROGRAM
        if is_held:
            hold.touch()
            spec["params"] = {"hold": str(hold)}
        timeout_seconds = CPU_TIMEOUT_SECONDS if self.device == "cpu" else ACCELERATOR_TIMEOUT_SECONDS
        trial = Trial(self.client, self.client.submit(spec | fields, code)["id"], hold, timeout_seconds)
        try:
            yield trial
        except CheckFailed as error:
            error.log = trial.collect_evidence()
            raise
        except KeyboardInterrupt as error:
            trial.attach_evidence(error)
            raise
        finally:
            if not isinstance(sys.exception(), KeyboardInterrupt):  # the service is about to stop
                if trial.weights_sha256:
                    self.hashes.append(
                        (_name_program(code, fields), name, trial.describe_layouts(), trial.weights_sha256)
                    )
                trial.cancel()

    def _request_device(self, fields: Json) -> Json:
        """Return a rank's resources. Two ranks of a program share a single device; HCCL and NCCL forbid that."""
        is_shared = self.device_count == 1 and "script" not in fields
        return {self.device: 0.5 if is_shared else 1}
