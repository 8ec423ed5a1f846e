"""Node autoscaling in the reconcile loop: plans the workers, drains the unneeded ones, and publishes the request."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import datetime, timedelta

import structlog

from service.clock import IntervalTimer
from service.cluster.port import Cluster
from service.control.health.nodes import RELEASE, RELEASE_TIMEOUT, Cordon, find_obsolete_cordons
from service.control.provisioning.awaiting import AwaitingSince, select_unserved, track_awaiting
from service.control.provisioning.backoff import Backoffs, find_bad_nodes, is_paused, track_backoffs
from service.control.provisioning.explaining import Explanation, describe_bad_group, describe_problem, explain_waits
from service.control.provisioning.instances import add_removed_groups
from service.control.provisioning.plan import ProvisioningPlan, adjust_claim, fits_new_workers, plan_workers
from service.control.provisioning.release import (
    UnneededSince,
    build_request,
    count_workers,
    find_inherited_cordons,
    select_releases,
    track_unneeded,
)
from service.control.provisioning.templates import label_workers
from service.control.scheduling.claims import Claim, Offer, constraint_of_job
from service.control.scheduling.ordering import PastUsage
from service.control.scheduling.placement import needs_of
from service.control.state.job import Job
from service.control.state.observation import Capacity, Seen
from service.control.state.teams import SchedulerConfig
from service.control.state.workers import Provider, WorkerBounds, WorkerRequest, WorkerStatus
from service.controller.cache import JobCache
from service.controller.stores import Stores
from workers.common.messages.reason import NOTHING, Reason

PLAN_INTERVAL = timedelta(seconds=1)

Inputs = tuple[list[Claim], Capacity, SchedulerConfig, Provider, WorkerBounds, PastUsage]

log = structlog.get_logger()


class Provisioner:
    """Sizes the cluster. A new leader rebuilds all of its state from the rows, and restarts the idle timeouts."""

    def __init__(self, stores: Stores, cluster: Cluster, cache: JobCache, provider: Provider | None) -> None:
        self._stores = stores
        self._cluster = cluster
        self._cache = cache
        self._configured = provider
        self._provider = provider
        """With the removed groups that still have instances."""
        self._timer = IntervalTimer(PLAN_INTERVAL)
        self._planned: tuple[Inputs, ProvisioningPlan] | None = None
        self._unneeded_since: UnneededSince = {}
        self._published_status: tuple[WorkerStatus, Reason] | None = None
        self._explanations: Mapping[str, Explanation] = {}
        self._fits_new_workers: dict[Claim, bool] = {}
        """Since the latest plan."""
        self._is_cleared = False
        self._awaiting_since: AwaitingSince = {}
        self.unserved: frozenset[str] | None = None if provider is None else frozenset()
        """The waiting jobs that, by the latest plan, can expect no new workers. None without node autoscaling."""

    def resize(
        self, capacity: Capacity, config: SchedulerConfig, past: PastUsage, now: datetime
    ) -> tuple[set[str], bool]:
        """Plan if it is time, after a scheduling pass over all jobs.

        Return the jobs whose explanation changed, and whether workers were cordoned, which invalidates the offers.
        """
        if self._configured is None:
            self._clear_once()
            return set(), False
        if not self._timer.begin_if_due(now):
            return set(), False
        inventory = self._stores.autoscaling.load_inventory()
        provider = add_removed_groups(self._configured, inventory)
        self._provider = provider
        bounds = self._stores.autoscaling.load_bounds()
        claims = self._list_claims(now)
        plan = self._plan((claims, capacity, config, provider, bounds, past))
        cordons = self._stores.cordons.list_active()
        bad = find_bad_nodes(capacity.nodes, cordons, (item.snapshot.job for item in self._cache.known.values()))
        backoffs = track_backoffs(self._load_backoffs(bounds), capacity.nodes, bad, provider, now)
        problem = describe_problem(self._cluster.autoscaler()) if plan.new else NOTHING
        problem = problem or describe_bad_group(plan, backoffs, inventory, provider, now)
        paused = {group for group, backoff in backoffs.items() if is_paused(backoff, now)}
        allowed = replace(plan, new={group: count for group, count in plan.new.items() if group not in paused})
        # The backoffs are stored before the request releases the bad workers that they count.
        counts = count_workers(allowed, capacity.nodes, provider)
        self._show_status(WorkerStatus(provider, counts, backoffs, bounds), problem)
        has_released = self._update_cordons(plan, cordons, capacity, provider, now)
        self._cluster.request_workers(build_request(allowed, capacity.nodes, self._list_occupied(), provider))
        waiting = [claim.job for claim in claims if claim.is_waiting]
        self._awaiting_since = track_awaiting(plan, waiting, self._awaiting_since, now)
        self.unserved = select_unserved(waiting, {} if problem else self._awaiting_since, now)
        explanations = explain_waits(plan, claims, self._cache.offers, config, problem)
        return self._replace_explanations(explanations), has_released

    def amend_offer(self, job: str, offer: Offer) -> Offer:
        """Return a job's offer with the explanation that accounts for new workers."""
        if (explanation := self._explanations.get(job)) is None:
            return offer
        return replace(offer, text=explanation.text, is_head=offer.is_head or explanation.is_head)

    def amend_seen(self, job: Job, seen: Seen, capacity: Capacity) -> Seen:
        """Add whether new workers could run a job, which can then exclude even its only node."""
        if self._provider is None:
            return seen
        constraint = constraint_of_job(job)
        ranks = job.min_ranks
        claim = Claim("", needs_of(job.spec.resources), ranks, ranks, ranks, is_waiting=True, constraint=constraint)
        if claim not in self._fits_new_workers:
            bounds = self._stores.autoscaling.load_bounds()
            self._fits_new_workers[claim] = fits_new_workers(claim, capacity, self._provider, bounds)
        return replace(seen, fits_new_workers=self._fits_new_workers[claim])

    def amend_hold(self, job: str, hold: str) -> str:
        """Return what holds a queued job, accounting for new workers."""
        return self._explanations[job].hold if job in self._explanations else hold

    def label_workers(self, capacity: Capacity) -> Capacity:
        """Return the nodes with the labels of their groups."""
        return capacity if self._provider is None else label_workers(capacity, self._provider)

    def hide_terminated(self, capacity: Capacity) -> Capacity:
        """Return the nodes to display. Ray lists terminated workers too, which never return."""
        if (provider := self._provider) is None:
            return capacity
        return Capacity(tuple(node for node in capacity.nodes if node.is_alive or not provider.get_group_name(node)))

    def _plan(self, inputs: Inputs) -> ProvisioningPlan:
        if self._planned is None or self._planned[0] != inputs:
            self._planned = inputs, plan_workers(*inputs)
            self._fits_new_workers = {}
        return self._planned[1]

    def _load_backoffs(self, bounds: WorkerBounds) -> Backoffs:
        """Return the last published backoffs. An operator ends them by changing the bounds."""
        status, _ = self._published_status or self._stores.autoscaling.load_status()
        return status.backoffs if status is not None and status.bounds == bounds else {}

    def _list_claims(self, now: datetime) -> list[Claim]:
        cache = self._cache
        time = now.timestamp()
        known = ((job, *cache.claims[job]) for job in cache.known)
        adjusted = [adjust_claim(claim, item.snapshot.job, cache.offers.get(job), time) for job, item, claim in known]
        return [*adjusted, *cache.unread.values()]

    def _list_occupied(self) -> set[str]:
        hosts = {host.node for item in self._cache.known.values() for host in item.snapshot.hosts}
        return hosts.union(*(claim.staying for claim in self._cache.unread.values()))

    def _update_cordons(
        self, plan: ProvisioningPlan, active: Sequence[Cordon], capacity: Capacity, provider: Provider, now: datetime
    ) -> bool:
        """Drain the workers to be released, and delete the cordons of terminated ones. Return whether any is new."""
        store = self._stores.cordons
        term = self._stores.jobs.term
        obsolete = find_obsolete_cordons(active, capacity.nodes, provider, now)
        obsolete += find_inherited_cordons(active, capacity.nodes, provider)
        if obsolete:
            store.delete(obsolete, term)
        self._unneeded_since = track_unneeded(plan, self._unneeded_since, now)
        if releases := select_releases(plan, self._unneeded_since, provider, now):
            names = {node.id: node.name for node in capacity.nodes}
            cordons = [Cordon(node, names[node], RELEASE, why, now + RELEASE_TIMEOUT) for node, why in releases.items()]
            store.add(cordons, term, now)
            log.info("releasing workers", workers={cordon.name: cordon.why for cordon in cordons})
        return bool(releases)

    def _show_status(self, status: WorkerStatus, problem: Reason) -> None:
        if self._published_status != (status, problem):
            self._stores.autoscaling.show_status(status, problem, self._stores.jobs.term)
            self._published_status = status, problem

    def _replace_explanations(self, explanations: Mapping[str, Explanation]) -> set[str]:
        before = self._explanations
        self._explanations = explanations
        return {job for job in {*before, *explanations} if before.get(job) != explanations.get(job)}

    def _clear_once(self) -> None:
        """Withdraw the request and the releases of a leader that had node autoscaling enabled."""
        if not self._is_cleared and self._stores.autoscaling.load_status()[0] is not None:
            store = self._stores.cordons
            term = self._stores.jobs.term
            store.delete([cordon for cordon in store.list_active() if cordon.kind == RELEASE], term)
            self._cluster.request_workers(WorkerRequest())
            self._stores.autoscaling.show_status(None, NOTHING, term)
        self._is_cleared = True
