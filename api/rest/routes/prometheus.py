"""Prometheus endpoint: service-wide metrics in OpenMetrics format.

Labels are job phases, teams, users, resources, devices, disks and worker groups, so cardinality does not grow with the
number of jobs.
"""

from collections.abc import Collection, Iterator, Mapping
from itertools import chain, product
from types import SimpleNamespace
from typing import Any, get_args

from fastapi import APIRouter, Response
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric, SummaryMetricFamily
from prometheus_client.openmetrics.exposition import CONTENT_TYPE_LATEST, generate_latest

from api.rest.access import Caller
from api.rest.backend import Back
from api.rest.problems import describe_response
from api.rest.routes.autoscaling import describe_autoscaling
from api.rest.routes.teams import describe_teams
from service.backend import Backend
from service.control.state.job import Phase
from service.control.state.workers import InstanceState
from service.store.job_state.summary import Summary
from workers.common.spec.quantities import format_resource
from workers.common.wire.devices import DeviceHealth

router = APIRouter()
DESCRIBED = describe_response("application/openmetrics-text", "Metrics in OpenMetrics format")
TEAM_GAUGES = {
    "quota": ("muster_team_quota", "Resources guaranteed to a team (memory in bytes)"),
    "limits": ("muster_team_limit", "Maximum resources of a team (memory in bytes)"),
    "allocated": ("muster_team_allocated", "Resources that a team's ranks reserve (memory in bytes)"),
}
DEVICE_GAUGES = {
    "utilization": ("muster_device_utilization_ratio", "Compute utilization of an accelerator"),
    "memory_used": ("muster_device_memory_used_bytes", "Memory in use on an accelerator"),
    "memory_total": ("muster_device_memory_total_bytes", "Memory of an accelerator"),
    "temperature": ("muster_device_temperature_celsius", "Temperature of an accelerator"),
}
DEVICE_LABELS = ["node", "node_id", "kind", "index", "model"]
"""Node names need not be unique."""
DISK_LABELS = ["purpose", "node", "folder"]


def _build_gauge(name: str, description: str, labels: list[str], values: Mapping[Any, float]) -> Metric:
    gauge = GaugeMetricFamily(name, description, labels=labels)
    for key, value in values.items():
        gauge.add_metric(key, value)
    return gauge


def _collect_summary(summary: Summary) -> Iterator[Metric]:
    jobs = {(phase.value,): summary.jobs.get(phase, 0) for phase in Phase}
    yield _build_gauge("muster_jobs", "Jobs by phase", ["phase"], jobs)
    yield GaugeMetricFamily("muster_ranks", "Ranks of active jobs", summary.ranks)
    yield GaugeMetricFamily("muster_nodes", "Nodes that are alive", summary.nodes)
    yield GaugeMetricFamily("muster_goodput_ratio", "Mean goodput of running jobs", summary.goodput)
    yield GaugeMetricFamily("muster_queue_seconds", "How long the first job in the queue has waited", summary.queue)
    yield GaugeMetricFamily("muster_controller_age_seconds", "Age of the controller's heartbeat", summary.age)
    yield CounterMetricFamily("muster_committed_steps", "Steps committed by all jobs", summary.steps)
    yield CounterMetricFamily("muster_checkpoints", "Checkpoints published", summary.checkpoints)
    yield SummaryMetricFamily("muster_regroup_seconds", "Time from regroup plan to training", *summary.regroups)
    yield SummaryMetricFamily("muster_stall_seconds", "Training stall per regroup", *summary.stalls)


def _collect_teams(back: Backend, visible: Collection[str] | None) -> Iterator[Metric]:
    teams = describe_teams(back, visible)
    for field, (name, description) in TEAM_GAUGES.items():
        gauge = GaugeMetricFamily(name, description, labels=["team", "resource"])
        for team in teams:
            # An idle team reports 0, so that its series has no gaps.
            idle = dict.fromkeys(["CPU", *team.quota, *team.limits], 0.0) if field == "allocated" else {}
            for resource, amount in (idle | getattr(team, field)).items():
                gauge.add_metric([team.name, format_resource(resource)], amount)
        yield gauge
    waiting = {(team.name,): team.waiting_jobs for team in teams}
    yield _build_gauge("muster_team_waiting_jobs", "Jobs of a team in the queue", ["team"], waiting)
    totals = back.cleanup.usage.read_totals()
    sizes = {(team.name,): totals.get(team.name, 0) for team in teams}
    yield _build_gauge("muster_storage_bytes", "Storage of a team's jobs, measured hourly", ["team"], sizes)


def _collect_usage(back: Backend, visible: Collection[str] | None) -> Iterator[Metric]:
    description = "Reserved resources times seconds (memory in byte-seconds)"
    counter = CounterMetricFamily("muster_resource_seconds", description, labels=["team", "user", "resource"])
    for (team, user, resource), seconds in sorted(back.usage.load_counters(back.now()).items()):
        if visible is None or team in visible:
            counter.add_metric([team, user, format_resource(resource)], seconds)
    yield counter


def _label_device(node: Mapping[str, Any], device: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the values of DEVICE_LABELS."""
    index = "" if device["index"] is None else str(device["index"])
    return node["name"], node["id"][:12], device["kind"], index, device["model"]


def _collect_devices(back: Backend) -> Iterator[Metric]:
    devices = {_label_device(node, device): device for node in back.queries.nodes() for device in node["devices"]}
    for field, (name, description) in DEVICE_GAUGES.items():
        values = {labels: device[field] for labels, device in devices.items() if device[field] is not None}
        yield _build_gauge(name, description, DEVICE_LABELS, values)
    description = "1 for the current health of an accelerator, 0 for the other states"
    health = GaugeMetricFamily("muster_device_health", description, labels=[*DEVICE_LABELS, "health"])
    for (labels, device), state in product(devices.items(), get_args(DeviceHealth)):
        health.add_metric([*labels, state], float(device["health"] == state))
    yield health


def _collect_disks(back: Backend) -> Iterator[Metric]:
    disks = {(disk.purpose, disk.node, disk.folder): disk for disk in back.queries.disks()}
    sizes = {labels: disk.size for labels, disk in disks.items()}
    yield _build_gauge("muster_disk_size_bytes", "Size of a folder's disk", DISK_LABELS, sizes)
    free = {labels: disk.free for labels, disk in disks.items()}
    yield _build_gauge("muster_disk_free_bytes", "Free space on a folder's disk", DISK_LABELS, free)
    writable = {labels: float(not disk.problem) for labels, disk in disks.items()}
    yield _build_gauge("muster_disk_writable", "0 while a folder's disk is full or read-only", DISK_LABELS, writable)


def _collect_instances(back: Backend) -> Iterator[Metric]:
    view = describe_autoscaling(back)
    groups = [group["name"] for group in view.groups]
    ages: dict[tuple[str, str], list[float]] = {labels: [] for labels in product(groups, get_args(InstanceState))}
    for item in view.instances:
        ages.setdefault((item["group"], item["state"]), []).append(item["age"])
    counts = {labels: len(each) for labels, each in ages.items()}
    yield _build_gauge("muster_instances", "Instances that the provider runs", ["group", "state"], counts)
    oldest = {labels: max(each, default=0) for labels, each in ages.items()}
    yield _build_gauge("muster_instance_age_seconds", "Age of the oldest instance", ["group", "state"], oldest)
    yield GaugeMetricFamily("muster_instances_stale", "1 while the list of instances is stale", float(view.is_stale))


@router.get("/metrics", response_class=Response, responses=DESCRIBED)
def figures(back: Back, caller: Caller) -> Response:
    """Get Prometheus metrics. The reader token is sufficient. The user token gets only its own team's series."""
    summary = back.queries.summary(back.now())
    teams = caller.visible_teams
    metrics = chain(
        _collect_summary(summary),
        _collect_teams(back, teams),
        _collect_usage(back, teams),
        _collect_devices(back),
        _collect_disks(back),
        _collect_instances(back),
    )
    text: bytes = generate_latest(SimpleNamespace(collect=lambda: metrics))  # type: ignore[no-untyped-call]
    return Response(text, media_type=CONTENT_TYPE_LATEST)
