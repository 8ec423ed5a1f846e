"""Jobs with accumulation groups and a two-level all-reduce on emulated NPUs, compared with NumPy bit for bit."""

from functools import reduce

import numpy as np
import pytest

from tests.numerics.devices.hccl_faults import PROGRAM, open_job
from tests.numerics.training.test_export import export
from tests.programs.elastic.linear_data import MICRO_BATCHES, draw_samples
from tests.support.ranks.runs import train
from workers.common.wire.protocol import Layout
from workers.numerics.rounding import rounded

pytestmark = [pytest.mark.mindspore, pytest.mark.timeout(900)]
GROUP_SIZE = 4
STEPS = 6
SPEC = {"program": "linear:build", "shards": MICRO_BATCHES, "shard_batch": 1, "shuffle": False}
SPEC |= {"accumulation_group_size": GROUP_SIZE}


def sum_step(gradients, group_size, store):
    """Add each group from left to right, and then the groups' sums in pairs."""

    def add(left, right):
        return store(left + right)

    sums = [reduce(add, store(gradients[at : at + group_size])) for at in range(0, len(gradients), group_size)]
    while len(sums) > 1:
        sums = [reduce(add, sums[at : at + 2]) for at in range(0, len(sums), 2)]
    return sums[0]


def train_in_numpy(group_size, store=np.asarray, average=lambda total, count: total * np.float32(1 / count)):
    weights = {}
    for layer, samples in enumerate(draw_samples()):
        epoch = [samples[at : at + MICRO_BATCHES] for at in range(0, len(samples), MICRO_BATCHES)]
        means = [average(sum_step(batch, group_size, store), len(batch)) for batch in (2 * epoch)[:STEPS]]
        weights[f"layers.{layer}.weight"] = reduce(np.subtract, means, np.float32(0)).tobytes()
    return weights


def read_weights(scratch):
    return {name: value.tobytes() for name, value in export(scratch).items()}


def kill_in_two_levels(job, witness, fraction=0):
    """Kill the last rank while a peer waits for it, and remove its replica."""
    job.wait_ready()
    members = [job.ranks[host] for host in job.hosts]
    victim = members[-1]
    order = {"victim": victim.report.pid, "moment": "blocked transfer", "fraction": fraction, "witness": witness}
    job.plan(order | {"witness_page": str(members[witness].process.folder / "phase")}, restores=not job.generation)
    job.wait(lambda: victim.exit is not None and len(job.read_log("recovered", job.generation)) == len(members) - 1)
    assert [entry["moment"] for entry in job.read_log("kill")] == ["blocked transfer"]
    assert len({entry["pid"] for entry in job.read_log("two levels", job.generation)}) == len(members)


@pytest.mark.parametrize(
    ("witness", "fraction", "gradients"),
    [(1, 0, "fp32"), pytest.param(2, 0.5, "bf16", marks=pytest.mark.endurance)],
    ids=["lane", "block in bf16"],
)
def test_a_kill_in_two_levels_and_other_layouts_give_the_weights_of_numpy(witness, fraction, gradients):
    with open_job(4, STEPS, compress={"gradients": gradients}, **SPEC) as job:
        kill_in_two_levels(job, witness, fraction)
        job.hosts.pop()
        job.hold(steps=1)
        job.hold(layout=Layout(weights=3))  # its rounds end within the groups
        assert len(job.finish()) == 1
        assert bool(job.read_log("continued group")) == (gradients == "fp32")
        store = rounded if gradients == "bf16" else np.asarray
        assert read_weights(job.scratch) == train_in_numpy(GROUP_SIZE, store) != train_in_numpy(1, store)


@pytest.mark.endurance
def test_weight_sharding_survives_a_kill_in_two_levels():
    with open_job(8, STEPS, devices=9, params={"mesh": 4}, **SPEC | {"accumulation_group_size": 2}) as job:
        job.hold(restores=True)
        job.hold(layout=Layout(weights=2))
        kill_in_two_levels(job, 3)
        job.replace_rank(7)
        assert len(job.finish()) == 1
        assert read_weights(job.scratch) == train_in_numpy(2)


@pytest.mark.endurance
@pytest.mark.parametrize(
    ("ranks", "spec"),
    [(2, {"execution": "graph"}), (3, {"layout": {"weights": 3}}), (2, {"audit": 1, "conformance": "on"})],
    ids=["graph", "weights", "checked"],
)
def test_cpus_give_the_weights_of_numpy(tmp_path, ranks, spec):
    result = train(PROGRAM, ranks, tmp_path, **SPEC | spec, steps=STEPS, resources={}, transport="auto").result
    assert [each.outcome for each in result.conformance] == ["passed" if "conformance" in spec else "skipped"]
    assert read_weights(tmp_path) == train_in_numpy(GROUP_SIZE, average=lambda total, count: total / np.float32(count))
