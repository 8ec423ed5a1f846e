"""Endpoints that start fault injection drills and report their results. The controller injects the faults."""

import secrets
from collections.abc import Iterable, Sequence
from dataclasses import asdict, replace
from random import Random
from typing import Any

from fastapi import APIRouter, Response

from api.rest.auth import OPERATORS
from api.rest.backend import Back
from api.rest.problems import Problem
from api.rest.routes.submit import Submitter, Submitting, clone
from api.rest.schemas import DrillList, DrillView, DrillWish
from service.backend import Backend
from service.control.health.drill import NODE_FAULTS, Drill, FaultOutcome, has_passed, outcomes
from service.control.state.job import TERMINAL, Generation, Phase
from service.errors import Conflict
from workers.common.jobfolder.command import is_plain_script
from workers.common.messages.reason import Json, Reason
from workers.common.spec.coercion import derive_job_name
from workers.common.spec.errors import field_error
from workers.common.storage.checkpoints.lineage import Checkpoint, read_summaries, select_valid_checkpoints
from workers.numerics.ledger import expected_ledger
from workers.numerics.sampling import Sampling

router = APIRouter()


@router.post("/v1/jobs/{job}/drill", status_code=202, dependencies=OPERATORS)
def drill(job: str, body: DrillWish, back: Back, by: Submitting) -> DrillView:
    """Inject faults into a running job, waiting for recovery after each one."""
    row = back.queries.job(job)
    if row["phase"] not in (Phase.RUNNING, Phase.REGROUPING):
        raise Conflict(Reason.of("drill_not_training", job=job, phase=row["phase"]))
    if is_plain_script(row["spec"]):
        raise Conflict(Reason.of("drill_script", job=job))
    if "corrupt" in body.faults and not row["spec"].get("audit"):
        raise Conflict(Reason.of("drill_needs_audit", job=job))
    _require_second_node(body.faults, back)
    seed = body.seed if body.seed is not None else secrets.randbelow(1 << 31)
    faults = sample_faults(body.faults, body.count or len(body.faults), seed)
    if any(item.ended is None for item in back.drills.of(job)[0]):  # checked before a baseline is submitted
        raise Conflict(Reason.of("drill_in_progress", job=job))
    if body.twin and row["spec"].get("determinism") == "relaxed":
        raise Problem(409, Reason.of("drill_twin_relaxed", field="twin"))
    twin = _submit_baseline(row, back, by) if body.twin else None
    back.drills.begin(job, faults, seed, twin, back.now())
    return drills(job, back).items[-1]


@router.get("/v1/jobs/{job}/drills")
def drills(job: str, back: Back) -> DrillList:
    """List the job's fire drills and the outcome of each fault."""
    row = back.queries.job(job)
    stored, generations = back.drills.of(job)
    return DrillList(items=[_build_report(item, generations, row, back) for item in stored])


def sample_faults(faults: Sequence[str], count: int, seed: int) -> list[str]:
    """Return `count` faults in random order, using every kind once before any repeats."""
    random = Random(seed)  # noqa: S311 - the order must be reproducible
    order: list[str] = []
    while len(order) < count:
        order += random.sample(list(faults), len(faults))
    return order[:count]


def _submit_baseline(row: Json, back: Backend, by: Submitter) -> str | None:
    """Clone the job from the same starting point, without `pace_ms`, which does not affect the weights."""
    changes: dict[str, Any] = {"name": derive_job_name(row["name"], "-twin"), "pace_ms": 0}
    if row["spec"].get("start_from"):
        step = back.queries.generations(row["id"])[0]["from_step"]
        source = row["spec"]["start_from"]["job"]
        # If the source was deleted, the job has its own copy of that checkpoint.
        changes["start_from"] = {"job": source if back.queries.heads([source]) else row["id"], "step": step}
    return clone(row["id"], changes, back, replace(by, response=Response(), repeats=row["id"])).id


def _require_second_node(faults: Iterable[str], back: Backend) -> None:
    node_faults = sorted(NODE_FAULTS.intersection(faults))
    if node_faults and sum(node.is_schedulable for node in back.capacity().nodes) < 2:
        problem = Reason.of("drill_needs_node", faults=", ".join(node_faults))
        raise Problem(422, problem.with_text(f"faults: {problem}"), [field_error("faults", node_faults, problem)])


def _build_report(item: Drill, generations: Sequence[Generation], row: Json, back: Backend) -> DrillView:
    results = outcomes(item, generations)
    is_exact = None if item.ended is None else _verify_samples(item, row, back)
    is_equal = None
    if item.twin and back.queries.heads([item.twin]):  # the baseline may have been deleted
        is_equal = same_weights(row, back.queries.job(item.twin))
    proofs = (is_exact,) if item.twin is None else (is_exact, is_equal)
    return DrillView(
        id=item.id,
        faults=list(item.faults),
        seed=item.seed,
        twin=item.twin,
        ended=item.ended,
        strikes=[asdict(outcome) for outcome in results],
        steps_redone=sum(outcome.redone for outcome in results),
        each_sample_once=is_exact,
        equals_twin=is_equal,
        holds=holds(results, Phase(row["phase"]), proofs),
    )


def holds(results: Iterable[FaultOutcome], phase: Phase, proofs: Sequence[bool | None]) -> bool | None:
    """Return the drill's verdict, ignoring faults whose recovery was cut short by cancellation."""
    if phase is Phase.CANCELLED:
        results = [outcome for outcome in results if outcome.back is not None]
    return has_passed(results, phase, proofs)


def _verify_samples(item: Drill, row: Json, back: Backend) -> bool | None:
    """Return whether each sample was used once per epoch, or None if no checkpoint follows the last fault."""
    rows = back.queries.checkpoints(row["id"])
    if not rows:
        return None
    may_save_again = row["phase"] not in TERMINAL
    if may_save_again and any(rows[-1]["at"] <= strike.at for strike in item.strikes):
        return None
    entries = select_valid_checkpoints(read_summaries(back.storage, row["id"]))
    saved = [entry for entry in entries if isinstance(entry, Checkpoint)]
    if not saved:
        return None
    head = saved[-1].manifest["head"]
    step = saved[-1].step
    expected = expected_ledger(Sampling(**head["sampling"]), step, head.get("history", {}).get("dropped", ()))
    return None if expected is None else bool(expected == head["ledger"])


def same_weights(row: Json, twin: Json) -> bool | None:
    """Return whether the final weights match, or None if a job is unfinished or cancelled, or the baseline has none."""
    actual, expected = ((job["result"] or {}).get("weights_sha256") for job in (row, twin))
    has_outcome = row["phase"] in TERMINAL and row["phase"] != Phase.CANCELLED
    if not has_outcome or not expected:
        return None
    return bool(actual == expected)
