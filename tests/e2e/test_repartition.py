"""Repartitioning gives a straggler a smaller partition without changing the weights."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.builders import write
from tests.e2e.jobs import lived, undisturbed, wait_step
from tests.eventually import eventually
from tests.service_fixture import Muster

pytestmark = [pytest.mark.ray, pytest.mark.mindspore, pytest.mark.endurance]
CHAIN = """
import numpy as np
from mindspore import nn

def build(ctx):
    cells = [nn.SequentialCell(nn.Dense(768, 768), nn.ReLU()) for _ in range(8)]
    samples = np.random.default_rng(3).standard_normal((2048, 768)).astype(np.float32)
    return ctx.Program(
        network=nn.SequentialCell(*cells, nn.Dense(768, 4)), loss=nn.CrossEntropyLoss(),
        optimizer=lambda parameters: nn.SGD(parameters, 0.01), dataset=(samples, (samples.sum(1) > 0).astype(np.int32)),
    )
"""
SPEC: dict[str, Any] = {"name": "chain", "program": "program:build", "shards": 4, "shard_batch": 64, "steps": 400}


@contextmanager
def slowed(pid: int, others: int = 2) -> Iterator[None]:
    """Pin a process to one core that it shares with competing processes."""
    core = {0}
    for thread in Path(f"/proc/{pid}/task").iterdir():
        os.sched_setaffinity(int(thread.name), core)
    spinning = [subprocess.Popen([sys.executable, "-c", "while True: pass"]) for _ in range(others)]
    try:
        for process in spinning:
            os.sched_setaffinity(process.pid, core)
        yield
    finally:
        for process in spinning:
            process.kill()
            process.wait()


def test_a_slow_rank_gets_fewer_cells(muster: Muster, tmp_path: Path) -> None:
    code = write(tmp_path / "chain", program=CHAIN)
    (code / "job.yaml").write_text(json.dumps(SPEC))
    job = muster.submit(code, layout={"stages": 2}, balance="measured", scaling={"patience": 2})
    wait_step(muster, job, 10)
    with slowed(muster.client.rows(job, "ranks")[1]["pid"]):
        speeds = eventually(lambda: lived(muster, job)[-1]["layout"]["speeds"], 120)
    first, second = map(int, str(speeds).split("-"))
    assert second < 0.7 * first
    ended = muster.client.wait(job, 300)
    assert (ended["phase"], ended["steps_redone"]) == ("SUCCEEDED", 0), ended["reason"]
    alone = undisturbed(code)
    assert {name: ended["result"][name] for name in alone} == alone
