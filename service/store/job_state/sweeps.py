"""The repository of sweeps. One transaction creates a sweep with all its jobs, paused, so none is lost or doubled."""

import math
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, fields, replace
from datetime import datetime
from typing import Any

import sqlalchemy as sa
from sqlalchemy import Connection, Engine
from sqlalchemy.exc import IntegrityError

from service.control.scheduling.claims import Claim
from service.control.state.job import Phase
from service.control.state.observation import Capacity, Node
from service.control.sweep import (
    HalvingSchedule,
    Run,
    Score,
    decide_outcome,
    find_missing_metric,
    find_rung,
    is_metric_missing,
    reconcile_trials,
    select_unfit,
)
from service.control.trial_fit import NO_AUTOSCALING, assess_fit, build_minimum_claim
from service.errors import Conflict, NotFound
from service.store import tables as t
from service.store.engine import reading, writing_in_turn
from service.store.job_state.requests import add_event, insert_job, update_desired_state
from service.store.job_state.webhook_outbox import enqueue_sweep_end
from service.store.lease import writing_as_leader
from service.store.repository import Repository, Rows
from service.store.reserve import spending_reserve
from service.store.resources.autoscaling import AutoscalingStore
from service.store.rows import columns_of, message_from
from service.store.tables.sweeps import sweeps, trials
from service.store.telemetry.metrics import find_last_value, find_names
from workers.common.messages.codes import Code
from workers.common.messages.reason import Json, Reason, abridge, kinds_in
from workers.common.spec.model import JobSpec
from workers.numerics.metrics import EVALUATION_PREFIX

RUNS = (
    sa.select(
        trials,
        *t.jobs.c["phase", "reason", "reason_parts", "generation", "step", "steps_total", "metrics", "node_class"],
        *t.jobs.c["desired_paused", "desired_run", "desired_divisor"],
        t.queue.c.held_by,
    )
    .outerjoin(t.jobs, t.jobs.c.id == trials.c.job)
    .outerjoin(t.queue, t.queue.c.job == trials.c.job)
    .order_by(trials.c.number, trials.c.repetition)
)
ACTIVE_SWEEPS = sa.select(sweeps).filter_by(outcome="").order_by(sweeps.c.created)
NODE_COLUMNS = "id", "name", "total", "is_alive", "closed", "labels"
MAX_METRICS_LISTED = 20
UNUSED_PARAMETER = {Code.HEARD_NOTE_MEANT, Code.HEARD_NOTE_UNNAMED}


@dataclass(frozen=True, slots=True)
class NewRun:
    """A job to create."""

    job: str
    number: int
    repetition: int
    settings: Json
    spec: JobSpec


def read_schedule(sweep: Json) -> HalvingSchedule:
    """Return the schedule of a stored sweep."""
    return HalvingSchedule(*(sweep["options"][field.name] for field in fields(HalvingSchedule)))


def read_run(row: Mapping[str, Any]) -> Run:
    """Return the run of a row of `list_runs`."""
    return Run(
        job=row["job"],
        trial=row["number"],
        scores=tuple(Score(*score) for score in row["scores"]),
        phase=Phase(row["phase"] or Phase.CANCELLED),
        step=row["step"] or 0,
        is_paused=bool(row["desired_paused"]),
        is_cancelled=row["desired_run"] == "cancel",
        divisor=row["desired_divisor"] or 1,
        node_class=row["node_class"] or "",
        steps_total=row["steps_total"] or 0,
        has_started=bool(row["generation"]),
        cause=message_from(row, "cause"),
        has_fit=row["has_fit"],
        fit_class=row["fit_class"],
        exceeds_cluster=row["held_by"] == "cluster" and not row["desired_paused"],
    )


def read_job_reason(row: Mapping[str, Any]) -> Reason:
    """Return the status message of the job in a row of `list_runs`."""
    return Reason.of("trial_deleted") if row["phase"] is None else message_from(row, "reason")


class SweepStore(Repository):
    """The API writes a sweep's desired state, and the controller its scores and the desired state of its jobs."""

    def __init__(self, engine: Engine, bulk: Engine) -> None:
        super().__init__(engine)
        self._bulk = bulk
        self._claims: dict[str, dict[str, Claim]] = {}
        """The needs of each active sweep's jobs, if they differ. Specs are immutable, and slow to parse."""

    def create(self, sweep: Json, runs: Sequence[NewRun]) -> None:
        """Store a sweep and its jobs, unless its id exists."""
        columns = {"owner": sweep["owner"], "team": sweep["team"], "desired_paused": True}
        try:
            with writing_in_turn(self._engine) as connection:
                connection.execute(sa.insert(sweeps).values(**sweep, desired="run", outcome=""))
                for run in runs:
                    insert_job(connection, run.job, run.spec, sweep["created"], **columns)
                    place = {"job": run.job, "sweep": sweep["id"], "number": run.number, "repetition": run.repetition}
                    connection.execute(sa.insert(trials), place | {"settings": run.settings, "scores": []})
        except IntegrityError:
            self.get(sweep["id"])  # raises NotFound unless an earlier request has created the sweep

    def get(self, sweep: str) -> Json:
        """Return a sweep. Raises NotFound."""
        rows = self._read_rows(sa.select(sweeps).filter_by(id=sweep))
        if not rows:
            raise NotFound(Reason.of("sweep_not_found", name=sweep))
        return rows[0]

    def list_latest(self, teams: Collection[str] | None, limit: int) -> Rows:
        """Return the newest sweeps of these teams, or of all."""
        wanted = sa.select(sweeps).where(sa.true() if teams is None else sweeps.c.team.in_(teams))
        return self._read_rows(wanted.order_by(sweeps.c.created.desc(), sweeps.c.id).limit(limit))

    def list_active(self) -> Rows:
        """Return the sweeps that have not ended."""
        return self._read_rows(ACTIVE_SWEEPS)

    def list_runs(self, sweep: str) -> Rows:
        """Return a sweep's jobs, by trial and seed."""
        return self._read_rows(RUNS.where(trials.c.sweep == sweep))

    def group_runs(self, ids: Collection[str]) -> dict[str, list[Run]]:
        """Return the runs of several sweeps, by sweep."""
        by_sweep: defaultdict[str, list[Run]] = defaultdict(list)
        for row in self._read_rows(RUNS.where(trials.c.sweep.in_(ids))):
            by_sweep[row["sweep"]].append(read_run(row))
        return dict(by_sweep)

    def find_warnings(self, metric: str, runs: Sequence[Run]) -> list[Reason]:
        """Return the signs of a misspelled parameter or metric, which make a ranking meaningless."""
        notes = self._read_rows(sa.select(t.events).filter_by(job=runs[0].job, kind="NOTE").order_by(t.events.c.id))
        reasons = dict.fromkeys(Reason(row["text"], row["text_parts"]) for row in notes)
        warnings = [each for each in reasons if kinds_in(each) & UNUSED_PARAMETER]
        scored = [run for run in runs if run.scores and run.phase is not Phase.FAILED]
        lacks_values = scored and all(run.scores[0].value is None for run in scored)
        if lacks_values and not find_missing_metric(runs):
            with reading(self._bulk) as connection:
                names = find_names(connection, scored[0].job)
                if names and metric not in names:
                    warnings.append(Reason.of("sweep_metric_missing", name=metric, names=", ".join(names)))
        return warnings

    @spending_reserve
    def request(self, sweep: str, desired: str) -> None:
        """Set the desired state: run, pause or cancel. Raises Conflict if the sweep is ending or has ended."""
        is_open = (sweeps.c.outcome == "") & (sweeps.c.desired != "cancel")
        update = sa.update(sweeps).filter_by(id=sweep).values(desired=desired)
        with writing_in_turn(self._engine) as connection:
            has_changed = connection.execute(update.where(is_open)).rowcount
        if has_changed:
            return
        stored = self.get(sweep)["desired"]
        repeats_cancellation = desired == "cancel" and stored == "cancel"
        if not repeats_cancellation:
            raise Conflict(Reason.of("sweep_ended", name=sweep))

    @spending_reserve
    def delete(self, sweep: str) -> None:
        """Delete a sweep and its scores."""
        with writing_in_turn(self._engine) as connection:
            connection.execute(sa.delete(sweeps).filter_by(id=sweep))

    def advance(self, sweep: Json, term: int, now: datetime) -> None:
        """Score the jobs that have reached their rung, and commit the resulting decisions with the scores."""
        schedule = read_schedule(sweep)
        rows = self.list_runs(sweep["id"])
        before = [*map(read_run, rows)]
        runs = before
        if sweep["desired"] != "cancel" and not find_missing_metric(runs):
            runs = self._assess_fit(sweep["id"], runs)
            runs = self._check_evaluations(sweep["options"]["metric"], runs, rows)
            runs = [*self._score_runs(sweep, runs, rows, now)]
        after = [*reconcile_trials(schedule, runs, sweep["desired"])]
        if after != before:
            with writing_as_leader(self._engine, term) as connection:
                for old, new in zip(before, after, strict=True):
                    _write_run(connection, sweep["id"], old, new, now)
        elif all(run.phase.is_terminal for run in runs):
            with writing_as_leader(self._engine, term) as connection:
                _end_sweep(connection, sweep, runs, now)
            self._claims.pop(sweep["id"], None)

    def _assess_fit(self, sweep: str, runs: list[Run]) -> list[Run]:
        """Mark the jobs that fit no node. Skipped if all jobs need the same resources, since all then fit or none."""
        if sweep not in self._claims:
            specs = sa.select(t.jobs.c.id, t.jobs.c.spec).join(trials, trials.c.job == t.jobs.c.id)
            rows = self._read_rows(specs.where(trials.c.sweep == sweep))
            claims = {row["id"]: build_minimum_claim(JobSpec.model_validate(row["spec"])) for row in rows}
            self._claims[sweep] = claims if len(set(claims.values())) > 1 else {}
        if not self._claims[sweep]:
            return runs
        nodes = tuple(Node(**row) for row in self._read_rows(sa.select(*t.nodes.c[NODE_COLUMNS])))
        autoscaling = AutoscalingStore(self._engine)
        status = autoscaling.load_status()[0]
        provider = NO_AUTOSCALING if status is None else status.provider
        return assess_fit(runs, self._claims[sweep], Capacity(nodes), provider, autoscaling.load_bounds())

    def _check_evaluations(self, metric: str, runs: list[Run], rows: Rows) -> list[Run]:
        """Mark the programs that have trained and evaluated without the metric. A script may print it at any time."""
        reported = {row["job"]: row["metrics"] or {} for row in rows}
        if any(metric in names for names in reported.values()):
            return runs
        unscored = (run.job for run in runs if not run.scores and not run.phase.is_terminal)
        jobs = {job for job in unscored if _has_trained_and_evaluated(reported[job])}
        if not jobs:
            return runs
        first = self._read_rows(sa.select(t.jobs.c.spec).filter_by(id=min(jobs)))[0]
        if first["spec"].get("script"):
            return runs
        return [replace(run, has_evaluated_without_metric=run.job in jobs) for run in runs]

    def _score_runs(self, sweep: Json, runs: Sequence[Run], rows: Rows, now: datetime) -> Iterator[Run]:
        """Yield each run, with a new score if it has reached the rung or never will."""
        schedule = read_schedule(sweep)
        rung, alive = find_rung(schedule, runs)
        unfit = select_unfit(schedule, runs, abs(now - sweep["created"]))  # the clock may have been set back
        is_missing = is_metric_missing(runs)
        # Release 0.3.0 scored the last value. If it began this rung, do the same, so that the scores are comparable.
        recorded = [run.scores[rung] for run in runs if len(run.scores) > rung]
        uses_last = any(score.value is not None and score.checkpoint_step is None for score in recorded)
        for run, row in zip(runs, rows, strict=True):
            is_held = row["held_divisor"] == schedule.get_divisor(rung)
            if run.trial not in alive or len(run.scores) != rung:
                yield run
            elif is_held or run.phase is Phase.SUCCEEDED:
                held_step = row["held_step"] if is_held else None
                best_step = None if uses_last else self._find_best_step(run.job, held_step)
                yield self._score_run(run, sweep["options"]["metric"], held_step, best_step)
            elif run.phase.is_terminal or run.job in unfit:
                yield replace(run, scores=(*run.scores, Score(run.step, None)), cause=read_job_reason(row))
            elif is_missing and run.has_evaluated_without_metric:
                cause = _describe_missing_metric(sweep["options"]["metric"], sorted(row["metrics"]))
                yield replace(run, scores=(Score(run.step, None),), cause=cause)
            else:
                yield run

    def _find_best_step(self, job: str, held_step: int | None) -> int | None:
        """Return the step of a job's best checkpoint at a rung or at its end, if it keeps one. Exports prefer it."""
        rows = self._read_rows(sa.select(t.jobs.c.spec, t.jobs.c.result).filter_by(id=job))
        if not rows or not JobSpec.model_validate(rows[0]["spec"]).keeps_best:
            return None
        if held_step is None:
            best = rows[0]["result"].get("best")
            return int(best["step"]) if best else None
        with reading(self._bulk) as connection:
            found = find_last_value(connection, job, "best_step", held_step)
        return None if found is None else int(found)

    def _score_run(self, run: Run, metric: str, held_step: int | None, best_step: int | None) -> Run:
        """Add the metric of the weights that the job exports: its best checkpoint, or else its latest."""
        step = held_step or run.step
        checkpoint_step = best_step or step
        with reading(self._bulk) as connection:
            value = find_last_value(connection, run.job, metric, best_step or held_step)
        if value is not None and math.isfinite(value):
            return replace(run, scores=(*run.scores, Score(step, value, checkpoint_step)))
        cause = Reason.of(Code.TRIAL_NOT_FINITE, name=metric, value=value, step=checkpoint_step)
        if value is None:
            with reading(self._bulk) as connection:
                cause = _describe_missing_metric(metric, find_names(connection, run.job))
        return replace(run, scores=(*run.scores, Score(step, None)), cause=cause)


def _has_trained_and_evaluated(names: Collection[str]) -> bool:
    return "loss" in names and any(name.startswith(EVALUATION_PREFIX) for name in names)


def _describe_missing_metric(metric: str, names: Sequence[str]) -> Reason:
    listed = abridge(names, MAX_METRICS_LISTED) or Reason.of("no_metrics")
    return Reason.of(Code.TRIAL_METRIC_MISSING, name=metric, names=listed)


def _write_run(connection: Connection, sweep: str, old: Run, new: Run, now: datetime) -> None:
    if _build_trial_columns(new) != _build_trial_columns(old):
        connection.execute(sa.update(trials).filter_by(job=new.job).values(_build_trial_columns(new)))
    if new.is_cancelled != old.is_cancelled:
        update_desired_state(connection, new.job, desired_run="cancel")
        add_event(connection, new.job, now, "CANCEL", Reason.of("sweep_stops", name=sweep))
    elif new.is_paused != old.is_paused:
        wanted = {"desired_paused": new.is_paused, "desired_divisor": new.divisor, "node_class": new.node_class}
        update_desired_state(connection, new.job, **wanted)


def _build_trial_columns(run: Run) -> Json:
    return {"scores": run.scores, "has_fit": run.has_fit, "fit_class": run.fit_class, **columns_of("cause", run.cause)}


def _end_sweep(connection: Connection, sweep: Json, runs: Sequence[Run], now: datetime) -> None:
    """Store the outcome, with the webhook deliveries that announce it."""
    schedule = read_schedule(sweep)
    outcome = decide_outcome(schedule, runs).value
    connection.execute(sa.update(sweeps).filter_by(id=sweep["id"]).values(outcome=outcome))
    enqueue_sweep_end(connection, sweep | {"outcome": outcome}, schedule, runs, now)
