"""Prometheus endpoint: service-wide metrics in OpenMetrics format.

The only label is the job phase, so cardinality does not grow with the number of jobs.
"""

from collections.abc import Iterator

from fastapi import APIRouter, Response
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric, SummaryMetricFamily
from prometheus_client.openmetrics.exposition import CONTENT_TYPE_LATEST, generate_latest
from prometheus_client.registry import CollectorRegistry

from api.rest.backend import Back
from api.rest.problems import describe_response
from service.control.state.job import Phase
from service.store.summary import Summary

router = APIRouter()
DESCRIBED = describe_response("application/openmetrics-text", "Metrics in OpenMetrics format")


class _SummaryCollector:
    """Exposes a store summary as Prometheus metrics."""

    def __init__(self, summary: Summary) -> None:
        self._summary = summary

    def collect(self) -> Iterator[Metric]:
        """Yield each metric family."""
        summary = self._summary
        jobs = GaugeMetricFamily("muster_jobs", "Jobs by phase", labels=["phase"])
        for phase in Phase:
            jobs.add_metric([phase.value], summary.jobs.get(phase, 0))
        yield jobs
        yield GaugeMetricFamily("muster_ranks", "Ranks of active jobs", summary.ranks)
        yield GaugeMetricFamily("muster_nodes", "Nodes that are alive", summary.nodes)
        yield GaugeMetricFamily("muster_goodput_ratio", "Mean goodput of running jobs", summary.goodput)
        yield GaugeMetricFamily("muster_queue_seconds", "How long the first job in the queue has waited", summary.queue)
        yield GaugeMetricFamily("muster_controller_age_seconds", "Age of the controller's heartbeat", summary.age)
        yield CounterMetricFamily("muster_committed_steps", "Steps committed by all jobs", summary.steps)
        yield CounterMetricFamily("muster_checkpoints", "Checkpoints published", summary.checkpoints)
        yield SummaryMetricFamily("muster_regroup_seconds", "Time from regroup plan to training", *summary.regroups)
        yield SummaryMetricFamily("muster_stall_seconds", "Training stall per regroup", *summary.stalls)


@router.get("/metrics", response_class=Response, responses=DESCRIBED)
def figures(back: Back) -> Response:
    """Get service-wide Prometheus metrics. The reader token is sufficient."""
    registry = CollectorRegistry(auto_describe=False)
    registry.register(_SummaryCollector(back.queries.summary(back.now())))
    text: bytes = generate_latest(registry)  # type: ignore[no-untyped-call]
    return Response(text, media_type=CONTENT_TYPE_LATEST)
