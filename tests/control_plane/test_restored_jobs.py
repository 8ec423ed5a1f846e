"""A job that trained on after a backup resumes from its latest checkpoint when that backup is restored."""

from random import Random

import pytest
import sqlalchemy as sa

from service.install.restore import RestoreOptions, restore_backup
from service.settings import Settings
from service.store import tables as t
from service.store.engine import reading
from service.store.job_state.requests import RequestStore
from service.store.recovery.backup import back_up
from tests.control_plane.run import Run
from tests.control_plane.simulation import databases
from tests.support.builders import spec
from workers.common.storage.checkpoints.lineage import Checkpoint, read_lineage, select_valid_checkpoints


def advance_until(run, phase):
    for _ in range(60):
        run.advance()
        if run.phases["mine"] == phase:
            return
    raise AssertionError(f"the job is {run.phases['mine']}, not {phase}")


def pause_after_training(run):
    """Return the step of the latest valid checkpoint."""
    RequestStore(run.engine).pause("mine", False, run.now)
    advance_until(run, "RUNNING")
    run.advance(3)
    RequestStore(run.engine).pause("mine", True, run.now)
    advance_until(run, "WAITING")
    return max(
        item.step
        for item in select_valid_checkpoints(read_lineage(run.world.storage, "mine"))
        if isinstance(item, Checkpoint)
    )


def stop(run):
    run.controller.close()
    run.engine.dispose()


@pytest.mark.slow
@pytest.mark.parametrize("phase", ["LAUNCHING", "RUNNING"])
def test_a_restored_job_resumes_from_the_latest_checkpoint(phase):
    with databases() as home:
        (settings := Settings(home=home)).save()
        run = Run(home, Random(1), jobs=["mine"])
        RequestStore(run.engine).submit("mine", spec(ranks={"initial": 1, "max": 1}, steps=1_000_000), run.now)
        advance_until(run, phase)
        back_up(settings, home / "archive")
        latest = max(pause_after_training(run) for _ in range(3))
        stop(run)
        restore_backup(home, home / "archive", RestoreOptions(), run.now)
        run = Run(home, Random(1), now=run.now, jobs=["mine"])
        advance_until(run, "WAITING")
        assert pause_after_training(run) > latest
        with reading(run.engine) as connection:
            restarts = sa.select(sa.func.max(t.generations.c.from_step)).where(t.generations.c.seal.is_not(None))
            assert connection.scalar(restarts) == latest
        stop(run)
