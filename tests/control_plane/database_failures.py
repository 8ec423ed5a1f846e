"""A kind of schedule in which the database fails in each of several ways, twice, while jobs train and rescale.

The simulation runs on SQLite. tests/unit/service/store/test_postgres_failures.py shows that PostgreSQL's failures reach
the controller as the same errors.
"""

import math
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from datetime import timedelta
from typing import Any

import sqlalchemy as sa
from sqlalchemy import Connection, Engine, event

from service.cluster.names import HostName
from service.control.state.job import TERMINAL
from service.errors import LeaseLost, StoreUnavailable
from service.store import tables as t
from service.store.engine import reading
from service.store.job_state.requests import RequestStore
from tests.control_plane.run import Controller, Crash, Run
from tests.support.builders import spec
from tests.support.databases import FILES
from workers.common.spec.model import FAILURES
from workers.common.storage.checkpoints.lineage import Checkpoint, read_lineage, select_valid_checkpoints
from workers.common.wire.reports import Failure, Record

BAD_TEXT = "unknown label: c\0a\0t\udc80"
JOB = "j0"


def database_failures(run: Run) -> None:
    """Apply each failure twice, in a random order. The job must keep training, without a retry or an older state."""
    checkpoint = {"every_steps": 3, "every_seconds": 0, "keep": 100}  # a failover would revive the rows of deleted ones
    run.jobs.append(JOB)
    made = spec(steps=1_000_000, checkpoint=checkpoint, ranks={"initial": 2, "min": 1, "max": 3})
    RequestStore(run.engine).submit(JOB, made, run.now)
    failures = 2 * [_refuse_writes, _disconnect, _vanish_in_transaction, _lose_commits, _log_bad_text]
    run.random.shuffle(failures)
    _pass(run, run.random.randint(1, 4))
    for failure in failures:
        run.log.append(failure.__name__)
        failure(run)
    step = _find_highest_step(run)
    _wait_until(run, lambda: _find_highest_step(run) > step and run.trains(JOB) > 0)
    _check_generations(run)
    _raise_bad_text(run)


def _refuse_writes(run: Run) -> None:
    """Make the database read-only for longer than any timeout."""

    def set_read_only(raw: Any, *_: Any) -> None:
        raw.execute("PRAGMA query_only = ON")  # as in PostgreSQL, the connection stays so

    _rescale(run)
    with _listening(run, "checkout", set_read_only):
        _pass(run, 2, seconds=3600)
    _pass(run, 1)


def _disconnect(run: Run) -> None:
    """Break a connection just before or after a commit, so that the controller does not know its outcome."""
    left = run.random.randint(0, 2)

    def break_connection(connection: Connection) -> None:
        nonlocal left
        left -= 1
        if left < 0:
            _end_transaction(run, connection)
            raise sa.exc.OperationalError("COMMIT", None, sqlite3.OperationalError("the connection was lost"))

    _rescale(run)
    with _listening(run, "commit", break_connection, only_writes=True):
        _pass(run, 1)


def _vanish_in_transaction(run: Run) -> None:
    """Let the leader vanish at a commit. Its successor gets the lock when the server has timed it out."""

    def vanish(connection: Connection) -> None:
        _end_transaction(run, connection)
        raise Crash

    _rescale(run)
    with _listening(run, "commit", vanish, only_writes=True):
        _pass(run, 1, seconds=5)  # the heartbeat is due
    assert run.controller is None, "the leader wrote nothing"
    _pass(run, 1, seconds=15)


def _end_transaction(run: Run, connection: Connection) -> None:
    raw: Any = connection.connection.driver_connection
    run.random.choice((raw.commit, raw.rollback))()


def _lose_commits(run: Run) -> None:
    """Fail over to a standby that has missed a rescale, a restart, a change of leader or a submission."""
    missed = run.random.choice(("rescale", "restart", "leaders", "submission"))
    run.log.append(missed)
    before = _list_kept_hosts(run)
    with losing_commits(run):
        _change_unreplicated(run, missed)
    if not before <= _list_kept_hosts(run):  # the recovery from an earlier failover may be among the lost commits
        run.log.append("restart")
    if run.random.random() < 0.5:
        replace_leader(run)
    _pass(run, 1, seconds=11)


def _list_kept_hosts(run: Run) -> set[HostName]:
    ending = {name for name, _ in run.world.pending}
    return {name for name, host in run.world.hosts.items() if name.job == JOB and host.is_well} - ending


@contextmanager
def losing_commits(run: Run) -> Iterator[None]:
    """Undo the commits of the block in both databases."""
    with closing(sqlite3.connect(":memory:")) as truth, closing(sqlite3.connect(":memory:")) as bulk:
        standby = {FILES["truth"]: truth, FILES["bulk"]: bulk}
        for name, copy in standby.items():
            with closing(sqlite3.connect(run.folder / name)) as primary:
                primary.backup(copy)
        yield
        for name, copy in standby.items():
            with closing(sqlite3.connect(run.folder / name)) as primary:
                copy.backup(primary)
    run.steps.clear()  # the job's row has gone back


def _change_unreplicated(run: Run, change: str) -> None:
    requests = RequestStore(run.engine)
    if change == "submission":
        requests.submit(f"lost{len(run.log)}", spec(ranks={"initial": 1, "max": 1}, steps=1_000_000), run.now)
    elif change == "restart":
        requests.pause(JOB, True, run.now)
        _wait_until(run, lambda: run.phases[JOB] == "WAITING")
        requests.pause(JOB, False, run.now)
    else:
        for _ in range(2 if change == "leaders" else 0):
            replace_leader(run)
            run.controller = run.begin()
        _rescale(run)
    _pass(run, run.random.randint(1, 4))


def _log_bad_text(run: Run) -> None:
    """Let the ranks report invalid characters. The next failure coincides with their collection."""
    for host in run.world.hosts.values():
        host.outbox.add((Record("line", 1, 0, BAD_TEXT, 0.0), Record("reading", 1, 0, BAD_TEXT, math.nan)))


def _raise_bad_text(run: Run) -> None:
    """Let the ranks raise an error with invalid characters, which must fail the job."""

    def raise_until_ended() -> bool:
        for name, host in run.world.hosts.items():
            if name.job == JOB and host.is_well:
                host.update_report(state="failed", failure=Failure("step", f"ValueError: {BAD_TEXT}", BAD_TEXT, 0))
        return run.phases[JOB] in TERMINAL

    _wait_until(run, raise_until_ended)
    with reading(run.engine) as connection:
        row = connection.execute(sa.select(t.jobs).filter_by(id=JOB)).one()
    assert "unknown label: c\ufffda\ufffdt\ufffd" in row.reason, row.reason
    assert "\0" not in row.failure["traceback"]


def _check_generations(run: Run) -> None:
    """Check that no number was used twice, and that the job resumes from its latest checkpoint."""
    with reading(run.engine) as connection:
        rows = connection.execute(sa.select(t.generations).filter_by(job=JOB).order_by(t.generations.c.number)).all()
    lineage = read_lineage(run.world.storage, JOB)
    saved = [(entry.generation, entry.step) for entry in lineage if isinstance(entry, Checkpoint)]
    assert saved == sorted(saved), f"a generation or a step went back: {saved}"
    valid = select_valid_checkpoints(lineage)
    assert len(valid) == len(saved), "a seal has voided a checkpoint"
    live = next(row for row in reversed(rows) if row.state == "LIVE")
    earlier = max((step for generation, step in saved if generation < live.number), default=0)
    assert live.from_step >= earlier, f"generation {live.number} began at step {live.from_step}, below {earlier}"
    if "restart" not in run.log and "rescale" not in run.log and "leaders" not in run.log:
        assert not [row.outcome for row in rows if row.outcome in FAILURES], "an outage has cost a retry"


def _find_highest_step(run: Run) -> int:
    return max((step for job, step in run.world.done if job == JOB), default=0)


def _rescale(run: Run) -> None:
    RequestStore(run.engine).scale(JOB, run.random.choice([n for n in (1, 2, 3) if n != run.trains(JOB)]), run.now)


def replace_leader(run: Run) -> None:
    if run.controller is not None:
        run.controller.close()
        run.controller = None


@contextmanager
def _listening(run: Run, name: str, listener: Callable[..., None], *, only_writes: bool = False) -> Iterator[None]:
    """Call a listener for an event of the leader's engines."""

    def call(target: Any, *arguments: Any) -> None:
        if not only_writes or target.get_execution_options().get("muster_writes"):
            listener(target, *arguments)

    leader: Controller = run.controller or run.begin()
    run.controller = leader
    engines: list[Engine] = [leader.engine, leader.bulk]
    for engine in engines:
        event.listen(engine, name, call)
    try:
        yield
    finally:
        for engine in engines:
            event.remove(engine, name, call)


def _pass(run: Run, turns: int, seconds: float = 1.1) -> None:
    """Run iterations, and handle errors as the controller's process does."""
    for _ in range(turns):
        for host in run.world.hosts.values():
            if not host.has_tree:
                host.plan = None  # the fake identifies a plan by its number, which is reused if it has left no trace
        _forget_lost_launch(run)
        run.world.advance()
        run.now += timedelta(seconds=seconds)
        try:
            with suppress(StoreUnavailable):
                run.turn()
        except LeaseLost:
            replace_leader(run)


def _forget_lost_launch(run: Run) -> None:
    """Drop the steps of a lost launch whose number a restart reuses, which `check_redone` would take for its own."""
    if run.phases.get(JOB) != "LAUNCHING":
        return
    with reading(run.engine) as connection:
        number = connection.scalar(sa.select(t.jobs.c.generation).filter_by(id=JOB))
    ranks = (host.rank for name, host in run.world.hosts.items() if name.job == JOB and host.has_tree)
    if all(rank.generation < number for rank in ranks):
        for (job, _), generations in run.world.done.items():
            generations -= {each for each in generations if job == JOB and each >= number}


def _wait_until(run: Run, is_done: Callable[[], bool]) -> None:
    for _ in range(40):
        if is_done():
            return
        _pass(run, 1, seconds=2.0)
    raise AssertionError(f"no progress: {run.phases}")
