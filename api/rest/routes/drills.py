"""How does an operator prove that a job keeps the promise? A fire drill, and the report of it.

It must not strike: the controller does.
"""

import secrets
from collections.abc import Iterable, Sequence
from dataclasses import asdict
from random import Random
from typing import Any

from fastapi import APIRouter, Depends, Response

from api.rest.auth import operators_only
from api.rest.backend import Back, Backend
from api.rest.problems import PROBLEMS, Problem
from api.rest.request_limits import known_parameters
from api.rest.routes.submit import clone
from api.rest.schemas import DrillList, DrillView, DrillWish
from service.control.health.drill import OF_NODES, Drill, StrikeOutcome, is_kept, outcomes
from service.control.state.job import Generation
from service.control.state.phases import TERMINAL, Phase
from service.errors import Conflict
from workers.numerics.audit import expected_ledger
from workers.numerics.sampling import Sampling
from workers.storage.lineage import Checkpoint, counting, read_lineage

Json = dict[str, Any]
router = APIRouter(dependencies=[Depends(known_parameters)], responses=PROBLEMS)


@router.post("/v1/jobs/{job}/drill", status_code=202, dependencies=[Depends(operators_only)])
def drill(job: str, wish: DrillWish, back: Back) -> DrillView:
    """Strike a running job with faults, one after another, each once the job has recovered from the one before."""
    row = back.queries.job(job)
    if row["phase"] not in (Phase.RUNNING, Phase.REGROUPING):
        raise Conflict(f"job {job} does not train now ({row['phase']}); a drill needs ranks to strike")
    if row["spec"].get("script"):
        text = "which makes the steps since its newest checkpoint again: a drill proves that programs need not"
        raise Conflict(f"job {job} runs a script, {text}. To see it go on, end a rank by its PID")
    _refuse_alone(wish.faults, back)
    seed = wish.seed if wish.seed is not None else secrets.randbelow(1 << 31)
    faults = drawn(wish.faults, wish.count or len(wish.faults), seed)
    if any(item.ended is None for item in back.drills.of(job)[0]):  # before a twin is made for nothing
        raise Conflict(f"a fire drill of job {job} goes on; wait for its end")
    twin = _twin(row, back) if wish.twin else None
    back.drills.begin(job, faults, seed, twin, back.now())
    return drills(job, back).items[-1]


@router.get("/v1/jobs/{job}/drills")
def drills(job: str, back: Back) -> DrillList:
    """The job's fire drills, and what came of each strike."""
    row = back.queries.job(job)
    found, generations = back.drills.of(job)
    return DrillList(items=[_view(item, generations, row, back) for item in found])


def drawn(faults: Sequence[str], count: int, seed: int) -> list[str]:
    """Return so many faults in an order of chance, each of them before one comes again."""
    random, order = Random(seed), list[str]()  # noqa: S311 - no secret: the same seed gives the same drill
    while len(order) < count:
        order += random.sample(list(faults), len(faults))
    return order[:count]


def _twin(row: Json, back: Backend) -> str | None:
    """Submit the same job once more, from the same start, as fast as it can: its pace is in no weight."""
    changes: dict[str, Any] = {"name": f"{row['name'][:58]}-twin", "pace_ms": 0}
    if row["spec"].get("start_from"):
        step = back.queries.generations(row["id"])[0]["from_step"]
        changes["start_from"] = row["spec"]["start_from"] | {"step": step}
    return clone(row["id"], changes, back, Response()).id


def _refuse_alone(faults: Iterable[str], back: Backend) -> None:
    wrong = sorted(OF_NODES.intersection(faults))
    places = [
        node
        for node in back.queries.nodes()
        if node["is_alive"] and not node["closed"] and node["total"].get("CPU", 0) > 0
    ]
    if wrong and len(places) < 2:
        problem = (
            f"{', '.join(wrong)}: there must be a second node that takes ranks, or no replica is left; leave it out"
        )
        raise Problem(422, f"faults: {problem}", [{"field": "faults", "value": wrong, "problem": problem}])


def _view(item: Drill, generations: Sequence[Generation], row: Json, back: Backend) -> DrillView:
    found = outcomes(item, generations)
    is_exact = None if item.ended is None else _is_exact(item, row, back)
    is_equal = None if item.twin is None else same_weights(row, back.queries.job(item.twin))
    proofs = (is_exact,) if item.twin is None else (is_exact, is_equal)
    return DrillView(
        id=item.id, faults=list(item.faults), seed=item.seed, twin=item.twin, ended=item.ended,
        strikes=[asdict(outcome) for outcome in found], steps_redone=sum(outcome.redone for outcome in found),
        each_sample_once=is_exact, equals_twin=is_equal, holds=holds(found, Phase(row["phase"]), proofs),
    )  # fmt: skip


def holds(found: Iterable[StrikeOutcome], phase: Phase, proofs: Sequence[bool | None]) -> bool | None:
    """Say whether the promise was kept, as `is_kept`; a job that was cancelled right after a strike broke none."""
    if phase is Phase.CANCELLED:
        found = [outcome for outcome in found if outcome.back is not None]
    return is_kept(found, phase, proofs)


def _is_exact(item: Drill, row: Json, back: Backend) -> bool | None:
    """Say whether each sample was used once an epoch, by the newest checkpoint; None when none is from after it all."""
    rows = back.queries.checkpoints(row["id"])
    if not rows or (row["phase"] not in TERMINAL and any(rows[-1]["at"] <= strike.at for strike in item.strikes)):
        return None
    entries = counting(read_lineage(back.storage, row["id"]))
    saved = [entry for entry in entries if isinstance(entry, Checkpoint)]
    if not saved:
        return None
    head, step = saved[-1].manifest["head"], saved[-1].step
    expected = expected_ledger(Sampling(**head["sampling"]), step)
    return None if expected is None else bool(expected == head["ledger"])


def same_weights(row: Json, twin: Json) -> bool | None:
    """Say whether two jobs ended with the same weights; None while one goes on, was cancelled, or left no weights."""
    mine, its = ((found["result"] or {}).get("weights_sha256") for found in (row, twin))
    if row["phase"] not in TERMINAL or row["phase"] == Phase.CANCELLED or not its:
        return None
    return bool(mine == its)
