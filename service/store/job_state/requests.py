"""The API's database writes: job submissions, desired state, bundles and used sign-in links.

Each request is one transaction. After submission, the API never writes columns that the controller owns.
"""

import hashlib
import shlex
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import datetime, timedelta
from typing import Any

import sqlalchemy as sa
from sqlalchemy import Connection
from sqlalchemy.exc import IntegrityError

from service.control.state.job import OVER, SUBMITTED, TRAINS, Phase
from service.control.state.teams import DEFAULT_TEAM, Amounts, Team
from service.errors import Conflict, InvalidFields, NotFound
from service.store import tables as t
from service.store.access.identity import SHARED_OPERATOR, SHARED_USER
from service.store.engine import reading, writing_in_turn
from service.store.job_state.cleanup import refuse_deleted_key
from service.store.job_state.pins import load_commitments
from service.store.repository import Repository, lock_job
from service.store.reserve import spending_reserve
from service.store.resources.teams import lock_team
from service.store.rows import columns_of
from workers.common.messages.reason import Reason, in_ranks
from workers.common.spec.coercion import check_storable
from workers.common.spec.errors import field_error
from workers.common.spec.model import JobSpec, Layout, Priority
from workers.common.spec.validation import check_labels

USED_LINK_RETENTION = timedelta(hours=1)
"""How long used links are remembered: longer than any link is valid."""
PinCheck = Callable[[Team, Mapping[str, Amounts]], Reason | None]
"""Returns why a pin is refused, given the team and the resources that each of its other jobs takes."""


class RequestStore(Repository):
    """The API's writes."""

    def submit(  # noqa: PLR0913
        self,
        job: str,
        spec: JobSpec,
        now: datetime,
        key: str | None = None,
        *,
        owner: str = SHARED_USER,
        team: str | None = None,
        node_class: str = "",
    ) -> str:
        """Store a new job and return its id, or the existing job's id if the owner has used the idempotency key.

        `team` defaults to the spec's. Raises Conflict if the key was used with a different spec.
        """
        columns = {"team": team or spec.team or DEFAULT_TEAM, "node_class": node_class}
        try:
            return self._submit(job, spec, now, key, owner, **columns)
        except IntegrityError:
            if key is None:
                raise
            # A concurrent request with this key won the race, so its job now exists.
            return self._submit(job, spec, now, key, owner, **columns)

    def _submit(self, job: str, spec: JobSpec, now: datetime, key: str | None, owner: str, **columns: str) -> str:
        with writing_in_turn(self._engine) as connection:
            if key is not None and (known := _find_by_key(connection, key, owner, spec)) is not None:
                return known
            scoped = None if key is None else _scope_key(key, owner)
            insert_job(connection, job, spec, now, owner=owner, idempotency_key=scoped, **columns)
            return job

    def submitted_with(self, key: str, owner: str = SHARED_USER, spec: JobSpec | None = None) -> str | None:
        """Return the job that the owner submitted with this key, or None. Raises Conflict if `spec` differs."""
        with reading(self._engine) as connection:
            return _find_by_key(connection, key, owner, spec)

    @spending_reserve
    def cancel(self, job: str, now: datetime, user: str = SHARED_USER) -> None:
        """Request cancellation (idempotent). Raises Conflict if the job has succeeded or failed."""
        with writing_in_turn(self._engine) as connection:
            row = lock_job(connection, job)
            if row.phase == Phase.CANCELLED or row.desired_run == "cancel":
                return
            if row.phase in OVER:
                raise Conflict(Reason.of("job_already_ended", job=job, phase=row.phase.lower()))
            update_desired_state(connection, job, desired_run="cancel")
            add_event(connection, job, now, "CANCEL", Reason.of("asks_cancel_by", user=user))

    def pause(self, job: str, is_paused: bool, now: datetime) -> None:
        """Request a pause or resume (idempotent). Raises Conflict if the job has ended."""
        with writing_in_turn(self._engine) as connection:
            row = _lock_pausable_job(connection, job, is_paused)
            if row.desired_paused != is_paused or (is_paused and not _is_pause_requested(connection, job)):
                update_desired_state(connection, job, desired_paused=is_paused)
                text = Reason.of("asks_pause" if is_paused else "asks_resume")
                add_event(connection, job, now, "PAUSE" if is_paused else "RESUME", text)

    def hold(self, job: str, is_held: bool) -> None:
        """Pause or resume a job without an event, unless a user has paused it. Raises Conflict if it has ended."""
        with writing_in_turn(self._engine) as connection:
            _lock_pausable_job(connection, job, is_held)
            if not _is_pause_requested(connection, job):
                update_desired_state(connection, job, desired_paused=is_held)

    def save(self, job: str, now: datetime, drill: int | None = None) -> None:
        """Request a checkpoint of the current step or a later one.

        `drill` is the requesting drill, or None for a user request. Raises Conflict if the job is not training.
        """
        with writing_in_turn(self._engine) as connection:
            row = _lock_open_job(connection, job, Reason.of("cannot_save"))
            if row.phase not in TRAINS:
                raise Conflict(Reason.of("checkpoint_not_training", job=job, phase=row.phase))
            step = row.step
            pending = row.desired_save
            if row.replaying_from is not None and pending is not None:
                # The job's step does not advance while steps are redone, and ranks ignore a repeated request.
                step = max(step, pending + 1)
            update_desired_state(connection, job, desired_save=step)
            text = Reason.of("asks_save", step=step or 0)
            if drill is not None:
                text = Reason.of("drill_checkpoint", drill=drill, step=step or 0)
            add_event(connection, job, now, "SAVE", text)

    def scale(
        self, job: str, ranks: int | None, now: datetime, user: str | None = None, check: PinCheck | None = None
    ) -> None:
        """Pin the rank count, or enable autoscaling with None. `user` is None for an operator.

        Raises InvalidFields if `check` refuses a new or higher pin. The checks of one team run one at a time.
        Raises Conflict if the job has ended, or if a user would change an operator's pin.
        """
        with writing_in_turn(self._engine) as connection:
            row = _lock_open_job(connection, job, Reason.of("cannot_scale"))
            is_pinned_by_operator = row.desired_ranks is not None and not row.is_pinned_by_user
            if user is not None and is_pinned_by_operator:
                raise Conflict(Reason.of("scale_operator_pin", job=job, ranks=in_ranks(row.desired_ranks)))
            is_raised = (ranks or 0) > (row.desired_ranks or 0)
            if check is not None and is_raised:
                team = lock_team(connection, row.team)
                if problem := check(team, load_commitments(connection, team.name, job)):
                    raise InvalidFields(field_error("ranks", ranks, problem))
            update_desired_state(connection, job, desired_ranks=ranks, is_pinned_by_user=user is not None)
            if ranks is None:
                text = Reason.of("unpinned")
            elif user is None:
                text = Reason.of("pinned", ranks=in_ranks(ranks))
            else:
                text = Reason.of("pinned_by", ranks=in_ranks(ranks), user=user)
            add_event(connection, job, now, "SCALE", text)

    def set_layout(self, job: str, layout: Layout, now: datetime) -> None:
        """Request a layout change (idempotent). Raises Conflict if the job has ended."""
        desired = layout.model_dump(mode="json")
        with writing_in_turn(self._engine) as connection:
            row = _lock_open_job(connection, job, Reason.of("cannot_change_layout"))
            if row.desired_layout != desired:
                update_desired_state(connection, job, desired_layout=desired)
                description = "auto" if layout.choice == "auto" else layout.cli_syntax
                add_event(connection, job, now, "LAYOUT", Reason.of("asks_layout", layout=description))

    def set_priority(self, job: str, priority: Priority, user: str, now: datetime) -> None:
        """Override a job's priority (idempotent). Raises NotFound, or Conflict if the job has ended."""
        with writing_in_turn(self._engine) as connection:
            row = _lock_open_job(connection, job, Reason.of("cannot_prioritize"))
            if (row.desired_priority or row.spec.get("priority", "normal")) != priority:
                update_desired_state(connection, job, desired_priority=priority)
                add_event(connection, job, now, "PRIORITY", Reason.of("asks_priority", priority=priority, user=user))

    def edit(self, job: str, labels: Mapping[str, str | None], note: str | None) -> None:
        """Set labels, remove those that are None, and replace the note unless it is None (idempotent)."""
        with writing_in_turn(self._engine) as connection:
            row = lock_job(connection, job)
            values: dict[str, Any] = {} if note in (None, row.note) else {"note": note}
            current = row.spec.get("labels", {})
            if labels and (merged := _merge_labels(current, labels)) != current:
                values["spec"] = row.spec | {"labels": merged}
                values["submitted_labels"] = current if row.submitted_labels is None else row.submitted_labels
            if values:
                update_desired_state(connection, job, **values)

    def leave(self, job: str, rank: int) -> None:
        """Request the graceful eviction of a rank (idempotent).

        Raises NotFound for an unknown rank, and Conflict if the job has ended.
        """
        with writing_in_turn(self._engine) as connection:
            row = _lock_open_job(connection, job, Reason.of("cannot_evict"))
            host = connection.scalar(sa.select(t.ranks.c.host).filter_by(job=job, rank=rank))
            if host is None:
                raise NotFound(Reason.of("rank_not_found", job=job, rank=rank, phase=row.phase))
            if host not in row.desired_leaving:
                update_desired_state(connection, job, desired_leaving=[*row.desired_leaving, host])

    @spending_reserve
    def use_link(self, nonce: str, now: datetime) -> bool:
        """Consume a one-time sign-in link. Return False if it was already used."""
        try:
            with writing_in_turn(self._engine) as connection:
                connection.execute(sa.delete(t.links).where(t.links.c.used < now - USED_LINK_RETENTION))
                connection.execute(sa.insert(t.links).values(nonce=nonce, used=now))
        except IntegrityError:
            return False
        return True

    def add_bundle(self, digest: str, size: int, now: datetime) -> None:
        """Register an uploaded bundle (idempotent)."""
        with suppress(IntegrityError), writing_in_turn(self._engine) as connection:
            connection.execute(sa.insert(t.bundles).values(digest=digest, size=size, created=now))

    def has_bundle(self, digest: str) -> bool:
        """Return whether the bundle has been uploaded."""
        with reading(self._engine) as connection:
            return connection.scalar(sa.select(t.bundles.c.digest).where(t.bundles.c.digest == digest)) is not None


def _merge_labels(current: Mapping[str, str], changes: Mapping[str, str | None]) -> dict[str, str]:
    """Apply label changes. Raises InvalidFields if the result exceeds the limits of a spec."""
    merged = {name: value for name, value in {**current, **changes}.items() if value is not None}
    if errors := list(check_labels(merged)):
        raise InvalidFields(*errors)
    try:
        check_storable(merged)
    except ValueError as error:
        raise InvalidFields(field_error("labels", None, Reason.from_error(error))) from error
    return merged


def insert_job(connection: Connection, job: str, spec: JobSpec, now: datetime, **columns: Any) -> None:
    """Add a job and its first event."""
    body = spec.dump_for_storage()
    connection.execute(
        sa.insert(t.jobs).values(
            id=job,
            name=spec.name,
            spec=body,
            created=now,
            changed=now,
            desired_run="run",
            phase=Phase.WAITING.value,
            metrics={},
            probe={},
            numeric_class={},
            is_tracked=False if spec.track else None,
            **columns,
            **columns_of("reason", SUBMITTED),
        )
    )
    ranks = in_ranks(spec.first_ranks)
    text = Reason.of("described", name=spec.name, ranks=ranks, shards=spec.micro_batch_count)
    if spec.script:
        text = Reason.of("described_script", name=spec.name, ranks=ranks, script=shlex.join(spec.script))
    add_event(connection, job, now, "SUBMITTED", text)


def _scope_key(key: str, owner: str) -> str:
    """Return the stored form of an owner's idempotency key. A header cannot contain the separator, a line break."""
    return key if owner == SHARED_USER else f"{owner}\n{hashlib.sha256(key.encode()).hexdigest()}"


def _find_by_key(connection: Connection, key: str, owner: str, spec: JobSpec | None) -> str | None:
    # Earlier releases stored the keys of both shared tokens without a scope.
    stored = [_scope_key(key, owner)]
    if owner == SHARED_OPERATOR:
        stored.append(key)
    wanted = sa.select(t.jobs.c.id, t.jobs.c.spec, t.jobs.c.submitted_labels).where(
        t.jobs.c.idempotency_key.in_(stored)
    )
    known = connection.execute(wanted.order_by(t.jobs.c.created)).first()
    if known is None:
        for form in stored:
            refuse_deleted_key(connection, form)
        return None
    if spec is not None and spec.labels == known.submitted_labels:  # a retry does not know of later edits
        spec = spec.model_copy(update={"labels": known.spec["labels"]})
    # Validation adds the defaults of fields that did not exist when the job was stored.
    if spec is not None and known.spec != spec.dump_for_storage() and JobSpec.model_validate(known.spec) != spec:
        raise Conflict(Reason.of("idempotency_other_spec", value=key, job=known.id))
    return str(known.id)


def _lock_open_job(connection: Connection, job: str, what: Reason) -> sa.Row[Any]:
    """Lock a job's row against concurrent requests and phase changes. Raises Conflict if it is ending or has ended."""
    row = lock_job(connection, job)
    if row.phase in OVER or row.desired_run == "cancel":
        raise Conflict(Reason.of("job_ending", job=job, phase=row.phase, what=what))
    return row


def _lock_pausable_job(connection: Connection, job: str, is_paused: bool) -> sa.Row[Any]:
    """Lock a job's row to pause or resume it. Raises Conflict if it is ending, or if a sweep controls it."""
    row = _lock_open_job(connection, job, Reason.of("cannot_pause" if is_paused else "cannot_resume"))
    if sweep := connection.scalar(sa.select(t.sweeps.trials.c.sweep).filter_by(job=job)):
        raise Conflict(Reason.of("sweep_controls_job", job=job, name=sweep))
    return row


def _is_pause_requested(connection: Connection, job: str) -> bool:
    """Return whether a user has requested a pause, and no resume since."""
    requests = sa.select(t.events.c.kind).where(t.events.c.job == job, t.events.c.kind.in_(("PAUSE", "RESUME")))
    return bool(connection.scalar(requests.order_by(t.events.c.id.desc()).limit(1)) == "PAUSE")


def update_desired_state(connection: Connection, job: str, **values: object) -> None:
    """Change columns of a job, and make the controller reload it."""
    connection.execute(
        sa.update(t.jobs).where(t.jobs.c.id == job).values(desired_version=t.jobs.c.desired_version + 1, **values)
    )


def add_event(connection: Connection, job: str, now: datetime, kind: str, text: Reason) -> None:
    """Append an event from outside the controller to a job's history."""
    generation = sa.select(t.jobs.c.generation).where(t.jobs.c.id == job).scalar_subquery()
    connection.execute(
        sa.insert(t.events).values(job=job, generation=generation, at=now, kind=kind, **columns_of("text", text))
    )
