"""The head of `muster launch`: runs the service, submits or resumes the job, follows it, and copies the databases."""

import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime
from pathlib import Path

from api.cli.follow import JobFeed
from api.cli.full import launch_record
from api.cli.full.launch_node import UNFINISHED, Node
from api.cli.full.launch_record import Record
from api.cli.render import end_text, sanitize
from api.cli.shell import JOB_FAILED, REFUSED, UNREACHABLE, err, out
from api.client import MAX_OUTAGE_SECONDS, Client, Job, MusterError, NotReachable
from api.connection import is_transient
from api.responses import TERMINAL_PHASES
from service.clock import utc_now
from service.control.state.continuation import Continuation, Source
from service.control.state.job import Phase
from service.errors import StorageMismatch
from service.install import launch_home, lifetime
from service.install.launch_progress import (
    LaunchProgress,
    explain_futility,
    load_progress,
    save_progress,
    update_progress,
)
from service.install.rendezvous import Announcement, announcing
from service.install.supervisor import ONE_MACHINE
from service.presence import is_launch_home
from service.settings import Settings, read_token
from service.store.recovery.references import JobFiles
from workers.common.errors import StorageError
from workers.common.messages.codes import Code
from workers.common.messages.reason import NOTHING, Reason, kind_of
from workers.common.release import RELEASE, parse_release

POLL_SECONDS = 1.0
JOIN_SECONDS = 300.0
"""How long the job waits for all nodes. Later ones still join."""
WORKER_SECONDS = 120.0
"""How long a head that ends early waits for workers to read its exit code."""
CAPACITY_SECONDS = 300.0
"""How long the job may wait for capacity before the allocation is given up."""
USER_SECONDS = 60.0
"""How long the job may wait for its user: to be resumed, or for missing files."""
COPY_SECONDS = 60.0
"""Interval between copies of the databases, unless the job saves a checkpoint or changes its phase or generation."""
MAX_COPY_SHARE = 0.05
"""The largest part of the time that copying takes."""
NOT_SUBMITTED = Continuation(Source.BEGINNING, 0, 0, keeps_progress=False)


@dataclass(slots=True)
class Head:
    """The state of node 0 during an allocation."""

    node: Node
    settings: Settings
    job: str | None
    """The job that the head follows, or None until the command has submitted one."""
    progress: LaunchProgress
    held: Sequence[str] = ()
    """The jobs that the head has paused until all nodes have joined. No copy of the databases shows that."""
    feed: JobFeed | None = None
    """The job's feed, if it is a script."""
    last_reason: str = ""
    obstacle: Reason = NOTHING
    """The job's current wait, if another allocation would not end it."""
    lacks_nodes: bool = False
    """Whether a node was lost or had never joined when the job last waited."""
    is_first_job: bool = True
    """Whether the head has followed this job from the start of the allocation."""


def run_head(node: Node, words: Sequence[str]) -> int:
    """Run the job, and return the exit code, which the workers get too."""
    with announcing(node.rendezvous) as news:
        try:
            with launch_home.claiming_home(node.settings.home):
                code, news.outcome = _run_job(node, words, news)
            news.exit_code = code
            out.print(news.outcome)
        except Exception as error:
            news.outcome = f"node 0 failed: {error}"
            news.exit_code = UNREACHABLE if isinstance(error, NotReachable) else REFUSED
            raise
        finally:
            if node.supervisor is None:
                lifetime.wait_until(
                    lambda: node.stop.is_due or len(news.workers) + 1 >= node.allocation.nodes, WORKER_SECONDS
                )
    return code


def _run_job(node: Node, words: Sequence[str], news: Announcement) -> tuple[int, str]:
    """Return the exit code and a line about the job."""
    home = node.settings.home
    records = launch_record.load_records(home)
    if records and not is_launch_home(home):
        raise ValueError(Reason.of("launch_databases_missing", folder=str(home), job=records[-1].job))
    settings, warnings = launch_home.open_home(node.settings, node.allocation)
    for section in warnings:
        err.print(sanitize("\n  ".join([section.heading, *(item.render() for item in section.listings)])))
    jobs = launch_home.load_jobs(settings)
    progress = load_progress(home)
    # Progress is counted for one job, so consecutive allocations follow the same one.
    runnable = sorted((each.id for each in _list_runnable(settings)), key=lambda each: each != progress.job)
    job = _choose_job(records, jobs, words, next(iter(runnable), ""))
    if job is not None and job.phase.is_terminal:
        return _describe_end(job, launch_home.load_state(settings, job.id).continuation, home)
    if job is not None and (why := _explain_refusal(launch_home.load_state(settings, job.id), home)):
        return REFUSED, why
    wanted = _build_record(records, job, words, home)
    head = Head(node, settings, None if job is None else job.id, progress)
    _begin_allocation(head, wanted)
    news.ray_address = settings.ray_address
    with node.supervising(settings, *ONE_MACHINE), Client(settings.url, read_token(home, "operator")) as client:
        try:
            if _wait_for_nodes(head, client):
                _start_jobs(head, client, wanted)
        finally:
            news.is_stopping = True
            _require_own_home(head)
            node.stop_gracefully()
    return _end_allocation(head)


def _explain_refusal(state: launch_home.JobState, home: Path) -> Reason:
    """Return why an unfinished job would only wait in this allocation, or NOTHING."""
    job = state.job
    if parse_release(job.rank_release) > parse_release(RELEASE):
        return Reason.of("launch_release_older", job=job.id, trained=job.rank_release, release=RELEASE)
    return Reason.of(Code.LAUNCH_JOB_PAUSED, job=job.id, folder=str(home)) if job.desired_paused else NOTHING


def _choose_job(
    records: Sequence[Record], jobs: dict[str, JobFiles], words: Sequence[str], preferred: str = ""
) -> JobFiles | None:
    """Return the job to continue, or None to submit the command. Raises ValueError if the command has changed."""
    # SIGKILL may have come between a record and the first copy of its job.
    record = next((each for each in reversed(records) if each.job in jobs), None)
    job = jobs.get(preferred) or next(iter(_list_unfinished(jobs)), None if record is None else jobs[record.job])
    if job is None:
        if not words:
            raise ValueError(Reason.of("launch_command_missing"))
        return None
    if record is None or not words:
        return job
    is_changed = words != record.words
    is_successor = is_changed and words[0] in launch_record.SUCCESSORS
    if is_successor and job.id != record.job:  # it has been submitted on a login node
        return job
    is_replaced = (is_successor and job.phase.is_terminal) or (is_changed and job.phase is Phase.CANCELLED)
    if is_replaced or _has_ended_without_progress(job):
        return None
    launch_record.require_unchanged(record, words)
    return job


def _list_unfinished(jobs: dict[str, JobFiles]) -> list[JobFiles]:
    """Return the jobs that have not ended, oldest first. Commands such as `clone` and `verify` add them."""
    return [job for job in reversed(jobs.values()) if not job.phase.is_terminal]


def _list_runnable(settings: Settings) -> list[JobFiles]:
    """Return the unfinished jobs that are not paused, oldest first."""
    unfinished = _list_unfinished(launch_home.load_jobs(settings))
    return [job for job in unfinished if not launch_home.load_state(settings, job.id).job.desired_paused]


def _switch_job(head: Head, *, follows_training: bool) -> bool:
    """Follow another job if this one has ended or is paused. Return whether there is one.

    With `follows_training`, a job that holds the nodes also replaces one that waits.
    """
    runnable = _list_runnable(head.settings)
    others = [job for job in runnable if job.id != head.job]
    if len(others) < len(runnable):
        others = [job for job in others if follows_training and job.phase is not Phase.WAITING]
    if not others:
        return False
    if head.job is not None:
        _record_job(head, others[0].id)
    head.job = others[0].id
    head.is_first_job = False
    head.obstacle = NOTHING
    head.last_reason = ""
    _observe_progress(head)
    return True


def _record_job(head: Head, job: str) -> None:
    """Make a job the command's latest one, so that the next command reports the same end as this one."""
    home = head.settings.home
    _require_own_home(head)
    try:
        for record in launch_record.load_records(home)[-1:]:
            launch_record.add_record(home, replace(record, job=job))
    except OSError as error:
        err.print(f"warning: cannot record job {job} in {home}: {error}")


def _build_record(records: Sequence[Record], job: JobFiles | None, words: Sequence[str], home: Path) -> Record | None:
    """Return the record that this allocation's job still needs, if any."""
    if job is None:
        return Record("", list(words), launch_record.digest_inputs(words, home))
    if any(each.job == job.id for each in records):
        return None
    is_same_command = bool(records) and list(words) in ([], records[-1].words)
    return replace(records[-1], job=job.id) if is_same_command else Record(job.id, list(words), {})


def _begin_allocation(head: Head, wanted: Record | None) -> None:
    """Count the allocation as idle until it shows progress, and keep jobs from starting on the first node alone."""
    settings = head.settings
    launch_home.save_home(settings)
    if wanted is not None and wanted.job:
        launch_record.add_record(settings.home, wanted)
    _observe_progress(head)
    head.progress = replace(head.progress, idle_allocations=head.progress.idle_allocations + 1, is_released=False)
    save_progress(settings.home, head.progress)
    head.held = [job.id for job in _list_runnable(settings)]
    launch_home.set_held(settings, head.held, is_held=True)


def _observe_progress(head: Head) -> Continuation:
    if head.job is None:
        head.progress = update_progress(head.progress, "", NOT_SUBMITTED, 0, is_opaque=False)
        return NOT_SUBMITTED
    state = launch_home.load_state(head.settings, head.job)
    is_opaque = state.job.spec.resume == "script" and not state.job.step
    head.progress = update_progress(head.progress, head.job, state.continuation, state.last_run, is_opaque=is_opaque)
    return state.continuation


def _release_jobs(head: Head) -> None:
    launch_home.set_held(head.settings, head.held, is_held=False)
    head.held = ()


def _require_own_home(head: Head) -> None:
    """Kill the service, so that it saves nothing, and raise StorageMismatch if the home has been taken over."""
    try:
        with suppress(OSError, StorageError):  # an outage proves nothing, and the job reports it
            launch_home.require_own_home(head.settings)
    except StorageMismatch:
        launch_home.kill_service(head.settings, head.node.supervisor)
        raise


def _end_allocation(head: Head) -> tuple[int, str]:
    """Save the state once the service has stopped. Return the exit code and a line about the job."""
    settings = head.settings
    _release_jobs(head)
    _print_last_lines(head)
    with suppress(OSError, StorageError):  # the next allocation tries again
        launch_home.record_checkpoints(settings)
    launch_home.end_cancelled_jobs(settings)
    _switch_job(head, follows_training=False)
    earlier_run = head.progress.last_run
    continuation = _observe_progress(head)
    has_trained = head.progress.last_run > earlier_run
    if (has_trained or head.lacks_nodes) and kind_of(head.obstacle) == Code.LAUNCH_NO_CAPACITY:
        head.obstacle = NOTHING  # the job waits for a node that was lost or never joined
    code, text = _choose_outcome(head, continuation)
    if code == UNFINISHED and head.job is not None:
        launch_home.set_wait_reason(settings, head.job, Reason.of("launch_queued", folder=str(settings.home)))
    elif isinstance(text, Reason) and head.job is not None and kind_of(text) != Code.LAUNCH_JOB_PAUSED:
        launch_home.set_wait_reason(settings, head.job, text)
    if kind_of(text) == Code.LAUNCH_NO_PROGRESS and head.last_reason:
        text = f"{text}\nlast state: {head.last_reason}"
    # Whoever runs the command after a refusal has had a reason to.
    idle = head.progress.idle_allocations if code == UNFINISHED else 0
    try:
        launch_home.save_home(settings)
        save_progress(settings.home, replace(head.progress, idle_allocations=idle, is_released=True))
    except (OSError, StorageError) as error:  # the next allocation finds the checkpoints, as after SIGKILL
        err.print(f"warning: cannot copy the databases to {settings.home}: {error}")
    return code, text


def _print_last_lines(head: Head) -> None:
    """Print what a script has written while it saved and stopped."""
    if head.job is None or head.feed is None:
        return
    after = head.feed.last_line
    while rows := launch_home.load_lines(head.settings, head.job, after):
        after = rows[-1]["id"]
        out.print("\n".join(sanitize(row["text"]) for row in rows), highlight=False)


def _choose_outcome(head: Head, continuation: Continuation) -> tuple[int, str]:
    """Return UNFINISHED only if another allocation can be expected to get further."""
    stop = head.node.stop
    is_time_limit = stop.is_due and not stop.is_signalled and head.is_first_job
    why = explain_futility(head.progress.idle_allocations, continuation, is_time_limit=is_time_limit)
    if head.job is None:
        if not stop.is_due:
            return REFUSED, "no job was submitted"
        text = f"{stop.cause}; stopped before the submission"
        return (REFUSED, f"{text}; {why}") if why else (UNFINISHED, text)
    job = launch_home.load_jobs(head.settings)[head.job]
    if job.phase.is_terminal:
        return _describe_end(job, continuation, head.settings.home)
    row = launch_home.load_state(head.settings, job.id).job
    if row.desired_paused:
        return REFUSED, Reason.of(Code.LAUNCH_JOB_PAUSED, job=job.id, folder=str(head.settings.home))
    if head.obstacle:
        return REFUSED, head.obstacle
    start = continuation.describe()
    if continuation.remedy:
        start = Reason.all([start, Reason.of("launch_needs_new_home")])
    if not why:
        return UNFINISHED, f"job {job.label} needs another allocation; {start}"
    return REFUSED, Reason.of(Code.LAUNCH_NO_PROGRESS, job=job.id, why=why, continuation=start)


def _has_ended_without_progress(job: JobFiles) -> bool:
    return job.phase.is_terminal and job.phase is not Phase.SUCCEEDED and not job.checkpoints


def _describe_end(job: JobFiles, continuation: Continuation, home: Path) -> tuple[int, str]:
    if job.phase is Phase.SUCCEEDED:
        return 0, f"job {job.label} has succeeded"
    where = f"with MUSTER_HOME={home}, and then launch again"
    if _has_ended_without_progress(job):
        remedy = "the next command starts a new job"
    elif continuation.clone_step is None:
        remedy = f"to start it again, run `muster clone {job.id}` {where}"
    else:
        remedy = f"to continue from step {continuation.clone_step}, run `muster clone {job.id} --resume` {where}"
    return JOB_FAILED, f"job {job.label} has ended as {job.phase.value}; {remedy}"


def _wait_for_nodes(head: Head, client: Client) -> bool:
    """Wait for the service, and for a limited time for the other nodes. Return False if the head must stop."""
    node = head.node
    deadline = time.monotonic() + JOIN_SECONDS
    began = utc_now()  # the database still lists the previous allocation's nodes
    while not node.stop.is_due:
        _require_own_home(head)
        node.check_supervisor(is_starting=True)
        count = 0
        with suppress(NotReachable):  # the API is starting
            count = sum(row["is_alive"] and datetime.fromisoformat(row["seen"]) > began for row in client.nodes())
        is_late = time.monotonic() > deadline
        if count >= node.allocation.nodes or (count and is_late):
            out.print(f"{count} of {node.allocation.nodes} nodes have joined")
            return True
        if is_late:
            raise NotReachable(f"not ready after {JOIN_SECONDS:g} s\nlogs: {node.log.parent}")
        head.last_reason = f"{count} of {node.allocation.nodes} nodes had joined"
        time.sleep(POLL_SECONDS / 4)
    return False


def _start_jobs(head: Head, client: Client, wanted: Record | None) -> None:
    """Submit or resume the job, and follow it, and then any other that is unfinished."""
    settings = head.settings
    is_new = head.job is None
    if head.job is None and wanted is not None:
        head.job = launch_record.submit_command(wanted.words, settings)
        if head.job is None:
            return
        _require_own_home(head)
        launch_record.add_record(settings.home, replace(wanted, job=head.job))
        launch_home.save_home(settings)
        _observe_progress(head)
    while (job := head.job) is not None:
        out.print(f"{'submitted' if is_new else 'continuing'} job {job}")
        feed = JobFeed(client, job, shows_steps=True)
        if not is_new:
            feed.skip_history()
        _release_jobs(head)
        spec = client.job(job)["spec"]
        head.feed = feed if spec.get("script") else None
        if (most := spec["ranks"].get("max") or spec["ranks"]["initial"]) < head.node.allocation.nodes:
            err.print(f"warning: the job has at most {most} rank(s), so some nodes stay idle; see --ranks or ranks.max")
        _follow_job(head, client, job, feed)
        if head.node.stop.is_due or not _switch_job(head, follows_training=True):
            return
        is_new = False


def _follow_job(head: Head, client: Client, job: str, feed: JobFeed) -> None:
    """Print the job's progress until it ends, has waited too long, or must stop."""
    node = head.node
    copier = DatabaseCopier(head.settings)
    active_at = time.monotonic()
    responded_at = time.monotonic()
    while not node.stop.is_due:
        _require_own_home(head)
        node.check_supervisor()
        try:
            status = client.job(job)
            for text in (*(feed.output() if head.feed else ()), *feed.news(status)):
                out.print(text, highlight=False)
            copier.copy_if_due((status["phase"], status["generation"], client.rows(job, "checkpoints")))
            if status["phase"] == "WAITING":
                head.lacks_nodes = sum(row["is_alive"] for row in client.nodes()) < node.allocation.nodes
        except (NotReachable, MusterError) as error:
            if not is_transient(error) or time.monotonic() - responded_at > MAX_OUTAGE_SECONDS:
                raise
        else:
            responded_at = time.monotonic()
            head.last_reason = sanitize(status["reason"])
            if status["phase"] in TERMINAL_PHASES:
                out.print(end_text(status))
                return
            patience = _note_obstacle(head, status, waited=responded_at - active_at)
            if patience is None:
                active_at = responded_at
            elif responded_at - active_at > patience:
                return
        time.sleep(POLL_SECONDS)
    out.print(f"{node.stop.cause}; saving a checkpoint")


def _note_obstacle(head: Head, status: Job, waited: float) -> float | None:
    """Record what the job waits for. Return for how many seconds it may, or None if the wait ends by itself."""
    head.obstacle = NOTHING
    if status["phase"] != "WAITING":
        return None
    if status["desired_paused"]:
        return USER_SECONDS
    job = status["id"]
    if launch_home.load_state(head.settings, job).job.lacks_files:
        head.obstacle = Reason.of("launch_files_missing", job=job, why=status["reason"], folder=str(head.settings.home))
        return USER_SECONDS
    if (status["reason_parts"] or {}).get("kind") != Code.NEEDS:
        return None
    if waited > CAPACITY_SECONDS:  # before that, a node may only be late
        head.obstacle = Reason.of(Code.LAUNCH_NO_CAPACITY, job=job, why=status["reason"])
    return CAPACITY_SECONDS


class DatabaseCopier:
    """Copies the databases to the home directory, so that SIGKILL loses few metrics and logs."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._version: object = None
        self._not_before = 0.0

    def copy_if_due(self, version: object) -> None:
        """Copy if `version` has changed or the copy is old. Raises StorageMismatch after a takeover."""
        began = time.monotonic()
        if began < self._not_before + (COPY_SECONDS if version == self._version else 0):
            return
        try:
            launch_home.save_home(self._settings)
        except (OSError, StorageError) as error:
            err.print(f"warning: cannot copy the databases to {self._settings.home}: {error}")
        self._version = version
        self._not_before = began + (time.monotonic() - began) / MAX_COPY_SHARE
