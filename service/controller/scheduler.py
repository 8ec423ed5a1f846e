"""Runs scheduling passes for the reconciler, and publishes the queue."""

from collections.abc import Callable, Collection, Container, Sequence
from dataclasses import replace
from datetime import datetime, timedelta

from service.clock import IntervalTimer
from service.control.scheduling.allocate import Allocation, allocate, estimate_queue
from service.control.scheduling.claims import Claim, claim_of
from service.control.scheduling.damping import DampingHistory, count_losses, damp_cycles, note_offers
from service.control.scheduling.granting import Approval
from service.control.scheduling.lookahead import approve_suspensions
from service.control.scheduling.ordering import PastUsage
from service.control.scheduling.preparation import AllocationProblem
from service.control.state.job import Phase, Snapshot
from service.control.state.observation import Capacity
from service.control.state.teams import SchedulerConfig
from service.controller.cache import JobCache
from service.controller.stores import Stores
from service.store.job_state.jobs import QueueRow, Versioned

CONFIG_INTERVAL = timedelta(seconds=0.5)
USAGE_INTERVAL = timedelta(minutes=1)
QUEUE_INTERVAL = timedelta(seconds=0.5)
"""Minimum interval between two writes of the queue."""
ESTIMATE_INTERVAL = timedelta(seconds=10)
"""Interval for refreshing the start estimates of an unchanged queue."""
MAX_WAIT_SECONDS = 100 * 365 * 86400.0
"""Keeps the estimate behind a nearly endless job within the range of dates."""
MAX_JOBS_REVIEWED_IN_PASS = 500
"""With more jobs, suspensions are reviewed periodically instead, since a review can triple the time of a pass."""
REVIEW_INTERVAL = timedelta(seconds=1)

Inputs = tuple[Sequence[Claim], Capacity, SchedulerConfig, PastUsage]


class Scheduler:
    """Keeps the offers in the cache up to date."""

    def __init__(self, stores: Stores, cache: JobCache) -> None:
        self._stores = stores
        self._cache = cache
        self.config = SchedulerConfig()
        self.past: PastUsage = {}
        self._inputs: Inputs | None = None
        self._reviewed: Inputs | None = None
        self._demand: tuple[object, ...] = ()
        """The capacity, settings and user requests of the last pass. A change resets the damping history."""
        self._history = DampingHistory()
        self._is_outdated = False
        """Whether a review has changed the approval since the last pass."""
        self._approval = Approval()
        self._review_timer = IntervalTimer(REVIEW_INTERVAL)
        self._allocation = Allocation({}, ())
        self._published_queue: list[tuple[str, str]] | None = None
        self._config_timer = IntervalTimer(CONFIG_INTERVAL)
        self._usage_timer = IntervalTimer(USAGE_INTERVAL)
        self._queue_timer = IntervalTimer(QUEUE_INTERVAL)
        self._estimate_timer = IntervalTimer(ESTIMATE_INTERVAL)

    def reload(self, now: datetime) -> None:
        """Periodically reload the teams and their past usage."""
        if self._config_timer.begin_if_due(now):
            self.reload_config()
        if self._usage_timer.begin_if_due(now):
            self.past = self._stores.usage.load_past_usage(now, self.config.half_life)

    def reload_config(self) -> None:
        """Reload the teams and the scheduling policy."""
        if (config := self._stores.teams.load_config()) != self.config:
            self.config = config
            self._cache.claims.clear()

    def can_replace_ranks(self, evicted: Snapshot, now: datetime) -> bool:
        """Return whether a pass would replace all the ranks that a job has marked for eviction, at no job's expense."""
        if self._inputs is None:
            return False
        job = evicted.job.id
        claims, capacity, config, past = self._inputs
        own = claim_of(evicted, config, now)
        changed = damp_cycles(self._history, [own if claim.job == job else claim for claim in claims])
        offers = allocate(changed, capacity, config, past, now.timestamp(), approval=Approval()).offers
        is_replaced = len(offers[job].nodes) >= sum(bool(host.leaves) for host in evicted.hosts)
        return is_replaced and all(offers[other].ranks >= each.ranks for other, each in self._allocation.offers.items())

    def select_with_valid_offer(self, jobs: Collection[str], capacity: Capacity, now: datetime) -> set[str]:
        """Return the jobs that can be reconciled without a new pass, because their claims have not changed.

        The offers of a pass are compatible, so an offer stays valid while other jobs follow theirs.
        """
        if self._inputs is None:
            return set()
        last_claims, last_capacity, last_config, _ = self._inputs
        if (last_capacity, last_config) != (capacity, self.config):
            return set()
        known = self._cache.known
        scheduled = (claim for claim in last_claims if claim.job in jobs and claim.job in known)
        return {claim.job for claim in scheduled if claim == self._get_claim(known[claim.job], now)}

    def update_offers(self, capacity: Capacity, unserved: Container[str] | None, now: datetime) -> set[str]:
        """Run a pass if any of its inputs changed, and return the jobs whose offer changed.

        `unserved` holds the waiting jobs that can expect no new workers. It is None without node autoscaling.
        """
        cache = self._cache
        claims = [self._get_claim(item, now) for item in cache.known.values()] + [*cache.unread.values()]
        if unserved is not None:
            claims = [self._mark_awaiting(claim, unserved) for claim in claims]
        inputs = claims, capacity, self.config, self.past
        if inputs == self._inputs and not self._is_outdated:
            return set()
        self._allocation = self._run_pass(inputs, now)
        self._inputs = inputs
        self._is_outdated = False
        offers = dict(self._allocation.offers)
        changed = {job for job, offer in offers.items() if cache.offers.get(job) != offer}
        cache.offers = offers
        return changed

    def _run_pass(self, inputs: Inputs, now: datetime) -> Allocation:
        claims, capacity, config, past = inputs
        requests = ((job, item.desired_version) for job, item in self._cache.known.items())
        demand = capacity, config, *self._cache.unread, *requests
        self._history = count_losses(self._history, claims) if demand == self._demand else DampingHistory()
        approval = self._approval if len(claims) > MAX_JOBS_REVIEWED_IN_PASS else None
        damped = damp_cycles(self._history, claims)
        allocation = allocate(damped, capacity, config, past, now.timestamp(), approval=approval)
        self._demand = demand
        self._history = note_offers(self._history, claims, allocation.offers)
        return allocation

    def review_suspensions(self, now: datetime) -> None:
        """On a large cluster, periodically decide which suspensions the following passes may make."""
        inputs = self._inputs
        if inputs is None or len(inputs[0]) <= MAX_JOBS_REVIEWED_IN_PASS:
            self._approval = Approval()
            self._reviewed = None
        elif inputs != self._reviewed and self._review_timer.begin_if_due(now):
            claims, capacity, config, past = inputs
            damped = damp_cycles(self._history, claims)
            approval = approve_suspensions(AllocationProblem(damped, capacity, config, past, now.timestamp()))
            self._is_outdated |= approval != self._approval
            self._approval = approval
            self._reviewed = inputs

    def _get_claim(self, item: Versioned, now: datetime) -> Claim:
        """Return a job's claim: the cached one if its rows are the same, and time has not changed it."""
        job = item.snapshot.job
        if (cached := self._cache.claims.get(job.id)) is not None:
            rows, claim = cached
            has_expired = claim.expires is not None and now >= claim.expires
            if rows is item and not has_expired:
                return claim
        claim = claim_of(item.snapshot, self.config, now)
        self._cache.claims[job.id] = item, claim
        return claim

    def _mark_awaiting(self, claim: Claim, unserved: Container[str]) -> Claim:
        """Return the claim with `awaits_workers` set. A new job awaits workers until a plan has considered it."""
        if not claim.is_waiting:
            return claim
        awaits = claim.job not in unserved
        if claim.awaits_workers != awaits:
            claim = replace(claim, awaits_workers=awaits)
            self._cache.claims[claim.job] = self._cache.known[claim.job], claim
        return claim

    def show_queue(self, amend_hold: Callable[[str, str], str], now: datetime) -> None:
        """Publish each waiting job's position, the limit that holds it, and its estimated start."""
        if self._inputs is None or not self._queue_timer.begin_if_due(now):
            return
        backoffs = self._find_backoffs(now)
        entries = [(claim.job, amend_hold(claim.job, hold)) for claim, hold in self._allocation.queue]
        queued = {job for job, _ in entries}
        entries += [(job, "backoff") for job in backoffs if job not in queued]
        if entries == self._published_queue:
            needs_new_estimates = bool(entries) and self._estimate_timer.begin_if_due(now)
            if not needs_new_estimates:
                return
        self._stores.jobs.show_queue(self._build_rows(entries, backoffs, now))
        self._published_queue = entries

    def _find_backoffs(self, now: datetime) -> dict[str, datetime | None]:
        jobs = (item.snapshot.job for item in self._cache.known.values())
        waiting = (job for job in jobs if job.phase is Phase.WAITING and not job.desired_paused)
        return {job.id: job.not_before for job in waiting if job.is_in_backoff(now)}

    def _build_rows(
        self, entries: Sequence[tuple[str, str]], backoffs: dict[str, datetime | None], now: datetime
    ) -> list[QueueRow]:
        assert self._inputs is not None, "a pass has run"
        claims, capacity, config, _ = self._inputs
        waits = estimate_queue(self._allocation, claims, capacity, config, now.timestamp())
        starts = {job: now + timedelta(seconds=min(seconds, MAX_WAIT_SECONDS)) for job, seconds in waits.items()}
        return [
            QueueRow(job, position, hold, starts.get(job) or backoffs.get(job))
            for position, (job, hold) in enumerate(entries, 1)
        ]
