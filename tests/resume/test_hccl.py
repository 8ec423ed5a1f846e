"""Scripts that use MindSpore's own HCCL path, on the CANN emulator."""

import json
import re

import pytest

from tests.cann.node import create_node
from tests.resume.harness import Job, fork_servers
from workers.common.wire.devices import DEVICE_VARIABLE

pytestmark = pytest.mark.mindspore


@pytest.fixture
def job(tmp_path):
    node = create_node(tmp_path)

    def select_npu(rank):
        return node.variables | {DEVICE_VARIABLE: "npu", "ASCEND_RT_VISIBLE_DEVICES": str(rank)}

    with fork_servers(tmp_path / "forks") as servers:
        yield Job(servers, tmp_path, "", 2, variables=select_npu, npu=1.0, script=("on_hccl.py",))


def test_a_jit_step_that_has_run_updates_the_restored_parameters(tmp_path):
    variables = create_node(tmp_path).variables | {DEVICE_VARIABLE: "npu", "ASCEND_RT_VISIBLE_DEVICES": "0"}
    with fork_servers(tmp_path / "forks") as servers:
        undisturbed, killed = (
            Job(servers, tmp_path / name, "warm_loop", variables=lambda rank: variables, npu=1.0) for name in "ab"
        )
        assert killed.run("kill", "0/step-4").run().points()[0] == "0/step-3"
        assert killed.files() == undisturbed.run().files()
    assert json.loads(killed.files()["result-0.json"])["updates"] == 7


def read_digests(job):
    """Return (rank, digest of all parameters, digest of the trainable ones) for each completed training call."""
    return sorted(re.findall(r"TRAINED (\d) (\w{64}) (\w{64})", job.log.read_text()))


def test_collectives_match_numpy_and_a_killed_script_resumes_to_the_undisturbed_weights(job):
    undisturbed = read_digests(job.run("kill", "1/step-4"))
    [(_, first, first_trained), (_, second, second_trained)] = undisturbed
    assert first_trained == second_trained
    assert first != second, "each rank has its own batch statistics"
    assert job.run().points()[0] == "1/step-3"
    assert read_digests(job) == sorted(2 * undisturbed)
    assert [json.loads(job.files()[f"result-{rank}.json"])["updates"] for rank in range(2)] == [6, 6]
