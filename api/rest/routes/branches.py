"""Endpoint that derives a branch from a pretraining job and submits it as an ordinary job with `start_from`."""

from fastapi import APIRouter

from api.finetune.branching import Branch, BranchRequest, Parent, check_stored_recipe, omit_token_check, plan_branch
from api.finetune.report import Report
from api.rest.audit_log import skip_audit_log
from api.rest.backend import Back
from api.rest.routes.finetune import RESPONSES, FinetuneSubmitted, check_job, refusing_options
from api.rest.routes.submit import (
    IdempotencyKey,
    Submitter,
    Submitting,
    find_first_attempt,
    format_warnings,
    lock_attempts,
    submit_draft,
)
from service.admission.checkpoints import list_checkpoints
from service.admission.submission import read_bundle
from service.backend import Backend
from service.errors import Conflict, InvalidFields
from workers.common.messages.reason import Reason
from workers.common.spec.errors import field_error
from workers.common.spec.model import JobSpec
from workers.common.spec.validation import SpecDraft
from workers.common.storage.checkpoints.verifying import find_best_step
from workers.recipes.finetune.options import drop_nulls

router = APIRouter()


@router.post("/v1/jobs/{job}/branch", status_code=201, responses=RESPONSES)
def branch(
    job: str,
    request: BranchRequest,
    back: Back,
    by: Submitting,
    dry_run: bool = False,
    idempotency_key: IdempotencyKey = None,
) -> FinetuneSubmitted:
    """Continue a pretraining job from a kept checkpoint, with a cooldown, another token budget or another mixture.

    The new spec describes the whole run from step 0. A request that would change a learning rate or a sample before
    the checkpoint is refused. The first of `warnings` names the checkpoint. The sources are checked, and `preview` is
    filled, in a dry run or if they change. Ownership and the team are as for a clone.
    """
    if dry_run:
        skip_audit_log(by.request)
    with lock_attempts(by, idempotency_key):
        return _submit_branch(job, request, back, by, dry_run, idempotency_key)


def _submit_branch(
    job: str, request: BranchRequest, back: Backend, by: Submitter, dry_run: bool, key: str | None
) -> FinetuneSubmitted:
    row = back.queries.job(job)
    first_attempt = find_first_attempt(back, by, key, dry_run)
    planned = _repeat_plan(job, request, back, first_attempt) if first_attempt else _plan(job, request, back)
    draft = SpecDraft.of(drop_nulls(planned.spec))
    if draft.knows("bundle") and (code := read_bundle(draft.fields.bundle, back)):
        with refusing_options():
            check_stored_recipe(job, planned.spec, code)
            draft = SpecDraft.of(drop_nulls(omit_token_check(planned.spec, code)))
    team = row["team"]
    report = Report()
    mine, theirs = (each["params"] for each in (planned.spec, row["spec"]))
    has_new_sources = any(mine.get(name) != theirs.get(name) for name in ("sources", "validation_files"))
    if not first_attempt and (dry_run or has_new_sources):
        spec = submit_draft(draft, back, by, dry_run=True, default_team=team).spec
        report = check_job(spec.model_copy(update={"team": spec.team or team, "params": mine}), back, by.caller)
    submitted = submit_draft(draft, back, by, dry_run, key, team)
    notes = format_warnings([*planned.notes, *(Reason(note.text, note.parts) for note in report.notes)])
    warnings = {name: [*items, *getattr(submitted, name)] for name, items in notes.items()}
    return FinetuneSubmitted(id=submitted.id, spec=submitted.spec, preview=report, **warnings)


def _load_parent(job: str, back: Backend) -> Parent | Reason:
    row = back.queries.job(job)
    return Parent.of(
        job, JobSpec.model_validate(row["spec"]), row["steps_total"] or 0, list_checkpoints(back.storage, job)
    )


def _plan(job: str, request: BranchRequest, back: Backend) -> Branch:
    parent = _load_parent(job, back)
    if isinstance(parent, Reason):
        raise Conflict(parent)
    step = find_best_step(back.storage, job) if request.step == "best" else request.step
    if request.step is not None and step is None:
        raise InvalidFields(field_error("step", request.step, Reason.of("resume_no_best", job=job)))
    with refusing_options():
        return plan_branch(parent, request, step)


def _repeat_plan(job: str, request: BranchRequest, back: Backend, first_attempt: str) -> Branch:
    """Plan a retried request from its first checkpoint, although the parent may have saved others or deleted that."""
    first = back.queries.job(first_attempt)["spec"]
    start = first.get("start_from") or {}
    is_same_start = start.get("job") == job and request.step in (None, "best", start.get("step"))
    if not is_same_start:  # the key belongs to another request, which submission reports
        return _plan(job, request, back)
    if all(each.step != start["step"] for each in list_checkpoints(back.storage, job)):
        return Branch(first, [])
    planned = _plan(job, request.model_copy(update={"step": start["step"]}), back)
    return Branch(planned.spec | {"labels": first.get("labels", {})}, planned.notes)  # they may have been edited
