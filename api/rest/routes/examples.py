"""Endpoint that submits one of the example programs shipped with Muster as an ordinary job."""

from typing import Literal

from fastapi import APIRouter

from api.rest.backend import Back
from api.rest.problems import Problem
from api.rest.routes.submit import NO_NEW_JOB, IdempotencyKey, Submitting, store_bundle, submit_draft
from api.rest.schemas import Submitted
from service.settings import ROOT
from workers.common.jobfolder import packing
from workers.common.jobfolder.jobfile import parse_job_file
from workers.common.messages.reason import Reason
from workers.common.spec.validation import SpecDraft

EXAMPLES = ROOT / "examples"

router = APIRouter()


@router.post("/v1/examples/{name}", status_code=201, responses=NO_NEW_JOB)
def train(
    name: Literal["digits"], back: Back, by: Submitting, team: str | None = None, idempotency_key: IdempotencyKey = None
) -> Submitted:
    """Submit a bundled example. `team` is required if the caller belongs to several."""
    folder = EXAMPLES / name
    if not (folder / "job.yaml").is_file():
        raise Problem(404, Reason.of("example_not_found", folder=folder))
    digest, data = packing.pack(folder)
    store_bundle(back, digest, data)
    fields = parse_job_file((folder / "job.yaml").read_text(encoding="utf-8"))
    return submit_draft(SpecDraft.of(fields | {"bundle": digest, "team": team}), back, by, key=idempotency_key)
