"""Repartitioning gives a straggler a smaller partition without changing the weights."""

import json
from pathlib import Path
from typing import Any

import pytest

from tests.support.builders import write
from tests.support.e2e.jobs import lived, undisturbed, wait_step
from tests.support.eventually import eventually
from tests.support.service_fixture import Muster

pytestmark = [pytest.mark.ray, pytest.mark.mindspore, pytest.mark.endurance]
CHAIN = """
import os, time
import numpy as np
from mindspore import nn

def build(ctx):
    def delay(item, rng):
        # Competing for a core would slow the rank only on an otherwise idle machine.
        if os.path.exists(f"{ctx.params['folder']}/slow-{os.getpid()}"):
            time.sleep(0.003)
        return item

    cells = [nn.SequentialCell(nn.Dense(768, 768), nn.ReLU()) for _ in range(8)]
    samples = np.random.default_rng(3).standard_normal((2048, 768)).astype(np.float32)
    return ctx.Program(
        network=nn.SequentialCell(*cells, nn.Dense(768, 4)), loss=nn.CrossEntropyLoss(), transform=delay,
        optimizer=lambda parameters: nn.SGD(parameters, 0.01), dataset=(samples, (samples.sum(1) > 0).astype(np.int32)),
    )
"""
SPEC: dict[str, Any] = {"name": "chain", "program": "program:build", "shards": 4, "shard_batch": 64, "steps": 200}


def is_second_stage_slower(muster: Muster, job: str) -> bool:
    first, second = map(int, (lived(muster, job)[-1]["layout"]["speeds"] or "1-1").split("-"))
    return second < 0.7 * first


def test_a_slow_rank_gets_fewer_cells(muster: Muster, tmp_path: Path) -> None:
    code = write(tmp_path / "chain", program=CHAIN)
    (code / "job.yaml").write_text(json.dumps(SPEC | {"params": {"folder": str(tmp_path)}}))
    job = muster.submit(code, layout={"stages": 2}, balance="measured", scaling={"patience": 2})
    wait_step(muster, job, 10)
    (marker := tmp_path / f"slow-{muster.client.rows(job, 'ranks')[1]['pid']}").touch()
    eventually(lambda: is_second_stage_slower(muster, job), 60)
    marker.unlink()
    ended = muster.client.wait(job, 300)
    assert (ended["phase"], ended["steps_redone"]) == ("SUCCEEDED", 0), ended["reason"]
    alone = undisturbed(code)
    assert {name: ended["result"][name] for name in alone} == alone
