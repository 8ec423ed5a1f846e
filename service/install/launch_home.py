"""The files of `muster launch`: SQLite databases on the head's own disk, and their copies in the shared home directory.

Checkpoints go directly to the shared storage. A copy that SIGKILL has left behind is brought up to date from there,
like a restored backup.

A suspended predecessor may wake up later. Unless it has ended in order, the next allocation therefore skips 1,000
generation numbers, so that its first seal fences every generation that the predecessor may still plan.
"""

import os
import secrets
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import psutil

from service import presence
from service.clock import utc_now
from service.control.decide import decide
from service.control.scheduling.claims import Offer
from service.control.state.continuation import Continuation
from service.control.state.job import Job
from service.control.state.observation import Dead, Seen
from service.errors import Conflict, StorageMismatch, Unsupported
from service.install.allocation import Allocation, find_head_address
from service.install.copies import require_independent
from service.install.home import free_port, prepare
from service.install.launch_progress import load_progress
from service.install.local_folder import creating_local_folder
from service.install.reconciliation import catch_up
from service.install.restore import Section, reconcile
from service.settings import Settings, in_url, service_mark
from service.store.archive import MAIN
from service.store.engine import disposing, open_engine
from service.store.job_state.continuation import ContinuationStore
from service.store.job_state.jobs import JobStore
from service.store.job_state.queries import Queries
from service.store.job_state.requests import RequestStore
from service.store.lease import new_term
from service.store.ownership import OwnershipStore
from service.store.recovery.backup import load_databases, save_databases
from service.store.recovery.references import JobFiles, ReferenceStore
from service.store.repository import Rows
from service.store.telemetry.logs import Wanted
from workers.common.messages.reason import NOTHING, Reason
from workers.common.storage.backends import open_home_storage
from workers.common.storage.config import find_root
from workers.common.wire.forks import INSTALLATION
from workers.host.process import kill_marked, marks_below

FENCED_GENERATIONS = 1000
"""How many generation numbers a takeover leaves to its predecessor, whose controller may still be planning."""
MAX_CLAIMS = 3
"""Edits may win a claim, and a read-only disk refuses all."""
STAGING_PREFIX = "partial-"


@dataclass(frozen=True, slots=True)
class JobState:
    """A job's row, and where it continues."""

    job: Job
    continuation: Continuation
    last_run: int
    """The latest generation that has trained or, if Muster has seen none of the job's steps, that has started."""


@contextmanager
def claiming_home(home: Path, command: str = presence.LAUNCH) -> Iterator[None]:
    """Keep others out of a home directory. Waits for an edit, and raises Unsupported if an allocation is using it."""
    for _ in range(MAX_CLAIMS):
        while _is_edited(home):
            time.sleep(presence.RENEWAL_SECONDS)
        # The loser of a takeover notices it in `require_own_home`, and its controller by the storage's new owner.
        with presence.holding_home(home, command, lambda _: None):
            time.sleep(presence.RENEWAL_SECONDS)  # of two that start together, the later writer wins
            if (other := presence.read_other_host(home)) is None:
                yield
                return
            host = other.host
    raise Unsupported(Reason.of("launch_home_in_use", folder=str(home), name=host))


def _is_edited(home: Path) -> bool:
    other = presence.find_live_host(home)
    if other is not None and other.command != presence.EDIT:
        raise Unsupported(Reason.of("launch_home_in_use", folder=str(home), name=other.host))
    return other is not None


def open_home(settings: Settings, allocation: Allocation) -> tuple[Settings, list[Section]]:
    """Load the saved databases and take over the storage. Return the head's settings, and any warnings."""
    require_independent(settings)
    if allocation.nodes > 1:
        address = f"{in_url(find_head_address(allocation.head))}:{free_port()}"
        settings = settings.model_copy(update={"ray_address": address})
    settings = prepare(settings)
    report = _take_over(settings)
    if not load_progress(settings.home).is_released:
        _fence_generations(settings)
    return settings, [section for section in report if section.listings]


def _take_over(settings: Settings, *, is_loaded: bool = False) -> list[Section]:
    folder = settings.home / presence.SAVED_DATABASES
    for staging in folder.glob(f"{STAGING_PREFIX}*"):  # a suspended predecessor then cannot finish its copy
        shutil.rmtree(staging, ignore_errors=True)
    if not is_loaded:
        load_databases(folder, settings.database_folder)
    report = reconcile(settings, utc_now(), adopts=True)
    end_cancelled_jobs(settings)
    return report


def _fence_generations(settings: Settings) -> None:
    """Skip the numbers that a suspended allocation may use once it wakes, so that the next seal fences them all."""
    why = Reason.of("launch_fenced")
    with disposing(open_engine(settings.database_url)) as engine:
        store = JobStore(engine, term=0)
        for job in store.versions():
            last = store.load(job).snapshot.last
            ReferenceStore(engine).skip_generations(job, last + FENCED_GENERATIONS, utc_now(), why)


def end_cancelled_jobs(settings: Settings) -> None:
    """Take the controller's decisions about cancelled jobs, whose ranks have ended with their allocation."""
    with disposing(open_engine(settings.database_url)) as engine:
        store = JobStore(engine, new_term(engine, presence.LAUNCH, utc_now()))
        for rows in map(store.load, store.versions()):
            hosts = {host.number: Dead("", node_lost=True, is_cleaned_up=True) for host in rows.snapshot.hosts}
            seen = Seen(hosts, displaced=frozenset(hosts))
            current = rows
            while current.snapshot.job.desired_run == "cancel" and not current.snapshot.job.phase.is_terminal:
                decision = decide(current.snapshot, Offer((), NOTHING), seen, utc_now(), secrets.token_hex)
                current = store.commit(current, decision, utc_now())


@contextmanager
def loading_home(home: Path) -> Iterator[Settings]:
    """Yield the settings of a private copy of the saved databases."""
    with creating_local_folder() as local:
        load_databases(home / presence.SAVED_DATABASES, local)
        yield Settings(home=home, local=local, is_launched=True)


@contextmanager
def editing_home(settings: Settings, version: object) -> Iterator[None]:
    """Save the block's changes to a private copy, which was loaded after `read_version` had returned `version`.

    Raises Unsupported during an allocation, or if the saved databases have changed since.
    """
    home = settings.home
    if (other := presence.find_live_host(home)) is not None and other.command == presence.LAUNCH:
        raise Unsupported(Reason.of("launch_read_only", name=other.host))
    with claiming_home(home, presence.EDIT):
        if read_version(home) != version:
            raise Unsupported(Reason.of("launch_state_changed", folder=str(home)))
        require_independent(settings)
        _take_over(settings, is_loaded=True)
        yield
        end_cancelled_jobs(settings)
        save_home(settings)


def read_version(home: Path) -> object:
    """Return a value that changes whenever the databases are saved."""
    with (home / presence.SAVED_DATABASES / MAIN).open("rb") as file:  # opening bypasses the attribute cache of NFS
        found = os.fstat(file.fileno())
    return found.st_ino, found.st_mtime_ns


def require_own_home(settings: Settings) -> None:
    """Raise StorageMismatch if another allocation or an edit has taken over the home directory."""
    home = settings.home
    with disposing(open_engine(settings.database_url)) as engine:  # the other one may have ended already
        successor = OwnershipStore(engine, open_home_storage(home), find_root(home)).find_successor()
    if successor or presence.read_other_host(home) is not None:
        raise StorageMismatch(Reason.of("launch_home_lost", folder=str(home)))


def kill_service(settings: Settings, supervisor: subprocess.Popen[bytes] | None) -> None:
    """Kill a supervisor, its components and its ranks at once, so that none of them saves anything."""
    if supervisor is None or supervisor.poll() is not None:
        return
    supervisor.send_signal(signal.SIGSTOP)  # it would restart them
    for process in psutil.Process(supervisor.pid).children(recursive=True):
        with suppress(psutil.Error):
            process.kill()
    supervisor.kill()
    os.environ[INSTALLATION] = service_mark(settings.home)  # a copy of the home directory has the same job ids
    kill_marked(*marks_below(settings.scratch), below=settings.scratch)
    supervisor.wait()


def save_home(settings: Settings) -> None:
    """Copy the databases to the home directory. Raises StorageMismatch if it has been taken over."""
    folder = settings.home / presence.SAVED_DATABASES
    folder.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(prefix=STAGING_PREFIX, dir=folder) as staging:
        require_own_home(settings)  # a later takeover removes the staging directory
        save_databases(settings.database_folder, Path(staging), folder)


def load_jobs(settings: Settings) -> dict[str, JobFiles]:
    """Return the jobs by id, newest first, without the service."""
    with disposing(open_engine(settings.database_url)) as engine:
        return dict(ReferenceStore(engine).load().jobs)


def load_state(settings: Settings, job: str) -> JobState:
    """Return a job's state, without the service."""
    with disposing(open_engine(settings.database_url)) as engine:
        queries = Queries(engine, engine)
        row = queries.load(job)
        started = (each for each in queries.generations(job) if each["live_at"] and not each["is_closing"])
        runs = (each["number"] for each in started if not row.step or each["ended_step"] != each["from_step"])
        return JobState(row, ContinuationStore(engine).load(job), max(runs, default=0))


def load_lines(settings: Settings, job: str, after: int) -> Rows:
    """Return the next page of rank 0's log lines, without the service."""
    with disposing(open_engine(settings.database_url)) as engine, disposing(open_engine(settings.metrics_url)) as bulk:
        return Queries(engine, bulk).lines(job, Wanted(after=after), rank=0, generation=None)


def record_checkpoints(settings: Settings) -> None:
    """Record the checkpoints that were saved after the controller had stopped, as the next allocation would."""
    with disposing(open_engine(settings.database_url)) as engine:
        catch_up(ReferenceStore(engine), open_home_storage(settings.home), utc_now())


def set_wait_reason(settings: Settings, job: str, why: Reason) -> None:
    """Say what a job waits for between allocations. Its controller has only seen the nodes shut down."""
    with disposing(open_engine(settings.database_url)) as engine:
        ReferenceStore(engine).set_wait_reason(job, why)


def set_held(settings: Settings, jobs: Sequence[str], *, is_held: bool) -> None:
    """Keep jobs from starting, or release them, with or without the service."""
    with disposing(open_engine(settings.database_url)) as engine:
        for job in jobs:
            with suppress(Conflict):  # a job that is ending needs no nodes
                RequestStore(engine).hold(job, is_held)
