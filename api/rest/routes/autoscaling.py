"""Endpoints for node autoscaling."""

from collections.abc import Iterator, Mapping
from dataclasses import asdict, replace
from datetime import datetime
from typing import Any

from fastapi import APIRouter, Request

from api.rest.audit_log import annotate_audit_log
from api.rest.auth import OPERATORS
from api.rest.backend import Back
from api.rest.response_types import derive_model
from api.rest.schemas import RequestBody
from api.sdk import autoscaling as sdk
from service.autoscaling.config import Count
from service.backend import Backend
from service.control.provisioning.instances import count_pending, is_stale, list_instances, warn_about_instances
from service.control.state.workers import Instance, Provider, WorkerBounds, WorkerStatus
from service.errors import Conflict, InvalidFields
from workers.common.messages.reason import NOTHING, Reason
from workers.common.spec.errors import field_error

router = APIRouter()
DISABLED = WorkerStatus(Provider((), 0, 0.0), {})


class AutoscalingView(derive_model(sdk.Autoscaling)):  # type: ignore[misc]
    """The bounds of node autoscaling, and its workers as last reported by the controller and the provider."""


class BoundChanges(RequestBody):
    """The bounds to change. Null restores the bound of the provider config."""

    min_workers: Count | None = None
    max_workers: Count | None = None


@router.get("/v1/autoscaling")
def get_autoscaling(back: Back) -> AutoscalingView:
    """Get the bounds on the number of workers, the workers by state, and the provider's instances."""
    return describe_autoscaling(back)


def describe_autoscaling(back: Backend) -> AutoscalingView:
    """Combine the controller's status with the autoscaler's list of instances."""
    stored, problem = back.autoscaling.load_status()
    status = stored or DISABLED
    provider = status.provider
    min_workers, max_workers = back.autoscaling.load_bounds().clamp(provider)
    now = back.now()
    inventory = back.autoscaling.load_inventory()
    enabled = None if stored is None else provider
    instances = list_instances(inventory, enabled, now)
    problems = [*filter(None, [problem]), *warn_about_instances(inventory, enabled, now)]
    problem = Reason.all(problems) if problems else NOTHING
    groups = [
        {
            "name": group.name,
            "resources": group.resources,
            "min_workers": group.min_workers,
            "max_workers": group.max_workers,
            **asdict(status.counts[group.name]),
            "pending": count_pending(group.name, status.counts[group.name], instances),
        }
        for group in provider.groups
    ]
    return AutoscalingView(
        is_enabled=stored is not None,
        min_workers=min_workers,
        max_workers=max_workers,
        idle_timeout=provider.idle_timeout,
        join_timeout=provider.join_timeout,
        provider_min_workers=provider.min_workers,
        provider_max_workers=provider.max_workers,
        groups=groups,
        **{name: sum(group[name] for group in groups) for name in ("ready", "pending", "draining")},
        instances=[_describe_instance(item, now) for item in instances],
        instances_listed=inventory.listed_at,
        is_stale=provider.join_timeout is not None and is_stale(inventory, now),
        problem=problem,
        problem_parts=problem.parts,
    )


def _describe_instance(item: Instance, now: datetime) -> sdk.WorkerInstance:
    age = max(0.0, (now - item.first_seen).total_seconds())
    return {"id": item.id, "group": item.group, "state": item.state, "node": item.node, "age": age}


@router.patch("/v1/autoscaling", dependencies=OPERATORS)
def configure_autoscaling(body: BoundChanges, back: Back, request: Request) -> AutoscalingView:
    """Change the minimum or maximum number of workers. Workers beyond a lowered maximum are drained at once."""
    if changes := body.model_dump(exclude_unset=True):
        described = (f"{name}={'default' if value is None else value}" for name, value in changes.items())
        annotate_audit_log(request, target=" ".join(described))
        status, _ = back.autoscaling.load_status()
        if status is None:
            raise Conflict(Reason.of("autoscaling_off"))
        back.autoscaling.update_bounds(lambda bounds: _apply_changes(bounds, changes, status.provider))
    return describe_autoscaling(back)


def _apply_changes(bounds: WorkerBounds, changes: Mapping[str, int | None], provider: Provider) -> WorkerBounds:
    bounds = replace(bounds, **changes)
    if errors := list(_check_range(changes, provider)):
        raise InvalidFields(*errors)
    least = bounds.min_workers
    most = bounds.max_workers
    is_ordered = least is None or most is None or least <= most
    if not is_ordered:
        if "min_workers" in changes:
            raise InvalidFields(field_error("min_workers", least, Reason.of("workers_min_above_max", most=most)))
        raise InvalidFields(field_error("max_workers", most, Reason.of("workers_max_below_min", least=least)))
    return bounds


def _check_range(changes: Mapping[str, int | None], provider: Provider) -> Iterator[dict[str, Any]]:
    for name, value in changes.items():
        # A minimum below the provider's is harmless, but a maximum below it would not hold.
        least = provider.min_workers if name == "max_workers" else 0
        if value is not None and not least <= value <= provider.max_workers:
            text = Reason.of("workers_out_of_range", least=least, most=provider.max_workers)
            yield field_error(name, value, text)
