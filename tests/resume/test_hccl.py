"""Scripts that use MindSpore's own HCCL path, on the CANN emulator."""

import json
import re
from itertools import pairwise

import pytest

from tests.cann.node import create_node
from tests.cann.traces import Trace
from tests.resume.harness import Job, fork_servers
from workers.common.wire.devices import DEVICE_VARIABLE
from workers.common.wire.protocol import Cadence

pytestmark = pytest.mark.mindspore


@pytest.fixture
def node(tmp_path):
    return create_node(tmp_path)


@pytest.fixture
def job(tmp_path, node):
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


def count_waits_per_update(trace):
    """Return how often the host waited for the device between two updates of the optimizer's first parameter."""
    updates = [index for index, event in enumerate(trace.events) if event.call and "Momentum" in event.call.name]
    return [Trace(trace.events[begin:end]).synchronizations for begin, end in pairwise(updates[::4])]


def test_an_own_loop_is_recorded_without_a_wait_for_the_device_and_survives_a_kill(job, node):
    job.fields |= {"script": ("loop_on_hccl.py",), "checkpoint": Cadence(10, 0)}
    undisturbed = read_digests(job.run("kill", "end"))
    waits = [count_waits_per_update(trace) for trace in node.read_traces()]
    # A rank also waits if its peer is late, but that excuses only one of them.
    assert [*map(min, *waits)][:8] == [0] * 8
    assert all(each[9] for each in waits), "the checkpoint reads the device"
    assert job.run().points()[0] == "step-11"
    assert (read_digests(job), len(undisturbed)) == (undisturbed, 2)
    assert job.events[0].name_parts["kind"] == "heard_resume_proved"
