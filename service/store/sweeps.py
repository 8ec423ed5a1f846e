"""The repository of sweeps. One transaction creates a sweep with all its jobs, paused, so none is lost or doubled."""

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, fields, replace
from datetime import datetime
from typing import Any

import sqlalchemy as sa
from sqlalchemy import Connection, Engine
from sqlalchemy.exc import IntegrityError

from service.control.state.job import Json, Phase
from service.control.sweep import Rules, Run, Score, find_rung, find_winner, steer_runs
from service.errors import Conflict, NotFound
from service.store import tables as t
from service.store.bulk_tables import points
from service.store.engine import reading, writing_in_turn
from service.store.lease import writing_as_leader
from service.store.metrics import find_names
from service.store.repository import Repository, Rows
from service.store.requests import add_event, insert_job, update_desired_state
from service.store.tables.sweeps import sweeps, trials
from workers.common.messages.reason import Reason, kinds_in
from workers.common.spec.model import JobSpec

JOB_COLUMNS = "phase", "step", "desired_paused", "desired_run", "desired_divisor", "node_class"
UNUSED_PARAMETER = {"heard_note_meant", "heard_note_unnamed"}


@dataclass(frozen=True, slots=True)
class NewRun:
    """A job to create."""

    job: str
    number: int
    repetition: int
    settings: Json
    spec: JobSpec


def read_rules(sweep: Json) -> Rules:
    """Return the rules of a stored sweep."""
    return Rules(*(sweep["options"][field.name] for field in fields(Rules)))


def read_run(row: Mapping[str, Any]) -> Run:
    """Return the run of a row of `list_runs`."""
    return Run(
        row["job"], row["number"], tuple((step, value) for step, value in row["scores"]),
        Phase(row["phase"] or Phase.CANCELLED), row["step"] or 0, bool(row["desired_paused"]),
        row["desired_run"] == "cancel", row["desired_divisor"] or 1, row["node_class"] or "",
    )  # fmt: skip


class SweepStore(Repository):
    """The API writes a sweep's desired state, and the controller its scores and the desired state of its jobs."""

    def __init__(self, engine: Engine, bulk: Engine) -> None:
        super().__init__(engine)
        self._bulk = bulk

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
            self.get(sweep["id"])

    def get(self, sweep: str) -> Json:
        """Return a sweep. Raises NotFound."""
        if not (rows := self._read_rows(sa.select(sweeps).filter_by(id=sweep))):
            raise NotFound(Reason.of("sweep_not_found", name=sweep))
        return rows[0]

    def list_latest(self, teams: Collection[str] | None, limit: int) -> Rows:
        """Return the newest sweeps of these teams, or of all."""
        wanted = sa.select(sweeps).where(sa.true() if teams is None else sweeps.c.team.in_(teams))
        return self._read_rows(wanted.order_by(sweeps.c.created.desc(), sweeps.c.id).limit(limit))

    def list_active(self) -> Rows:
        """Return the sweeps that have not ended."""
        return self._read_rows(sa.select(sweeps).filter_by(outcome="").order_by(sweeps.c.created))

    def list_runs(self, sweep: str) -> Rows:
        """Return a sweep's jobs, by trial and seed."""
        wanted = sa.select(trials, *t.jobs.c[JOB_COLUMNS]).outerjoin(t.jobs, t.jobs.c.id == trials.c.job)
        return self._read_rows(wanted.where(trials.c.sweep == sweep).order_by(trials.c.number, trials.c.repetition))

    def find_warnings(self, metric: str, runs: Sequence[Run]) -> list[Reason]:
        """Return the signs of a misspelled parameter or metric, which make a ranking meaningless."""
        notes = self._read_rows(sa.select(t.events).filter_by(job=runs[0].job, kind="NOTE").order_by(t.events.c.id))
        reasons = dict.fromkeys(Reason(row["text"], row["text_parts"]) for row in notes)
        found = [each for each in reasons if kinds_in(each) & UNUSED_PARAMETER]
        scored = [run for run in runs if run.scores and run.phase is not Phase.FAILED]
        if scored and all(run.scores[0][1] is None for run in scored):
            with reading(self._bulk) as connection:
                if (names := find_names(connection, scored[0].job)) and metric not in names:
                    found.append(Reason.of("sweep_metric_missing", name=metric, names=", ".join(names)))
        return found

    def request(self, sweep: str, desired: str) -> None:
        """Set the desired state: run, pause or cancel. Raises Conflict if the sweep is ending or has ended."""
        is_open = (sweeps.c.outcome == "") & (sweeps.c.desired != "cancel")
        update = sa.update(sweeps).filter_by(id=sweep).values(desired=desired)
        with writing_in_turn(self._engine) as connection:
            has_changed = connection.execute(update.where(is_open)).rowcount
        if not has_changed and not desired == self.get(sweep)["desired"] == "cancel":
            raise Conflict(Reason.of("sweep_ended", name=sweep))

    def delete(self, sweep: str) -> None:
        """Delete a sweep and its scores."""
        with writing_in_turn(self._engine) as connection:
            connection.execute(sa.delete(sweeps).filter_by(id=sweep))

    def advance(self, sweep: Json, term: int, now: datetime) -> None:
        """Score the jobs that have reached their rung, and commit the resulting decisions with the scores."""
        rules, rows = read_rules(sweep), self.list_runs(sweep["id"])
        rung, alive = find_rung(rules, before := [*map(read_run, rows)])
        runs = [*before]
        for at, run in enumerate(before if sweep["desired"] != "cancel" else ()):
            is_held = rows[at]["held_divisor"] == rules.get_divisor(rung)
            if run.trial in alive and len(run.scores) == rung and (is_held or run.phase.is_terminal):
                score = self._read_score(run, sweep["options"]["metric"], rows[at]["held_step"] if is_held else None)
                runs[at] = replace(run, scores=(*run.scores, score))
        after = [*steer_runs(rules, runs, sweep["desired"])]
        if after != before:
            with writing_as_leader(self._engine, term) as connection:
                for old, new in zip(before, after, strict=True):
                    _write_run(connection, sweep["id"], old, new, now)
        elif all(run.phase.is_terminal for run in runs):
            outcome = "SUCCEEDED" if find_winner(rules, runs) else "CANCELLED" if alive else "FAILED"
            with writing_as_leader(self._engine, term) as connection:
                connection.execute(sa.update(sweeps).filter_by(id=sweep["id"]).values(outcome=outcome))

    def _read_score(self, run: Run, metric: str, step: int | None) -> Score:
        """Return the metric's last value up to a rung's step, or up to the end of a job that has succeeded."""
        if step is None and run.phase is not Phase.SUCCEEDED:
            return run.step, None
        wanted = sa.select(points.c.value).filter_by(job=run.job, name=metric).order_by(points.c.step.desc()).limit(1)
        with reading(self._bulk) as connection:
            value = connection.scalar(wanted if step is None else wanted.where(points.c.step <= step))
        return step or run.step, value if value is not None and math.isfinite(value) else None


def _write_run(connection: Connection, sweep: str, old: Run, new: Run, now: datetime) -> None:
    if new.scores != old.scores:
        connection.execute(sa.update(trials).filter_by(job=new.job).values(scores=new.scores))
    if new.is_cancelled != old.is_cancelled:
        update_desired_state(connection, new.job, desired_run="cancel")
        add_event(connection, new.job, now, "CANCEL", Reason.of("sweep_stops", name=sweep))
    elif new.is_paused != old.is_paused:
        wanted = {"desired_paused": new.is_paused, "desired_divisor": new.divisor, "node_class": new.node_class}
        update_desired_state(connection, new.job, **wanted)
