"""The transactional outbox of webhook deliveries.

The transaction that ends a job or a sweep also inserts its deliveries, so a crash can neither lose nor duplicate one. A
deliverer claims a row by incrementing `attempts` and postponing `next_attempt`. If it dies, the row becomes due again.
"""

import hashlib
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Literal

import sqlalchemy as sa
from sqlalchemy import Connection

from service.clock import utc_now
from service.control.state.job import Job, Phase
from service.control.sweep import HalvingSchedule, Run, classify_trials, describe_outcome, find_winner, rank_trials
from service.store.engine import autocommit, writing
from service.store.job_state.requests import add_event
from service.store.lease import clock
from service.store.repository import Repository
from service.store.rows import columns_of
from service.store.tables import generations, jobs
from service.store.tables.sweeps import trials
from service.store.tables.webhooks import deliveries, webhooks
from service.store.text import to_json
from workers.common.messages.reason import Json, Reason, parts_of

State = Literal["pending", "delivered", "failed"]

CLAIM_TIMEOUT = timedelta(seconds=60)
"""Time after which an attempt without a recorded outcome is repeated. It exceeds the request timeout."""
MAX_REASON_CHARACTERS = 2000
RESULT_FIELDS = (
    "bitwise_reproducible",
    "steps",
    "samples",
    "evaluation",
    "weights_sha256",
    "stopped_early",
    "best",
    "step_counts",
)
WEBHOOK_FIELDS = ("ciphertext", "format", "language", "is_disabled")
IS_PENDING = deliveries.c.state == "pending"


@dataclass(frozen=True, slots=True)
class DeliveryAttempt:
    """A claimed delivery. `number` counts its attempts from 1. `job` is a job's or a sweep's id, or None for a test."""

    id: str
    webhook: str
    job: str | None
    number: int
    payload: str
    reason_parts: Json | None
    ciphertext: bytes = field(repr=False)
    format: str
    language: str
    is_disabled: bool


@dataclass(frozen=True, slots=True)
class Outcome:
    """A delivery's state after an attempt."""

    state: State
    reason: Reason
    retry_at: datetime | None = None
    delays_webhook: bool = False
    """Whether the webhook's other pending deliveries also wait until `retry_at`."""
    disables_webhook: bool = False


def enqueue_job_end(connection: Connection, job: Job, now: datetime) -> None:
    """Insert one delivery per subscribed webhook, in the transaction that ends the job. Idempotent.

    Chat webhooks get no deliveries for a sweep's trials, and no webhook gets one for a trial that its sweep stopped.
    """
    trial = connection.execute(sa.select(trials.c.sweep, trials.c.cause).filter_by(job=job.id)).first()
    if trial is not None and trial.cause and job.phase is Phase.CANCELLED:
        return
    event = job.phase.value.lower()
    if subscribed := _lock_subscribers(connection, job.team, event, with_chats=trial is None):
        started = connection.scalar(sa.select(sa.func.min(generations.c.live_at)).where(generations.c.job == job.id))
        data = _describe_job(job, started, now) | {"sweep": None if trial is None else trial.sweep}
        _insert_deliveries(connection, subscribed, build_delivery(f"job.{event}", data, now), job.id, job.reason)


def enqueue_sweep_end(
    connection: Connection, sweep: Json, schedule: HalvingSchedule, runs: Sequence[Run], now: datetime
) -> None:
    """Insert one delivery per subscribed webhook, in the transaction that ends the sweep. Idempotent."""
    event = sweep["outcome"].lower()
    metric = sweep["options"]["metric"]
    reason = describe_outcome(sweep["outcome"], metric, runs)
    states = Counter(classify_trials(schedule, runs, sweep["desired"]).values())
    data = {
        **{name: sweep[name] for name in ("id", "name", "team", "owner")},
        "phase": sweep["outcome"],
        "reason": reason[:MAX_REASON_CHARACTERS],
        "metric": metric,
        "mode": schedule.mode,
        "trial_counts": {state: states[state] for state in ("finished", "stopped", "failed")},
        "winner": _describe_winner(schedule, runs),
        "created": sweep["created"].isoformat(),
        "ended": now.isoformat(),
    }
    subscribed = _lock_subscribers(connection, sweep["team"], event, with_chats=True)
    _insert_deliveries(connection, subscribed, build_delivery(f"sweep.{event}", data, now), sweep["id"], reason)


def _describe_winner(schedule: HalvingSchedule, runs: Sequence[Run]) -> Json | None:
    """Return the winner without its values, which are part of its spec."""
    if (job := find_winner(schedule, runs)) is None:
        return None
    best = rank_trials(schedule, runs)[0]
    return {"job": job, "trial": best.trial, "score": best.scores[-1]}


def _lock_subscribers(connection: Connection, team: str, event: str, *, with_chats: bool) -> list[str]:
    """Return the subscribed webhooks. The lock keeps a concurrent removal from violating a foreign key."""
    wanted = sa.select(webhooks.c.id, webhooks.c.events, webhooks.c.format).where(webhooks.c.team == team)
    rows = connection.execute(wanted.with_for_update(read=True, key_share=True))
    subscribed = [row for row in rows if event in row.events]
    return [row.id for row in subscribed if with_chats or row.format == "standard"]


def _insert_deliveries(connection: Connection, subscribed: list[str], content: Json, subject: str, reason: str) -> None:
    for webhook in subscribed:
        delivery = "msg_" + hashlib.sha256(f"{webhook}/{subject}".encode()).hexdigest()[:20]
        if connection.scalar(sa.select(deliveries.c.number).where(deliveries.c.id == delivery)) is None:
            row = content | {"id": delivery, "webhook": webhook, "job": subject, "reason_parts": parts_of(reason)}
            connection.execute(sa.insert(deliveries).values(row))


def build_delivery(event_type: str, data: Json, now: datetime) -> Json:
    """Return a delivery's content columns, with the payload structure of the Standard Webhooks specification."""
    payload = {"type": event_type, "timestamp": now.isoformat(), "data": data}
    return {"type": event_type, "payload": to_json(payload), "created": now}


def _describe_job(job: Job, started: datetime | None, ended: datetime) -> Json:
    """Return the payload's data. Fields are listed explicitly, because specs and tracebacks must not leave Muster."""
    return {
        "id": job.id,
        "name": job.spec.name,
        "team": job.team,
        "owner": job.owner,
        "phase": job.phase.value,
        "reason": job.reason[:MAX_REASON_CHARACTERS],
        "step": job.step,
        "steps_total": job.steps_total,
        "result": job.result and {name: job.result[name] for name in RESULT_FIELDS if name in job.result},
        "failure": job.failure and {name: job.failure.get(name) for name in ("kind", "step")},
        "created": job.created.isoformat(),
        "started": started and started.isoformat(),
        "ended": ended.isoformat(),
    }


class DeliveryOutbox(Repository):
    """The deliverer's repository. Several deliverers may use it concurrently."""

    def read_clock(self) -> datetime:
        """Return the time that all deliverers share: the server's on PostgreSQL, and this machine's on SQLite."""
        if self._engine.dialect.name == "sqlite":
            return utc_now()
        with autocommit(self._engine) as connection:
            return clock(connection)

    def list_due_webhooks(self, now: datetime) -> list[str]:
        """Return the ids of the webhooks that have a due delivery."""
        with autocommit(self._engine) as connection:
            return list(connection.scalars(sa.select(deliveries.c.webhook).where(_is_due(now)).distinct()))

    def claim(self, webhook: str, now: datetime) -> DeliveryAttempt | None:
        """Start an attempt of the webhook's oldest due delivery, if there is one."""
        wanted = sa.select(deliveries, *webhooks.c[WEBHOOK_FIELDS])
        wanted = wanted.join(webhooks).where(deliveries.c.webhook == webhook, _is_due(now))
        wanted = wanted.order_by(deliveries.c.number).limit(1).with_for_update(of=deliveries, skip_locked=True)
        with writing(self._engine) as connection:
            row = connection.execute(wanted).first()
            if row is None:
                return None
            values = {"attempts": row.attempts + 1, "last_attempt": now, "next_attempt": now + CLAIM_TIMEOUT}
            connection.execute(sa.update(deliveries).where(deliveries.c.id == row.id).values(values))
        settings = {name: getattr(row, name) for name in WEBHOOK_FIELDS}
        return DeliveryAttempt(row.id, webhook, row.job, row.attempts + 1, row.payload, row.reason_parts, **settings)

    def record(self, attempt: DeliveryAttempt, outcome: Outcome, now: datetime) -> None:
        """Store an attempt's outcome, and report a final failure as a job event. A superseded failure is ignored."""
        update = sa.update(deliveries).where(deliveries.c.id == attempt.id, IS_PENDING)
        if outcome.state != "delivered":
            update = update.where(deliveries.c.attempts == attempt.number)
        values = {"state": outcome.state, "next_attempt": outcome.retry_at, **columns_of("outcome", outcome.reason)}
        with writing(self._engine) as connection:
            # The job is locked first, in the same order as in the transaction that ends it.
            job = _lock_job(connection, attempt.job) if outcome.state == "failed" else None
            _update_webhook(connection, attempt, outcome)
            if connection.execute(update.values(values)).rowcount and job is not None:
                text = Reason.of("webhook_failed", webhook=attempt.webhook, attempts=attempt.number, why=outcome.reason)
                add_event(connection, job, now, "WEBHOOK", text)

    def prune(self, before: datetime) -> None:
        """Delete finished deliveries whose last attempt precedes `before`."""
        with writing(self._engine) as connection:
            connection.execute(sa.delete(deliveries).where(~IS_PENDING, deliveries.c.last_attempt < before))


def _update_webhook(connection: Connection, attempt: DeliveryAttempt, outcome: Outcome) -> None:
    """Apply an outcome to the whole webhook. Its row is locked before any delivery's, as in a removal."""
    is_own = webhooks.c.id == attempt.webhook
    enables_webhook = attempt.is_disabled and outcome.state == "delivered"
    if outcome.disables_webhook or enables_webhook:
        connection.execute(sa.update(webhooks).where(is_own).values(is_disabled=outcome.disables_webhook))
    if outcome.delays_webhook:
        connection.execute(sa.select(webhooks.c.id).where(is_own).with_for_update(key_share=True))
        is_earlier = deliveries.c.next_attempt.is_(None) | (deliveries.c.next_attempt < outcome.retry_at)
        is_waiting = IS_PENDING & (deliveries.c.webhook == attempt.webhook) & deliveries.c.job.is_not(None)
        connection.execute(sa.update(deliveries).where(is_waiting, is_earlier).values(next_attempt=outcome.retry_at))


def _is_due(now: datetime) -> sa.ColumnElement[bool]:
    # A last attempt in the future means that the clock was set back, which must not postpone the retry.
    is_clock_set_back = deliveries.c.last_attempt > now + CLAIM_TIMEOUT
    return IS_PENDING & (deliveries.c.next_attempt.is_(None) | (deliveries.c.next_attempt <= now) | is_clock_set_back)


def _lock_job(connection: Connection, job: str | None) -> str | None:
    """Block the job's deletion until the transaction ends. Returns its id, or None if it does not exist."""
    wanted = sa.select(jobs.c.id).where(jobs.c.id == job).with_for_update(read=True, key_share=True)
    found: str | None = connection.scalar(wanted)
    return found
