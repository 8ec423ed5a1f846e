"""Which jobs of a sweep fit the cluster, by packing each one's minimum size into the idle cluster at its largest.

A job that fits only nodes that are away or cordoned waits for them. Ray forgets lost nodes when the head restarts, so
a job that has fit once keeps that verdict.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import cache

from service.control.provisioning.plan import count_fitting_at_maximum
from service.control.scheduling.claims import Claim, constraint_of
from service.control.scheduling.placement import needs_of
from service.control.state.observation import Capacity
from service.control.state.workers import Provider, WorkerBounds
from service.control.sweep import Run, find_node_class
from workers.common.messages.reason import NOTHING
from workers.common.spec.model import JobSpec

NO_AUTOSCALING = Provider((), 0)


def build_minimum_claim(spec: JobSpec) -> Claim:
    """Return the least that a job needs to start."""
    ranks = min(spec.min_ranks, spec.layout.min or spec.min_ranks)
    return Claim("", needs_of(spec.resources), ranks, ranks, ranks, is_waiting=True, constraint=constraint_of(spec))


def restore_nodes(capacity: Capacity) -> Capacity:
    """Return the cluster with all known nodes alive and open. A node that has rejoined counts once."""
    alive = [node for node in capacity.nodes if node.is_alive]
    names = {node.name for node in alive}
    lost = {node.name: node for node in capacity.nodes if node.name not in names}
    return Capacity(tuple(replace(node, is_alive=True, closed=NOTHING) for node in (*alive, *lost.values())))


def assess_fit(
    runs: Sequence[Run], claims: Mapping[str, Claim], capacity: Capacity, provider: Provider, bounds: WorkerBounds
) -> list[Run]:
    """Return the runs with whether each fits now, and whether it has ever fit in the sweep's numeric class."""
    node_class = find_node_class(runs)
    restored = restore_nodes(capacity)
    started = {claims[run.job] for run in runs if run.has_started and run.job in claims}

    @cache
    def fits(claim: Claim, *, is_restored: bool) -> bool:
        in_class = replace(claim, constraint=claim.constraint._replace(node_class=node_class))
        return (
            count_fitting_at_maximum(in_class, restored if is_restored else capacity, provider, bounds)
            >= claim.min_ranks
        )

    def assess(run: Run) -> Run:
        claim = claims[run.job]
        had_fit = claim in started or (run.has_fit and run.fit_class == node_class)
        has_fit = had_fit or fits(claim, is_restored=True)
        return replace(run, has_fit=has_fit, fit_class=node_class, fits_now=fits(claim, is_restored=False))

    return [run if run.phase.is_terminal or run.job not in claims else assess(run) for run in runs]
