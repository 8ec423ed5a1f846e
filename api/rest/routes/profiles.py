"""Endpoints that profile a running job and stream the per-rank traces as one file, without parsing them."""

from dataclasses import asdict
from typing import Annotated, Any

from fastapi import APIRouter, Path, Query
from fastapi.responses import StreamingResponse

from api.rest.backend import Back
from api.rest.problems import Problem
from api.rest.schemas import ProfileList, ProfileView, ProfileWish
from service.control.profile import Profile
from workers.common.messages.reason import Reason
from workers.common.storage.artifacts.profiles import parts_of, timeline

router = APIRouter()
JSON = "application/json"
DESCRIBED: dict[int | str, dict[str, Any]] = {
    200: {"description": "Chrome's trace format", "content": {JSON: {"schema": {"type": "object"}}}}
}


@router.post("/v1/jobs/{job}/profile", status_code=202)
def profile(job: str, body: ProfileWish, back: Back) -> ProfileView:
    """Profile the next steps of a running job on all ranks. The training result is unaffected."""
    back.queries.etag(job)
    number = back.profiles.begin(job, body.steps, back.now())
    return next(item for item in profiles(job, back).items if item.id == number)


@router.get("/v1/jobs/{job}/profiles")
def profiles(job: str, back: Back) -> ProfileList:
    """List the job's profiles and their status."""
    back.queries.etag(job)
    known = back.profiles.of(job)
    return ProfileList(items=[ProfileView(**asdict(item), said_parts=item.said.parts) for item in known])


@router.get("/v1/jobs/{job}/profiles/{number}", response_class=StreamingResponse, responses=DESCRIBED)
def trace(
    job: str,
    number: Annotated[int, Path(ge=1, lt=1 << 31)],
    back: Back,
    operators: Annotated[bool, Query(description="include MindSpore operator events")] = True,
) -> StreamingResponse:
    """Download a profile as a trace for chrome://tracing or ui.perfetto.dev."""
    back.queries.etag(job)
    parts = parts_of(back.storage, job, number, has_operators=operators)
    if not parts:
        why = _explain_empty(number, back.profiles.of(job))
        raise Problem(404, Reason.of("profile_no_data", number=number, job=job, why=why))
    headers = {"Content-Disposition": f'attachment; filename="{job}-{number}.trace.json"'}
    return StreamingResponse(timeline(back.storage, parts), media_type=JSON, headers=headers)


def _explain_empty(number: int, known: tuple[Profile, ...]) -> str:
    for item in known:
        if item.id == number:
            if item.ended is None:
                return Reason.of("profile_recording")
            return item.said or Reason.of("profile_empty")
    return Reason.of("profile_absent")
