"""The cost profile of ResNet-50 agrees with published figures."""

import subprocess
import sys
from pathlib import Path

import msgspec
import pytest

from service.planning.layouts import choices
from service.planning.needs import Needs
from service.settings import ROOT
from workers.common.local_spec import checked, read_spec, work_of
from workers.common.wire.costs import Survey
from workers.common.wire.protocol import encode

pytestmark = [pytest.mark.mindspore]
PROGRAM = """
import mindcv
import numpy as np
from mindspore import nn

def build(ctx):
    side, images = ctx.params["side"], ctx.params["images"]
    return ctx.Program(
        network=mindcv.create_model("resnet50", num_classes=10),
        loss=nn.CrossEntropyLoss(),
        optimizer=lambda parameters: nn.Adam(parameters, 0.002),
        dataset=(np.ones((images, 3, side, side), np.float32), np.zeros(images, np.int32)),
    )
"""
JOB = "{name: resnet, program: 'program:build', shards: 1, steps: 1, shard_batch: %d, params: {side: %d, images: %d}}"


def needs(folder: Path, side: int, images: int) -> Needs:
    """Profile the network as `muster plan` does, without contention, and return the memory of one rank."""
    (folder / "program.py").write_text(PROGRAM)
    (folder / "job.yaml").write_text(JOB % (images, side, images))
    work = work_of(checked(read_spec(folder, ()), 1), folder, 0, str(folder))
    words = [sys.executable, "-m", "workers.rank.profiling.cost_profile", "--of-work"]
    ended = subprocess.run(words, cwd=ROOT, input=encode(work), capture_output=True, check=False, timeout=1500)
    assert ended.returncode == 0, ended.stdout
    (only,) = choices(msgspec.json.decode(ended.stdout, type=Survey), 1)
    return only.needs


@pytest.mark.endurance
def test_weights_and_gradients_take_94_mb_each(tmp_path: Path) -> None:
    """With ten classes; with ImageNet's thousand it has 102. Batch norm's statistics are 0.2 MB more."""
    found = needs(tmp_path, 32, 2)
    assert found.weights == found.gradients == 4 * 23_528_522
    assert found.optimizer == pytest.approx(2 * found.weights + 4 * 53_120, rel=1e-6), "Adam's, and the statistics"


@pytest.mark.endurance
def test_activations_of_32_images_exceed_one_gigabyte(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ONEDNN_MAX_CPU_ISA", "AVX2")  # avoids a slow kernel; see docs/decisions/runtime.md
    assert 1e9 < needs(tmp_path, 224, 32).activations < 4e9
