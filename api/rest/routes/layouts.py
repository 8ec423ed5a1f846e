"""Which layouts could a job's ranks have, how long would a step take in each, and does it fit?

Known of jobs whose goal is a plan, and of those whose layout is left to Muster: of others nobody has measured what the
network's cells take. It must not change the job.
"""

from typing import Annotated, Any

import msgspec
from fastapi import APIRouter, Depends, Query

from api.rest.backend import Back, Backend
from api.rest.mistakes import mistake
from api.rest.problems import PROBLEMS, Problem, unacceptable
from api.rest.request_limits import known_parameters
from api.rest.schemas import Rows
from service.control.scheduling.placement import room_of
from service.control.spec import coercion as meant
from service.control.spec.sections import Resources
from service.planning.layouts import choices, listed
from workers.storage.lineage import survey_key
from workers.wire.costs import Survey

router = APIRouter(dependencies=[Depends(known_parameters)], responses=PROBLEMS)
MAX_RANKS = 1024


@router.get("/v1/jobs/{job}/layouts")
def layouts(
    job: str,
    back: Back,
    ranks: Annotated[int | None, Query(ge=1, le=MAX_RANKS, description="by default as many as it has")] = None,
    memory: Annotated[str, Query(max_length=40, description="what a rank may take, as 2GB")] = "",
) -> Rows:
    """Seconds of a step and bytes of a rank in each layout, the fastest that fits first."""
    shown, found = back.queries.job(job), back.storage.read(survey_key(job))
    if found is None:
        text = "it is some minutes after a job with goal: plan has begun, or one that trains with layout: auto"
        raise Problem(404, f"what the cells of job {job} take is not measured: {text}")
    survey = msgspec.json.decode(found, type=Survey)
    try:
        limit = meant.limit(memory)
    except ValueError as error:
        raise unacceptable(mistake("memory", memory, str(error))) from error
    count = ranks or shown["ranks"] or _wanted(shown["spec"])
    return Rows(items=listed(choices(survey, count, nodes=_nodes(back, shown["spec"], count)), limit))


def _nodes(back: Backend, spec: dict[str, Any], ranks: int) -> int:
    """Return on how many nodes so many ranks would be, if nothing else ran there."""
    needs = Resources.model_validate(spec.get("resources", {}))
    return max(1, len({*room_of(back.capacity()).place(needs, ranks)}))


def _wanted(spec: dict[str, Any]) -> int:
    ranks = spec.get("ranks") or {}
    return int(ranks.get("initial") or 1)
