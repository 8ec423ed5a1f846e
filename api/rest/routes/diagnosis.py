"""Endpoints for step fingerprints, replays, verifications and the comparison of two jobs."""

import json
import math
import zipfile
import zlib
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from typing import Annotated

from fastapi import APIRouter, Query, Response
from pydantic import Field

from api.rest.access import Caller, Principal
from api.rest.backend import Back
from api.rest.response_types import derive_model
from api.rest.routes.export import DESCRIBED, add_stream, export_lock
from api.rest.schemas import Items, RequestBody
from api.rest.spooling import Spool, start_download
from api.sdk import diagnosis as sdk
from service.admission.submission import check_submission, check_team
from service.backend import Backend
from service.control.state.job import TERMINAL
from service.diagnosis import replays
from service.diagnosis.diff import compare_jobs
from service.errors import InvalidFields, NotFound
from workers.common.errors import StorageError
from workers.common.jobfolder import bundle
from workers.common.messages.reason import Json, Reason
from workers.common.spec.coercion import MAX_NUMBER
from workers.common.spec.model import JobSpec, Layout
from workers.common.spec.validation import SpecDraft
from workers.common.storage.artifacts.fingerprints import list_detail_keys, load_details
from workers.common.storage.artifacts.replays import describe, list_reports, report_key, summarize_verification
from workers.common.storage.artifacts.rollouts import list_reward_keys
from workers.common.storage.artifacts.uploads import data_key
from workers.common.storage.checkpoints.deferred import copy_files
from workers.common.storage.checkpoints.lineage import abandon, first_run_folder

router = APIRouter()
Step = Annotated[int, Field(ge=1, lt=MAX_NUMBER)]


class ReplayBody(RequestBody):
    """The step to explain. `layout` defaults to the job's; {} is one rank."""

    step: Step
    layout: Layout | None = None


class VerifyBody(RequestBody):
    """The steps to recompute, by default all. `layout` defaults to the job's."""

    first: Step | None = None
    last: Step | None = None
    layout: Layout | None = None


class FingerprintList(Items[Json]):
    """The fingerprints of consecutive steps."""


class ReplayView(derive_model(sdk.Replay)):  # type: ignore[misc]
    """A recomputation of some steps, and its findings."""


class ReplayList(Items[ReplayView]):
    """A job's replays, and the combined verdict of its verifications."""

    verification: Json


class DiffView(derive_model(sdk.Diff)):  # type: ignore[misc]
    """The first difference between two jobs."""


@router.get("/v1/jobs/{job}/fingerprints")
def fingerprints(
    job: str,
    back: Back,
    after: Annotated[int, Query(ge=0, lt=MAX_NUMBER, description="return steps after this one")] = 0,
    limit: Annotated[int, Query(ge=1, le=10000)] = 1000,
) -> FingerprintList:
    """List each step's gradient digest and micro-batch losses."""
    replays.require_reproducible(back.queries.load(job))
    rows = []
    texts = back.fingerprints.list_texts(job, after, MAX_NUMBER - 1, limit)
    for step, fingerprint in load_details(back.storage, job, texts).items():
        losses = [loss if math.isfinite(loss) else str(loss) for loss in fingerprint.list_losses()]
        rows.append({"step": step, "gradients": f"{fingerprint.gradients:016x}", "losses": losses})
    return FingerprintList(items=rows)


@router.get("/v1/jobs/{job}/diff")
def diff(job: str, other: Annotated[str, Query(description="a job id")], back: Back, caller: Caller) -> DiffView:
    """Get the first step at which two jobs differ, and why."""
    head = back.queries.heads([other]).get(other)
    if head is None or not caller.can_see(head.team):
        raise NotFound(Reason.of("job_not_found", job=other))
    return DiffView(**compare_jobs(back, job, other))


@router.post("/v1/jobs/{job}/replay", status_code=201)
def replay(job: str, body: ReplayBody, back: Back, caller: Caller) -> ReplayView:
    """Submit a job that recomputes and explains a step. The caller owns it."""
    source = replays.load_source(back, job)
    return _submit(back, caller, source, [replays.plan_replay(source, body.step)], body.layout).items[0]


@router.post("/v1/jobs/{job}/verify", status_code=201)
def verify(job: str, body: VerifyBody, back: Back, caller: Caller) -> ReplayList:
    """Submit low-priority jobs that recompute an ended job between its checkpoints, and list these."""
    source = replays.load_source(back, job)
    return _submit(back, caller, source, replays.plan_verification(source, body.first, body.last), body.layout)


@router.get("/v1/jobs/{job}/replays")
def list_replays(job: str, back: Back) -> ReplayList:
    """List the job's replays and verifications with their findings."""
    step = back.queries.load(job).step
    reports = list_reports(back.storage, job)
    items = []
    for report in reports:
        status = _read_status(back, report["id"]) if report["outcome"] == "pending" else {}
        items.append(ReplayView(**(report | status)))
    return ReplayList(items=items, verification=summarize_verification(reports, step))


@router.get("/v1/jobs/{job}/replay/inputs", response_class=Response, responses=DESCRIBED)
def replay_inputs(job: str, step: Annotated[int, Query(ge=1, lt=MAX_NUMBER)], back: Back) -> Response:
    """Download the code, data, checkpoint and fingerprints that `muster replay --local` needs."""
    source = replays.load_source(back, job)
    segment = replays.plan_replay(source, step)
    spec = source.job.spec
    files = replays.list_files(back, source, segment, "local")
    files |= {key: key for key in (bundle.key(spec.bundle), *map(data_key, spec.data.values()))}
    for list_keys in (list_detail_keys, list_reward_keys):
        files |= {key: key for key in list_keys(back.storage, job, segment.start + 1, segment.step)}
    files |= {key: key for key in back.storage.list(first_run_folder(job))}
    files["spec.json"] = json.dumps(replays.build_spec(source, segment, Layout())).encode()
    with ExitStack() as lock:
        lock.enter_context(export_lock(back, job))
        return start_download(partial(_write_archive, back, files), lock.pop_all(), "application/zip", {})


def _write_archive(back: Backend, files: replays.Files, target: Spool) -> None:
    with zipfile.ZipFile(target, "w") as archive:
        for name, content in files.items():
            if isinstance(content, bytes):
                add_stream(archive, name, [content], len(content))
                continue
            if not isinstance(content, str):
                add_stream(archive, name, content, zipfile.ZIP64_LIMIT)  # its size is unknown
                continue
            size = back.storage.size(content)
            if size is None:
                raise StorageError(Reason.of("because", what=content, why=Reason.of("missing_piece")))
            add_stream(archive, name, back.storage.read_stream(content, 0, size), size, zlib.Z_NO_COMPRESSION)


def _read_status(back: Backend, job: str) -> Json:
    """Explain a report that has no findings yet."""
    if not back.queries.heads([job]):
        return {"outcome": "failed", **describe(Reason.of("job_not_found", job=job))}
    replay_job = back.queries.load(job)
    has_failed = replay_job.phase in TERMINAL and not replay_job.result
    return {"outcome": "failed" if has_failed else "pending", **describe(replay_job.reason)}


def _submit(
    back: Backend,
    caller: Principal,
    source: replays.ReplaySource,
    segments: Sequence[replays.Segment],
    layout: Layout | None,
) -> ReplayList:
    team = source.job.team
    submitted = []
    for segment in segments:
        draft = SpecDraft.of(replays.build_spec(source, segment, layout))
        errors = [*check_submission(draft, caller.can_see, back)[1], *check_team(draft, team, back)]
        if errors or not isinstance(draft.fields, JobSpec):
            raise InvalidFields(*errors)
        spec, node_class = replays.choose_nodes(source, segment, draft.fields, back.capacity())
        job = back.new_id()
        submitted.append(job)
        _store_files(back, source, segment, job)
        back.requests.submit(job, spec, back.now(), owner=caller.name, team=team, node_class=node_class)
    listed = list_replays(source.job.id, back)
    return listed.model_copy(update={"items": [item for item in listed.items if item.id in submitted]})


def _store_files(back: Backend, source: replays.ReplaySource, segment: replays.Segment, job: str) -> None:
    try:
        files = replays.list_files(back, source, segment, job)
        copy_files(back.storage, {key: content for key, content in files.items() if isinstance(content, str)})
        for key, content in files.items():
            if isinstance(content, bytes):
                back.storage.put(key, content)
            elif not isinstance(content, str):
                back.storage.put_stream(key, content)
    except StorageError:  # for example, retention has just deleted the checkpoint
        abandon(back.storage, job)
        back.storage.delete(report_key(source.job.id, job))
        raise
