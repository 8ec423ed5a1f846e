"""A hung rank is detected, reported and replaced, without false positives among its peers."""

import os
import signal
import time
from pathlib import Path

import psutil
import pytest

from service.settings import load_settings
from tests.support.e2e.jobs import Json, held, lived, spin, undisturbed, wait_ranks, wait_step
from tests.support.eventually import eventually
from tests.support.messages import has_code, pattern
from tests.support.service_fixture import TINY, Muster, host_of
from workers.common.wire.activity import Activity, read_page
from workers.host.process import folder_of

pytestmark = [pytest.mark.ray, pytest.mark.mindspore]
TWO: Json = {"initial": 2, "min": 1, "max": 2}
THREE: Json = {"initial": 3, "min": 1, "max": 3}
SAMPLED = pytest.mark.sample(1, group="hangs")


def freeze(muster: Muster, job: str, *ranks: int) -> None:
    """Send SIGSTOP to some ranks, and wait until they are replaced."""
    before = muster.client.rows(job, "ranks")
    for rank in ranks:
        os.kill(before[rank]["pid"], signal.SIGSTOP)
    gone = {before[rank]["pid"] for rank in ranks}
    eventually(lambda: not gone & {row["pid"] for row in muster.client.rows(job, "ranks")}, 30)
    eventually(lambda: not any(psutil.pid_exists(pid) for pid in gone), 30)
    wait_ranks(muster, job, len(before))


def evidence(muster: Muster, job: str) -> list[str]:
    return [event["text"] for event in muster.client.rows(job, "events") if event["kind"] == "EVIDENCE"]


@pytest.mark.parametrize(
    ("size", "stops"),
    [pytest.param(TWO, [(0,)], marks=SAMPLED), pytest.param(THREE, [(0,), (0, 1)], marks=pytest.mark.endurance)],
)
def test_stopped_ranks_are_replaced(muster, tmp_path, size, stops):
    job = muster.submit(params=held(tmp_path, 0.1), ranks=size, epochs=18, budgets={"HANG": None})
    wait_step(muster, job, 3)
    for ranks in stops:
        freeze(muster, job, *ranks)
    (tmp_path / "held").unlink()
    ended = muster.client.wait(job, 300)
    assert ended["phase"] == "SUCCEEDED", ended["reason"]
    assert ended["steps_redone"] == 0
    assert all(row["is_in_place"] for row in lived(muster, job)[1:])
    causes = [row["cause"] for row in lived(muster, job) if row["outcome"] == "HANG"]
    assert has_code(causes[0], "hangs", rank=0, how=pattern("hangs_stopped"))
    assert "_run_step" in evidence(muster, job)[0], "the stack is reported"
    alone = undisturbed(TINY, epochs=18)
    assert {name: ended["result"][name] for name in alone} == alone


@pytest.mark.parametrize(
    ("fault", "code"),
    [
        pytest.param("deadlock", "hangs_idle", marks=pytest.mark.endurance),
        pytest.param("spin", "hangs_busy", marks=SAMPLED),
    ],
)
@pytest.mark.cluster
def test_a_rank_that_hangs_in_user_code_is_replaced(muster: Muster, tmp_path: Path, fault: str, code: str) -> None:
    job = muster.submit(params={"fault": fault, "folder": str(tmp_path)}, epochs=6, limits={"step": 6}, pace_ms=10)
    ended = muster.client.wait(job, 300)
    assert ended["phase"] == "SUCCEEDED", ended["reason"]
    hung = [row for row in lived(muster, job) if row["outcome"] == "HANG"]
    assert len(hung) == 1
    assert has_code(hung[0]["cause"], code)
    assert any("transform" in text for text in evidence(muster, job)), "the hang location is reported"
    if fault == "spin":
        assert "round and round" in evidence(muster, job)[0], "and what it wrote last"
    alone = undisturbed(TINY, epochs=6)
    assert {name: ended["result"][name] for name in alone} == alone


@pytest.mark.endurance
def test_a_rank_that_hangs_in_a_save_is_replaced(muster: Muster, tmp_path: Path) -> None:
    params = {"fault": "disk", "folder": str(tmp_path)}
    job = muster.submit(params=params, epochs=6, limits={"step": 2}, checkpoint={"every_steps": 5}, pace_ms=10)
    ended = muster.client.wait(job, 300)
    assert ended["phase"] == "SUCCEEDED", ended["reason"]
    hung = [row for row in lived(muster, job) if row["outcome"] == "HANG"]
    assert [has_code(row["cause"], "hangs_in", phase="save") for row in hung] == [True]
    assert any("write_piece" in text for text in evidence(muster, job)), "the blocking call is reported"
    alone = undisturbed(TINY, epochs=6)
    assert {name: ended["result"][name] for name in alone} == alone


@pytest.mark.endurance
def test_shared_stall_is_not_a_rank_hang(muster: Muster, tmp_path: Path) -> None:
    params = {"fault": "storage", "folder": str(tmp_path)}
    job = muster.submit(params=params, ranks=TWO, shards=2, epochs=10, limits={"step": 4}, pace_ms=100)
    wait_step(muster, job, 10)
    scratch = load_settings(muster.home).scratch
    pages = [folder_of(scratch, job, row["host"]) / "phase" for row in muster.client.rows(job, "ranks")]
    seen = max(read_page(page)[1] for page in pages)

    def have_both_begun() -> bool:
        """Return whether both ranks have just fetched a new step's micro-batch, and so will fetch the next together."""
        (one, at), (other, too) = (read_page(page)[:2] for page in pages)
        return one is other is Activity.COMPUTE and at == too > seen

    spin(have_both_begun, 30)
    (tmp_path / "away").touch()
    time.sleep(12)
    (tmp_path / "away").unlink()
    ended = muster.client.wait(job, 300)
    assert ended["phase"] == "SUCCEEDED", ended["reason"]
    assert len(lived(muster, job)) == 1


BLOCKING_PROGRAM = """
import itertools, os, threading
import numpy as np
from mindspore import nn

def build(ctx):
    reads = itertools.count()
    blocks = os.path.exists(ctx.params["gate"])

    def load(item, rng):
        if next(reads) == 200 and blocks:
            threading.Event().wait()
        return item

    x = np.sin(np.arange(4096, dtype=np.float32)).reshape(-1, 4)
    return ctx.Program(network=nn.Dense(4, 1), loss=nn.MSELoss(), optimizer=lambda p: nn.SGD(p, 0.01),
                       dataset=(x, x[:, :1] ** 2), transform=load, prefetch=False)
"""


@pytest.mark.endurance
def test_a_job_whose_ranks_all_deadlock_is_stalled_and_restarts(muster, tmp_path):
    code = tmp_path / "code"
    code.mkdir()
    (code / "program.py").write_text(BLOCKING_PROGRAM)
    (code / "job.yaml").write_text("{name: blocks, program: 'program:build', micro_batch_size: 8, shards: 2}")
    gate = tmp_path / "gate"
    gate.touch()
    job = muster.submit(code, params={"gate": str(gate)}, ranks=TWO, steps=50, limits={"step": 2})
    eventually(lambda: muster.client.job(job)["is_stalled"], 300)
    gate.unlink()
    ended = muster.client.wait(job, 300)
    assert ended["phase"] == "SUCCEEDED", ended["reason"]
    assert [row["outcome"] for row in lived(muster, job)] == ["HANG", "FINISHED"]
    assert ended["stalled_seconds"] > 20
    assert "load (program.py" in evidence(muster, job)[0]


@pytest.mark.endurance
def test_long_evaluation_is_not_a_hang(muster: Muster) -> None:
    job = muster.submit(params={"fault": "long"}, epochs=2, evaluate_every=4, limits={"step": 2})
    ended = muster.client.wait(job, 300)
    assert ended["phase"] == "SUCCEEDED", ended["reason"]
    assert len(lived(muster, job)) == 1


@pytest.mark.endurance
def test_rank_death_behind_an_unresponsive_host_is_detected(muster: Muster) -> None:
    """The rank has no peer and its host is stopped, so neither can report the death."""
    job = muster.submit(pace_ms=40, epochs=None, steps=200, ranks={"initial": 1, "min": 1, "max": 1})
    wait_step(muster, job, 25)
    (row,) = muster.client.rows(job, "ranks")
    host_of(row["pid"]).suspend()
    os.kill(row["pid"], signal.SIGKILL)
    ended = muster.client.wait(job, 300)
    assert ended["phase"] == "SUCCEEDED", ended["reason"]
    first, second = lived(muster, job)
    assert has_code(first["cause"], "rank_gone")
    assert second["from_step"] >= 20


@pytest.mark.endurance
def test_rank_keeps_training_while_its_host_is_unresponsive(muster: Muster) -> None:
    """An unreachable host is not dead: nothing restarts, and its buffered records are not lost."""
    job = muster.submit(pace_ms=100, epochs=None, steps=300, ranks=TWO)
    wait_step(muster, job, 10)
    host = host_of(muster.client.rows(job, "ranks")[1]["pid"])
    host.suspend()
    before = muster.client.job(job)["step"]
    time.sleep(25)
    assert muster.client.job(job)["step"] > before + 40
    host.resume()
    ended = muster.client.wait(job, 300)
    assert ended["phase"] == "SUCCEEDED", ended["reason"]
    assert len(lived(muster, job)) == 1
