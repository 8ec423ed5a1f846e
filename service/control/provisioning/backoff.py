"""Exponential backoff of a group's launches while its workers keep turning out bad, as with a broken image.

Launches back off instead of stopping. The cause of repeated bad workers may be temporary, and a stopped group would
need an operator.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from datetime import datetime, timedelta

from service.control.health.nodes import QUARANTINE, Cordon
from service.control.state.job import Job
from service.control.state.observation import Node
from service.control.state.workers import LaunchBackoff, Provider

MIN_FAILURES = 3
"""The number of consecutive bad workers at which launches pause. Earlier ones are replaced at once."""
FIRST_PAUSE = timedelta(minutes=5)
MAX_DOUBLINGS = 6
PROBATION = timedelta(minutes=10)
"""A new worker that stays schedulable for this long ends the backoff."""
FORGET_AFTER = timedelta(hours=1)
"""So does this time after a pause without a further bad worker."""
NODE_EXCLUSION_KINDS = "disk", "health", "feature"
"""Exclusions that a job's own code cannot cause, and whose number is therefore not limited."""

Backoffs = Mapping[str, LaunchBackoff]


def compute_pause(backoff: LaunchBackoff) -> timedelta:
    """Return the time after the last bad worker in which the group launches nothing."""
    doublings = backoff.failures - MIN_FAILURES
    return timedelta(0) if doublings < 0 else FIRST_PAUSE * (1 << min(doublings, MAX_DOUBLINGS))


def is_paused(backoff: LaunchBackoff, now: datetime) -> bool:
    """Return whether the group must launch nothing now."""
    return timedelta(0) <= now - backoff.failed_at < compute_pause(backoff)


def find_bad_nodes(nodes: Iterable[Node], cordons: Iterable[Cordon], jobs: Iterable[Job]) -> set[str]:
    """Return the nodes that are quarantined, or that a job has excluded for a fault of their own."""
    quarantined = {item.node for item in cordons if item.kind == QUARANTINE}
    exclusions = (each for job in jobs for each in job.exclusions if each.kind in NODE_EXCLUSION_KINDS)
    excluded = {node for each in exclusions for node in each.nodes}
    return excluded | {node.id for node in nodes if node.closed and node.id in quarantined}


def track_backoffs(
    before: Backoffs, nodes: Iterable[Node], bad_nodes: set[str], provider: Provider, now: datetime
) -> dict[str, LaunchBackoff]:
    """Return the backoff of each group that has one, after counting its new bad workers."""
    workers: dict[str, list[Node]] = {}
    for node in nodes:
        if node.is_alive and (group := provider.get_group_name(node)):
            workers.setdefault(group, []).append(node)
    tracked = {
        group.name: _track_group(before.get(group.name), workers.get(group.name, []), bad_nodes, now)
        for group in provider.groups
    }
    return {group: backoff for group, backoff in tracked.items() if backoff is not None}


def _track_group(
    backoff: LaunchBackoff | None, workers: Sequence[Node], bad_nodes: set[str], now: datetime
) -> LaunchBackoff | None:
    bad = tuple(sorted(node.id for node in workers if node.id in bad_nodes))
    for _ in set(bad).difference(backoff.counted if backoff else ()):
        known = tuple(sorted(node.id for node in workers))
        if backoff is not None and is_paused(backoff, now):  # launched before the pause, so no further evidence
            backoff = replace(backoff, counted=bad, known=known, healthy_since=None)
        else:
            backoff = LaunchBackoff(backoff.failures + 1 if backoff else 1, now, bad, known)
    if backoff is None:
        return None
    has_healthy = any(not node.closed and node.id not in backoff.known for node in workers)
    healthy_since = min(backoff.healthy_since or now, now) if has_healthy else None
    has_recovered = healthy_since is not None and now - healthy_since >= PROBATION
    is_forgotten = now - backoff.failed_at >= compute_pause(backoff) + FORGET_AFTER
    # A bad worker that is still there must not be counted again.
    is_over = (has_recovered or is_forgotten) and not bad
    return None if is_over else replace(backoff, healthy_since=healthy_since)
