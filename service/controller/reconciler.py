"""The reconcile loop: observe, decide, commit and apply effects for each job that is due.

Effects are derived only from committed rows and are idempotent, so a crash at any point merely repeats work.

A large job's updates are combined, so that it does not block the loop: the first one starts a pass at once, and the
next ones wait for a time that grows with the job's hosts.
"""

from collections.abc import Callable, Collection, Sequence
from concurrent.futures import Executor
from dataclasses import replace
from datetime import datetime, timedelta
from functools import partial

import msgspec
import structlog

from service.clock import IntervalTimer
from service.cluster.names import HostName
from service.cluster.port import Cluster, LaunchRequest
from service.control.decide import await_files, decide, needs_file_check
from service.control.effects import (
    Effect,
    EndHost,
    LaunchHost,
    SealLineage,
    SendCommand,
    get_memory_budgets,
    required_effects,
    work_of,
)
from service.control.health.nodes import MISCOMPUTES, OUTVOTED
from service.control.health.retries import has_hccl_failed
from service.control.lifecycle.draft import Decision
from service.control.lifecycle.lost_commits import recover_lost_commits
from service.control.policies.stragglers import simulate_eviction
from service.control.scheduling.claims import claim_of_unreadable
from service.control.state.job import Event, Phase, Snapshot
from service.control.state.observation import Capacity, Notice, Seen
from service.control.state.workers import Provider
from service.controller.cache import JobCache
from service.controller.drills import FireDrills
from service.controller.lost_commits import end_unrecorded_hosts, end_unrecorded_orphans, seal_lineage
from service.controller.node_monitor import NodeMonitor
from service.controller.observe import Observer
from service.controller.profiles import Profiles
from service.controller.provisioner import Provisioner
from service.controller.records import Records
from service.controller.resumption import describe_missing_files, find_last_number, list_tried
from service.controller.retention import Retention
from service.controller.scheduler import Scheduler
from service.controller.status import StatusWriter
from service.controller.storage_tasks import StoragePending
from service.controller.stores import Stores
from service.controller.work_queue import INITIAL_BACKOFF, WorkQueue
from service.errors import Fenced, LeaseLost, StoreUnavailable, StoreUnwritable
from service.store.job_state.jobs import Versioned
from service.store.reserve import REQUESTS_SHARE, spend_reserve
from workers.common.errors import DiskUnwritable
from workers.common.messages.codes import Code
from workers.common.messages.reason import Json, Reason
from workers.common.wire.protocol import Plan

PROGRESS_INTERVAL = timedelta(seconds=0.5)
"""Resync interval of a running job, for storing its progress."""
RESYNC_INTERVAL_PER_HOST = timedelta(milliseconds=1)
"""A large job has longer intervals, because a pass takes time for each host, and its hosts report less often."""
ROUND = timedelta(seconds=0.01)
"""Time budget per iteration for periodic resyncs."""
STARTUP_POLL_INTERVAL = timedelta(seconds=1)
"""Resync interval of a launching or draining job."""
RESYNC_INTERVALS = {
    **dict.fromkeys((Phase.RUNNING, Phase.REGROUPING), PROGRESS_INTERVAL),
    **dict.fromkeys((Phase.LAUNCHING, Phase.DRAINING), STARTUP_POLL_INTERVAL),
}
SWEEP_INTERVAL = timedelta(seconds=0.5)
ORPHAN_CHECK_INTERVAL = timedelta(seconds=10)

log = structlog.get_logger()


class Reconciler:
    """The body of the leader's loop. `now` and `secret` are its only sources of time and randomness."""

    def __init__(  # noqa: PLR0913
        self,
        stores: Stores,
        cluster: Cluster,
        now: Callable[[], datetime],
        secret: Callable[[], str],
        background: Executor,
        provider: Provider | None = None,
        *,
        is_isolated: bool = False,
    ) -> None:
        """`provider` enables node autoscaling."""
        self._stores = stores
        self._cluster = cluster
        self._now = now
        self._secret = secret
        self._observer = Observer(stores, cluster)
        self._retention = Retention(stores, background)
        self._records = Records(stores, cluster, self._retention.start_verification)
        self._status = StatusWriter(stores.jobs)
        self._nodes = NodeMonitor(stores.cordons, stores.jobs.term, is_isolated=is_isolated)
        self._drills = FireDrills(stores.drills, cluster, stores.jobs.term)
        self._profiles = Profiles(stores.profiles, cluster, stores.jobs.term)
        self._cache = JobCache()
        self._queue = WorkQueue()
        self._scheduler = Scheduler(stores, self._cache)
        self._provisioner = Provisioner(stores, cluster, self._cache, provider)
        self._orphans = IntervalTimer(ORPHAN_CHECK_INTERVAL)
        self._sweep_timer = IntervalTimer(SWEEP_INTERVAL)
        self._sweep_queue = WorkQueue()
        self._last_turn: datetime | None = None
        self._shutdown: Notice | None = None

    def run_once(self, woken: frozenset[str]) -> None:
        """Reconcile each job with a host update, a changed row, a changed offer or an expired timer.

        Raises ClusterUnavailable, LeaseLost or StoreUnavailable.
        """
        try:
            self._run_once(woken)
        except StoreUnwritable:
            self.restart_timeouts()
            self._end_cancelled_jobs()
            raise
        except StoreUnavailable:
            self.restart_timeouts()
            raise

    def restart_timeouts(self) -> None:
        """Reload and reconcile all jobs after an outage, and do not count its duration against them."""
        self._observer.note_outage(self._now())
        self._cache.stale.update(self._cache.known)

    def drain_all_nodes(self) -> None:
        """Make every job save a checkpoint and wait. No request is stored, so the next controller resumes the jobs."""
        if self._shutdown is None:
            self._shutdown = Notice(Reason.of("node_told"), self._now(), is_shutdown=True)

    @property
    def has_ranks(self) -> bool:
        """Whether any job is starting, running or stopping."""
        phases = (item.snapshot.job.phase for item in self._cache.known.values())
        return not all(phase is Phase.WAITING or phase.is_terminal for phase in phases)

    def _end_cancelled_jobs(self) -> None:
        """Reconcile the cancelled sweeps and jobs with the disk reserve, because they must end before a deletion."""
        now = self._now()
        try:
            for sweep in self._stores.sweeps.list_active():
                if sweep["desired"] == "cancel":
                    spend_reserve(partial(self._advance_sweep, sweep, now), REQUESTS_SHARE)
            self._refresh()
            jobs = (item.snapshot.job for item in self._cache.known.values())
            if cancelled := [job.id for job in jobs if job.desired_run == "cancel"]:
                capacity = self._read_capacity(now)
                self._update_offers(capacity, now)
                spend_reserve(partial(self._reconcile_all, cancelled, capacity, now), REQUESTS_SHARE)
        finally:
            self.restart_timeouts()

    def _run_once(self, woken: frozenset[str]) -> None:
        now = self._now()
        if self._last_turn is not None and now < self._last_turn:  # the clock was set back
            self._queue.reset(self._cache.known)
            self._sweep_queue.reset(())
            self._cache.claims.clear()
        self._last_turn = now
        capacity = self._read_capacity(now)
        self._drills.refresh(now)
        self._profiles.refresh(now)
        self._scheduler.reload(now)
        # Host updates come first: a rank may have died, and reloading and scheduling all jobs takes longer.
        early = self._scheduler.select_with_valid_offer(woken, capacity, now)
        self._reconcile_all(early, capacity, now)
        self._advance_sweeps(now)
        if changed := self._refresh():  # a request is subject to every cordon and limit that preceded it
            capacity = self._read_capacity(now)
            self._scheduler.reload_config()
        due = changed | self._queue.take_due(now) | self._update_offers(capacity, now)
        due |= self._stores.tasks.take_finished() | (woken - early)
        explained, has_released = self._provisioner.resize(capacity, self._scheduler.config, self._scheduler.past, now)
        if has_released:  # no rank may start on these nodes
            capacity = self._read_capacity(now)
            due |= self._update_offers(capacity, now)
        self._reconcile_all(due | explained, capacity, now)
        self._resync(due | woken, capacity, now)
        self._status.show_nodes(self._provisioner.hide_terminated(capacity), now)
        self._scheduler.show_queue(self._provisioner.amend_hold, now)
        self._scheduler.review_suspensions(now)
        self._end_orphans(now)
        self._retention.prune(now)
        self._stores.capacity_history.record_nodes(capacity.nodes, now)

    def _read_capacity(self, now: datetime) -> Capacity:
        capacity = self._provisioner.label_workers(self._cluster.capacity())
        if self._shutdown is not None:
            capacity = Capacity(tuple(replace(node, notice=self._shutdown) for node in capacity.nodes))
        return self._nodes.refresh_cordons(capacity, now)

    def _advance_sweeps(self, now: datetime) -> None:
        if self._sweep_timer.begin_if_due(now):
            for sweep in self._stores.sweeps.list_active():
                self._advance_sweep(sweep, now)

    def _advance_sweep(self, sweep: Json, now: datetime) -> None:
        if self._sweep_queue.is_in_backoff(sweep["id"], now):
            return
        try:
            self._stores.sweeps.advance(sweep, self._stores.jobs.term, now)
            self._sweep_queue.forget(sweep["id"])
        except (LeaseLost, StoreUnavailable):
            raise
        except Exception as error:  # other sweeps and jobs must continue
            if self._sweep_queue.back_off(sweep["id"], repr(error), now):
                log.exception("a sweep could not advance; retrying", sweep=sweep["id"])

    def _update_offers(self, capacity: Capacity, now: datetime) -> set[str]:
        return self._scheduler.update_offers(capacity, self._provisioner.unserved, now)

    def _reconcile_all(self, due: Collection[str], capacity: Capacity, now: datetime) -> None:
        """Reconcile these jobs, oldest first, except those in error backoff."""
        jobs = [job for job in self._cache.known if job in due and job not in self._cache.stale]
        for job in jobs:
            if not self._queue.is_in_backoff(job, now):
                self._reconcile_isolated(job, capacity, now)

    def pause(self, max_delay: timedelta) -> timedelta:
        """Return the time until the next job is due, capped at `max_delay`."""
        # With a thousand jobs a resync is always due, so pause briefly between them. Host updates end the wait.
        return self._queue.wait(self._now(), ROUND, max_delay)

    def _resync(self, visited: Collection[str], capacity: Capacity, now: datetime) -> None:
        """Resync idle jobs, longest waiting first, within a time budget that keeps the loop responsive."""
        until = self._now() + ROUND
        jobs = [job for job in self._queue.due_resyncs(now) if job not in visited]
        for job in jobs:
            self._reconcile_all((job,), capacity, now)
            if self._now() > until:
                return

    def _refresh(self) -> set[str]:
        """Load the jobs whose rows changed, and forget those that have ended; return the changed ones."""
        cache = self._cache
        versions = self._stores.jobs.versions()
        for job in {*cache.known, *self._queue.jobs} - versions.keys():
            self._evict_job(job)
        changed = set()
        for job, version in versions.items():
            known = cache.known.get(job)
            if known is not None and version[0] < known.version:  # the database has lost commits
                self._status.forget(job)
            if known is None or job in cache.stale or (known.version, known.desired_version) != version:
                try:
                    cache.known[job] = self._stores.jobs.load(job)
                    cache.stale.discard(job)
                    cache.unread.pop(job, None)
                    changed.add(job)
                except StoreUnavailable:
                    raise
                except Exception as error:  # for example, a row of another release, which must not block other jobs
                    # Retry in every iteration, but report the error with exponential backoff.
                    if not self._queue.is_in_backoff(job, self._now()):
                        log.exception("a job cannot be loaded", job=job)
                        self._back_off(job, f"the job cannot be loaded: {error}", self._now())
                    cache.stale.add(job)
                    if known is None:
                        cache.unread[job] = claim_of_unreadable(job, *self._stores.jobs.held(job))
        cache.known = {job: cache.known[job] for job in versions if job in cache.known}  # oldest job first
        return changed

    def _evict_job(self, job: str) -> None:
        for part in (self._cache, self._queue, self._records, self._status, self._nodes, self._cluster):
            part.forget(job)
        self._observer.forget(job)
        self._stores.tasks.forget(job)

    def _reconcile_isolated(self, job: str, capacity: Capacity, now: datetime) -> None:
        """Reconcile a job, isolating its errors from other jobs."""
        try:
            self._reconcile(job, capacity, now)
            self._queue.recover(job)
        except (LeaseLost, StoreUnavailable):
            raise
        except StoragePending:
            self._queue.add_at(job, None, now + STARTUP_POLL_INTERVAL)  # the task's end enqueues the job earlier
        except DiskUnwritable as error:
            self._observer.note_blocked(job, now)
            why = Reason.of(Code.DISK_AWAITED, why=error)
            if self._queue.back_off(job, why, now, max_delay=INITIAL_BACKOFF):
                self._report_trouble(job, why, now)
        except Fenced:
            # The API changed the row concurrently. The next iteration reloads it and decides again.
            self._cache.stale.add(job)
            self._queue.add_now(job)
        except Exception as error:
            log.exception("reconciliation failed", job=job)
            self._back_off(job, f"{type(error).__name__}: {error}", now)
            self._cache.stale.add(job)

    def _back_off(self, job: str, why: str, now: datetime) -> None:
        """Back off a job whose reconciliation failed, and report each distinct error once."""
        if self._queue.back_off(job, why, now):
            self._report_trouble(job, Reason(why[:2000]), now)

    def _report_trouble(self, job: str, why: Reason, now: datetime) -> None:
        known = self._cache.known.get(job)
        generation = known.snapshot.job.generation if known is not None else 0
        self._stores.jobs.add_events(job, generation, [Event("TROUBLE", why)], now)

    def _reconcile(self, job: str, capacity: Capacity, now: datetime) -> None:
        cache = self._cache
        before = cache.known[job]
        seen = self._observer.observe(before.snapshot, capacity, cache.seals.get(job), now)
        if end_unrecorded_hosts(self._stores.jobs, self._cluster, before.snapshot, seen, now):
            self._queue.add_at(job, None, now + STARTUP_POLL_INTERVAL)
            return
        self._nodes.record_health_checks(job, seen)
        seen = self._add_stragglers(before.snapshot, seen, now)
        seen = self._provisioner.amend_seen(before.snapshot.job, seen, capacity)
        offer = self._provisioner.amend_offer(job, cache.offers[job])
        recovery = recover_lost_commits(before.snapshot, seen, self._stores.jobs.term, now)
        decision = recovery or decide(before.snapshot, offer, seen, now, self._secret)
        decision = self._consult_storage(before, decision, seen, now)
        after = self._stores.jobs.commit(before, decision, now)
        cache.known[job] = after
        if any(host.fault in (MISCOMPUTES, OUTVOTED) for host in decision.hosts):
            self._nodes.invalidate()  # the quarantine must precede the restart
        self._nodes.record_audits(after.snapshot)
        if not _is_progress_only(before.snapshot, after.snapshot):
            self._queue.add_now(job)
            self._forget_past_hosts(after.snapshot, seen)
        effects = required_effects(after.snapshot, seen, self._stores.jobs.term)
        self._send_commands(job, effects, seen)  # first, because the ranks may be waiting for their plan
        self._status.show_ranks(after.snapshot, seen)
        self._apply(effects, after.snapshot, now)
        self._records.take_due(after.snapshot, seen, now)
        self._profiles.advance(after.snapshot, seen, now)
        self._queue.add_at(job, decision.requeue_time, _choose_resync_time(after.snapshot, now))
        if self._drills.advance(after.snapshot, now):
            # Reload, so that the next decision knows of the injected fault and spends no retry budget on it.
            cache.known[job] = self._stores.jobs.load(job)

    def _consult_storage(self, before: Versioned, decision: Decision, seen: Seen, now: datetime) -> Decision:
        """Bring the job's files and checkpoint rows in line with a change of phase, and return what to commit."""
        snapshot = before.snapshot
        job = snapshot.job
        if job.phase is Phase.DRAINING and decision.job.phase is not Phase.DRAINING:
            # Every host has exited or lost its node, so nothing writes to the job's storage directory.
            self._records.close_generation(snapshot, now)
        started = decision.generation if job.phase is Phase.LAUNCHING else None
        tried = {} if started is None else list_tried(self._stores, job.id, started, seen)
        if any(tried.values()) or needs_file_check(snapshot, decision):
            # A branch stays queued meanwhile, so that a slow copy of its checkpoint does not exceed `limits.start`.
            check = partial(describe_missing_files, self._stores, snapshot)
            missing = self._stores.tasks.poll(job.id, "files", (snapshot.last, before.desired_version), check)
            if missing or job.lacks_files:
                return await_files(snapshot, missing, seen, now)
        for number, is_skipped in tried.items():
            self._stores.checkpoints.mark(job.id, number, is_damaged=is_skipped)
        return decision

    def _add_stragglers(self, snapshot: Snapshot, seen: Seen, now: datetime) -> Seen:
        """Add the job's lasting stragglers to the observations, if their ranks can be replaced now."""
        stragglers = self._nodes.track_stragglers(snapshot, seen, now)
        evicted = simulate_eviction(snapshot, tuple(stragglers), now) if stragglers else None
        if evicted is None or not self._scheduler.can_replace_ranks(evicted, now):
            return seen
        return replace(seen, stragglers=stragglers)

    def _forget_past_hosts(self, snapshot: Snapshot, seen: Seen) -> None:
        """Discard the observations of the hosts that no decision reads any more."""
        generations = filter(None, (snapshot.generation, snapshot.next))
        keep = {number for generation in generations for number in (*generation.hosts, *generation.leaving)}
        keep.update(host.number for host in snapshot.hosts)
        if not keep.issuperset(seen.hosts):
            self._cluster.forget(snapshot.job.id, keep)

    def _send_commands(self, job: str, effects: Sequence[Effect], seen: Seen) -> None:
        sends = [effect for effect in effects if isinstance(effect, SendCommand)]
        has_plan = any(isinstance(effect.command, Plan) for effect in sends)
        last_number = find_last_number(self._stores, job, seen) if has_plan else 0
        for effect in sends:
            command = effect.command
            if isinstance(command, Plan):
                command = msgspec.structs.replace(command, last_number=last_number)
            self._cluster.send_command(HostName(job, effect.number), command)

    def _apply(self, effects: Sequence[Effect], snapshot: Snapshot, now: datetime) -> None:
        """Apply the effects that are not commands."""
        ends = []
        launches = []
        for effect in effects:
            match effect:
                case SealLineage(job, generation, reported):
                    write = partial(seal_lineage, self._stores, job, generation, reported)
                    self._cache.seals[job] = self._stores.tasks.poll(job, "seal", generation, write)
                    self._queue.add_now(job)
                case EndHost():
                    ends.append(effect)
                case LaunchHost():
                    launches.append(effect)
        if ends:
            self._end_hosts(ends, snapshot, now)
        if launches:
            self._launch_hosts(launches, snapshot)

    def _launch_hosts(self, launches: Sequence[LaunchHost], snapshot: Snapshot) -> None:
        job = snapshot.job
        shared = self._load_shared_settings(snapshot)
        budgets = get_memory_budgets(snapshot)
        storage = self._stores.storage_name
        for launch in launches:
            work = work_of(job, launch.number, storage, launch.is_newcomer, launch.mesh_position, launch.layout)
            work = msgspec.structs.replace(work, peer=launch.peer, memory=budgets[launch.number], **shared)
            self._cluster.launch(LaunchRequest(work, launch.node, job.spec.resources, launch.earlier))

    def _load_shared_settings(self, snapshot: Snapshot) -> Json:
        """Return the fields of `Work` that are equal for all hosts, and that take a query or a read of the storage."""
        limits = self._stores.retention.load_rules().resolve_limits(snapshot.job.team)
        work = self._stores.secrets.attach(work_of(snapshot.job, 0, self._stores.storage_name), snapshot.job)
        return {
            "nonce": self._stores.nonce(),
            "has_hccl_failed": has_hccl_failed(snapshot),
            "log_mib_per_hour": limits.log_mib_per_hour,
            "profile_events": limits.profile_events,
            "secrets": work.secrets,
            "secret_errors": work.secret_errors,
        }

    def _end_hosts(self, ends: Sequence[EndHost], snapshot: Snapshot, now: datetime) -> None:
        """Terminate the hosts whose records are stored."""
        if waiting := self._records.take_last(snapshot, [end.number for end in ends], now):
            self._queue.add_now(snapshot.job.id)
        for end in ends:
            if end.number not in waiting:
                self._cluster.end(HostName(end.job, end.number), end.node)

    def _end_orphans(self, now: datetime) -> None:
        """Terminate hosts whose rows are marked GONE, or are missing. Actor names must be read before the rows."""
        if not self._orphans.begin_if_due(now):
            return
        known = self._cache.known.items()
        existing = {(job, host.number) for job, item in known for host in item.snapshot.hosts}
        # A job that has run for long has many rows of past hosts, which are read only if it has an unknown actor.
        names = [name for name in self._cluster.names() if (name.job, name.number) not in existing]
        gone = self._stores.jobs.gone_hosts({name.job for name in names})
        for name in names:
            if (node := gone.get((name.job, name.number))) is not None:
                log.warning("terminating an orphaned host", host=str(name))
                self._cluster.end(name, node)
        others = [name for name in names if (name.job, name.number) not in gone]
        end_unrecorded_orphans(self._stores.jobs, self._cluster, others)


def _choose_resync_time(snapshot: Snapshot, now: datetime) -> datetime | None:
    """Return when a job is reconciled again if nothing changes, or None if its phase needs no resync."""
    interval = RESYNC_INTERVALS.get(snapshot.job.phase)
    return None if interval is None else now + max(interval, RESYNC_INTERVAL_PER_HOST * len(snapshot.hosts))


def _is_progress_only(before: Snapshot, after: Snapshot) -> bool:
    """Return whether only the job's progress changed, which needs no further decision."""
    job = after.job
    progress = {name: getattr(job, name) for name in ("step", "epoch", "samples", "metrics", "replaying_from")}
    return replace(before, job=replace(before.job, **progress)) == after
