"""The peak RSS of a rank in each layout, for a model whose weights and Adam's moments total 400 MB."""

from concurrent.futures import ThreadPoolExecutor, wait

import pytest

from benchmarks.recipe_jobs import read_peak_bytes
from service.settings import ROOT
from tests.support.fork_servers import SERVERS
from workers.common.storage.checkpoints.verifying import find
from workers.common.storage.folder import FolderStorage
from workers.local import LocalRun

pytestmark = [pytest.mark.mindspore, pytest.mark.endurance]
PROGRAM = ROOT / "tests" / "programs" / "large_state"
BLOCKS = 8
MOMENT_BYTES = 2 * BLOCKS * 4 * 1024 * 1024 * 4


def watch_peak(run):
    """Train to the end, and return the highest peak of any rank."""
    peak = 0
    with ThreadPoolExecutor(1) as pool:
        try:
            run.wait_all(("ready",))
            run.send_plan(1)
            training = pool.submit(run.wait_all, ("finished", "parked"), 1)
            while wait([training], 0.02).not_done:
                peak = max(peak, *(read_peak_bytes(rank.process.pid) for rank in run.ranks))
        finally:
            run.end()
    assert training.result() == "finished"
    assert peak
    return peak


def measure_peak(folder, ranks, blocks=BLOCKS, **layout):
    """Return the peak of a job that saves a checkpoint, and of one that restores it."""
    spec = {"name": "large", "program": "program:build", "shards": 2, "shard_batch": 8, "execution": "blocks"}
    spec |= {"params": {"blocks": blocks}, "layout": layout}
    first = watch_peak(LocalRun(spec | {"steps": 3}, PROGRAM, ranks, folder, SERVERS))
    run = LocalRun(spec | {"steps": 5}, PROGRAM, ranks, folder, SERVERS)
    run.below = find(FolderStorage(folder / "storage"), "local", None).number + 1
    second = watch_peak(run)
    assert run.ranks[0].report.restored.step == 3
    return max(first, second)


def test_four_model_parallel_ranks_each_need_a_third_of_the_memory(tmp_path):
    idle = measure_peak(tmp_path / "idle", 1, blocks=0)
    split = measure_peak(tmp_path / "split", 4, tensor=2, stages=2)
    assert split - idle <= 0.35 * (measure_peak(tmp_path / "single", 1) - idle)


def test_zero_1_on_two_ranks_saves_nearly_half_of_the_optimizer_state(tmp_path):
    replicated = measure_peak(tmp_path / "replicated", 2)  # RSS includes the all-reduce buffers of peers
    assert replicated - measure_peak(tmp_path / "zero-1", 2, optimizer=2) >= 0.4 * MOMENT_BYTES
