"""Endpoint that estimates step time and memory for a job's candidate layouts.

It needs a cost profile, which only jobs with `goal: plan` or `layout: auto` have.
"""

from typing import Annotated, Any

import msgspec
from fastapi import APIRouter, Query

from api import responses
from api.rest.backend import Back
from api.rest.problems import Problem
from api.rest.response_types import rows_of
from api.rest.schemas import Rows
from service.backend import Backend
from service.control.scheduling.placement import FreeCapacity, needs_of, pack_ranks
from service.errors import InvalidFields
from service.planning.layouts import choices, serialize_layouts
from workers.common.messages.reason import Reason
from workers.common.spec.errors import field_error
from workers.common.spec.model import Resources
from workers.common.spec.quantities import parse_memory_limit
from workers.common.storage.checkpoints.lineage import survey_key
from workers.common.wire.costs import Survey

router = APIRouter()
MAX_RANKS = 1024


@router.get("/v1/jobs/{job}/layouts")
def layouts(
    job: str,
    back: Back,
    ranks: Annotated[int | None, Query(ge=1, le=MAX_RANKS, description="default: the current rank count")] = None,
    memory: Annotated[str, Query(max_length=40, description="memory limit per rank, such as 2GB")] = "",
) -> Annotated[Rows, rows_of(responses.LayoutChoice)]:
    """List layouts with estimated step time (seconds) and rank memory (bytes), the fastest that fits first."""
    status = back.queries.job(job)
    encoded_profile = back.storage.read(survey_key(job))
    if encoded_profile is None:
        raise Problem(404, Reason.of("job_no_cost_profile", job=job))
    survey = msgspec.json.decode(encoded_profile, type=Survey)
    try:
        limit = parse_memory_limit(memory)
    except ValueError as error:
        raise InvalidFields(field_error("memory", memory, Reason.from_error(error))) from error
    count = ranks or status["ranks"] or _initial_ranks(status["spec"])
    nodes = _count_nodes(back, status["spec"], count)
    return Rows(items=serialize_layouts(choices(survey, count, nodes=nodes, limit=limit), limit))


def _count_nodes(back: Backend, spec: dict[str, Any], ranks: int) -> int:
    """Return the number of nodes that `ranks` ranks would span on an idle cluster."""
    needs = Resources.model_validate(spec.get("resources", {}))
    nodes = pack_ranks(FreeCapacity(back.capacity()), needs_of(needs), ranks, ())
    return max(1, len(set(nodes)))


def _initial_ranks(spec: dict[str, Any]) -> int:
    ranks = spec.get("ranks") or {}
    return int(ranks.get("initial") or 1)
