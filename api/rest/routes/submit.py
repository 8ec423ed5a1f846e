"""How does a job come in? Its code folder, its spec, and, if it goes on from another job, that one's checkpoint.

What cannot work is refused here, with field, value and remedy; what is repeated makes no second job. It must not start
anything.
"""

from contextlib import suppress
from typing import Annotated, Any

import yaml
from fastapi import APIRouter, Depends, Header, Request, Response
from fastapi.concurrency import run_in_threadpool

from api.rest.acceptance import judge
from api.rest.backend import Back, Backend
from api.rest.draft import Draft
from api.rest.problems import PROBLEMS, Problem, unacceptable
from api.rest.request_limits import known_parameters
from api.rest.schemas import Bundle, Submitted, Written
from service.control.scheduling.placement import room_for
from service.control.spec.coercion import LEAST_MEMORY, doubts
from service.control.spec.model import DIGEST, JobSpec
from service.control.spec.storable import refuse_unstorable
from service.errors import StoreAway
from workers.jobfolder import bundle
from workers.jobfolder.aliases import AliasError, drop_derived_batch_field, override_fields, resolve_aliases
from workers.jobfolder.jobfile import fields_of
from workers.storage.lineage import Checkpoint, abandon, branch

router = APIRouter(dependencies=[Depends(known_parameters)], responses=PROBLEMS)
Key = Annotated[str | None, Header(min_length=1, max_length=255)]
"""A text of the client's own: a submission that is tried again with it makes no second job."""
NO_NEW_JOB: dict[int | str, dict[str, Any]] = {
    200: {"model": Submitted, "description": "No new job: it was a dry run, or submitted with this key before"}
}
ZIP = {"required": True, "content": {"application/zip": {"schema": {"type": "string", "format": "binary"}}}}
"""The body of an upload: its route reads it piece by piece."""
UNTRIED = "Muster was never tried on an NPU; `muster doctor --device npu` says what holds on yours"


@router.get("/v1/schema/job")
def schema() -> dict[str, Any]:
    """The JSON Schema of a job's spec."""
    return JobSpec.model_json_schema()


@router.post("/v1/yaml")
def translate(text: Written) -> Written:
    """Turn a job.yaml into the fields of a spec, or fields into YAML; nothing is checked or stored."""
    if (text.yaml is None) == (text.spec is None):
        raise Problem(422, "give exactly one of yaml and spec")
    try:
        fields = text.spec if text.spec is not None else fields_of(text.yaml or "")
        refuse_unstorable(fields)
    except ValueError as error:
        raise Problem(422, f"{'yaml' if text.spec is None else 'spec'} {error}") from error
    if text.spec is None:
        with suppress(AliasError):  # reported on submission; the web form has inputs for canonical names only
            fields = resolve_aliases(fields)
        return Written(yaml=text.yaml, spec=fields)
    return Written(yaml=yaml.safe_dump(fields, allow_unicode=True, sort_keys=False), spec=fields)


@router.put("/v1/bundles/{digest}", status_code=201, openapi_extra={"requestBody": ZIP})
async def put_bundle(digest: str, request: Request, back: Back) -> Bundle:
    """Store a code folder under its SHA-256."""
    if not DIGEST.fullmatch(digest):
        raise Problem(422, f"{digest!r} is not a SHA-256 in hex")
    body = bytearray()
    async for piece in request.stream():
        body += piece
        if len(body) > bundle.MAX_ARCHIVE:
            raise Problem(413, f"the bundle exceeds {bundle.MAX_ARCHIVE} bytes; leave data out of the code folder")
    await run_in_threadpool(_keep_bundle, back, digest, bytes(body))
    return Bundle(digest=digest, size=len(body))


@router.post("/v1/jobs", status_code=201, responses=NO_NEW_JOB)
def submit(
    spec: Draft, back: Back, response: Response, dry_run: bool = False, idempotency_key: Key = None
) -> Submitted:
    """Check a spec and, unless it is a dry run, store it as a new job."""
    return _submit(spec, back, response, dry_run, idempotency_key)


@router.post("/v1/jobs/{job}/clone", status_code=201, responses=NO_NEW_JOB)
def clone(
    job: str, changes: dict[str, Any], back: Back, response: Response, dry_run: bool = False,
    idempotency_key: Key = None,
) -> Submitted:  # fmt: skip
    """Submit a job's spec again, with other values for the fields in the body (null: as if not given)."""
    stored = {name: value for name, value in back.queries.job(job)["spec"].items() if name != "start_from"}
    merged = drop_derived_batch_field(override_fields(stored, changes), changes)
    wanted = {name: value for name, value in merged.items() if value is not None}
    return _submit(Draft.of(wanted), back, response, dry_run, idempotency_key)


def _submit(draft: Draft, back: Backend, response: Response, is_dry: bool, key: str | None) -> Submitted:
    spec = draft.fields
    if isinstance(spec, JobSpec) and not is_dry and key is not None and back.wishes.submitted_with(key) is not None:
        # Tried again: what was acceptable then is not judged anew.
        return _store(spec, back, response, key, None)
    start, mistakes = judge(draft, back)
    if mistakes or not isinstance(spec, JobSpec):
        raise unacceptable(*mistakes)
    if is_dry:
        response.status_code = 200
        return Submitted(id=None, spec=spec, warnings=_warnings(spec, back))
    return _store(spec, back, response, key, start)


def _store(spec: JobSpec, back: Backend, response: Response, key: str | None, start: Checkpoint | None) -> Submitted:
    """Make the job, or find the one that was made with this key."""
    job, made = back.new_id(), ""
    try:
        if start is not None:
            # Before its row is there, so that no controller starts the job from the beginning.
            branch(back.storage, start, job)
        made = back.wishes.submit(job, spec, back.now(), key)
    except StoreAway:
        made = job  # its row may be there: rather a folder too many than a job without its start
        raise
    finally:
        if start is not None and made != job:
            abandon(back.storage, job)
    response.headers["Location"] = f"/v1/jobs/{made}"
    response.status_code = 201 if made == job else 200
    return Submitted(id=made, spec=spec, warnings=_warnings(spec, back))


def _warnings(spec: JobSpec, back: Backend) -> list[str]:
    """Say what may be meant otherwise, and why the job may wait for long."""
    asked = spec.resources.memory
    small = (
        [f"resources.memory is {asked} bytes; write {asked}MiB if that is meant"] if 0 < asked < LEAST_MEMORY else []
    )
    return [*doubts(spec.params), *small, *([UNTRIED] if spec.resources.npu else []), *_too_small(spec, back)]


def _too_small(spec: JobSpec, back: Backend) -> list[str]:
    """Say what the cluster is too small for as it stands: it may grow, so that is no refusal."""
    known = back.capacity()
    most = room_for(spec.resources, spec.least_ranks, known)
    if not known.nodes or most >= spec.least_ranks:
        return []
    each = ", ".join(f"{name.lower()} {amount:g}" for name, amount in spec.resources.wanted().items())
    return [
        f"it waits until the cluster is larger: {spec.least_ranks} × {{{each}}} are needed, {most} fit when it is empty"
    ]


def _keep_bundle(back: Backend, digest: str, data: bytes) -> None:
    if bundle.digest_of(data) != digest:
        raise Problem(422, f"the body's SHA-256 is {bundle.digest_of(data)}, not {digest}; it was changed on the way")
    bundle.files(data)  # refuses what no rank would unpack
    back.storage.put(bundle.key(digest), data)
    back.wishes.add_bundle(digest, len(data), back.now())
