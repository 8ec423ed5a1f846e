"""Endpoint that submits a bundled example as an ordinary job."""

from typing import Literal

from fastapi import APIRouter, Depends, Response

from api.rest.backend import Back
from api.rest.problems import PROBLEMS, Problem
from api.rest.request_limits import known_parameters
from api.rest.routes.submit import NO_NEW_JOB, IdempotencyKey, submit
from api.rest.schemas import Submitted
from service.settings import ROOT
from workers.jobfolder import bundle, packing
from workers.jobfolder.jobfile import parse_job_file
from workers.spec.validation import Draft

EXAMPLES = ROOT / "examples"

router = APIRouter(dependencies=[Depends(known_parameters)], responses=PROBLEMS)


@router.post("/v1/examples/{name}", status_code=201, responses=NO_NEW_JOB)
def train(name: Literal["digits"], back: Back, response: Response, idempotency_key: IdempotencyKey = None) -> Submitted:
    """Submit a bundled example."""
    folder = EXAMPLES / name
    if not (folder / "job.yaml").is_file():
        remedy = "copy it there from Muster's repository, or submit a folder of your own"
        raise Problem(404, f"the example is not on this machine, at {folder}; {remedy}")
    digest, data = packing.pack(folder)
    back.storage.put(bundle.key(digest), data)
    back.wishes.add_bundle(digest, len(data), back.now())
    fields = parse_job_file((folder / "job.yaml").read_text(encoding="utf-8"))
    return submit(Draft.of(fields | {"bundle": digest}), back, response, idempotency_key=idempotency_key)
