"""Placement and relaxed determinism on two Ray nodes with different instruction sets, in network namespaces."""

import os
from contextlib import contextmanager
from unittest.mock import patch

import psutil
import pytest

from api.cli.render import job_text
from tests.numerics.training.test_relaxed import MIXED, OLD_CPU, find_differences
from tests.support.e2e.jobs import lived, undisturbed, wait_gone, wait_ranks, wait_step
from tests.support.machines import HEAD, Machines
from tests.support.network import needs_root, switched
from workers.numerics.ledger import expected_ledger
from workers.numerics.sampling import Sampling

pytestmark = [pytest.mark.ray, pytest.mark.mindspore, pytest.mark.slow, pytest.mark.endurance, needs_root]
LONG = {"execution": "blocks", "steps": 50}


@contextmanager
def start_head(folder):
    with switched([HEAD, "new", "old"]) as addresses:
        cluster = Machines(folder, addresses)
        cluster.configure()
        try:
            cluster.up(HEAD)
            cluster.wait_nodes(1)
            yield cluster
        finally:
            cluster.muster.client.close()
            cluster.down()


@pytest.fixture(scope="module")
def muster(tmp_path_factory):
    """Start a node for two ranks with the native instruction sets, and one for one rank with older ones."""
    with start_head(tmp_path_factory.mktemp("machines")) as cluster:
        for count, (age, cpus, variables) in enumerate((("new", 2, {}), ("old", 1, OLD_CPU)), 2):
            with patch.dict(os.environ, variables | {"MUSTER_NODE_LABELS": f"age={age}", "MUSTER_NODE_NAME": age}):
                cluster.up(age, cpus)
            cluster.wait_nodes(count)
        yield cluster.muster


def list_ages(muster, job):
    """Return the name of each rank's node, which is also its `age` label, for every generation that trained."""
    return [sorted(generation["nodes"]) for generation in lived(muster, job)]


def wait_result(muster, job):
    ended = muster.client.wait(job, 400)
    assert ended["phase"] == "SUCCEEDED", ended["reason"]
    assert not {"JOIN_FAILED", "DIVERGENCE"} & set(muster.kinds(job))
    return ended["result"]


def test_nodes_show_their_type_class_and_labels(muster):
    one, other = (node["labels"] for node in muster.client.nodes() if node["name"] in ("new", "old"))
    assert one["cpu-type"] == other["cpu-type"]
    assert one["cpu-class"] != other["cpu-class"]
    assert (one["age"], other["age"]) == ("new", "old")


def test_strict_job_stays_in_its_class_and_labels_select_a_node(muster):
    strict = {"determinism": "strict", "execution": "blocks", "steps": 4}
    elastic = muster.submit(MIXED, **strict, ranks={"initial": 3, "min": 2, "max": 3})
    native = wait_result(muster, elastic)
    assert list_ages(muster, elastic) == [["new", "new"]]
    assert native["weights_sha256"] == undisturbed(MIXED, **strict)["weights_sha256"]
    assert "bitwise_reproducible" not in native

    placement = {"labels": {"age": "old"}, "device_types": muster.client.nodes()[0]["labels"]["cpu-type"].lower()}
    labelled = muster.submit(MIXED, **strict, placement=placement)
    assert wait_result(muster, labelled)["weights_sha256"] != native["weights_sha256"]
    assert list_ages(muster, labelled) == [["old"]]


def test_relaxed_job_spans_classes_and_survives_a_kill(muster, tmp_path):
    (tmp_path / "slow").write_text("3")
    job = muster.submit(MIXED, **LONG, params={"folder": str(tmp_path)}, ranks={"initial": 3, "min": 1, "max": 3})
    muster.client.scale(job, 3)  # or the elastic policy tries other sizes once the job has run for a minute
    wait_step(muster, job, 2)
    victim = next(row for row in muster.client.rows(job, "ranks") if row["node_name"] == "old")
    psutil.Process(victim["pid"]).kill()
    wait_gone(muster, job, victim["host"])
    wait_ranks(muster, job, 3)
    (tmp_path / "slow").unlink()
    result = wait_result(muster, job)
    assert list_ages(muster, job) == [["new", "new", "old"], ["new", "new"], ["new", "new", "old"]]
    assert muster.client.job(job)["faults"] == 1, [event["text"] for event in muster.client.rows(job, "events")]
    assert not find_differences(tmp_path)
    assert result["ledger"] == expected_ledger(Sampling(320, 4, 8, 0, False), LONG["steps"])
    assert result["bitwise_reproducible"] is False
    assert "not bitwise reproducible" in job_text(muster.client.job(job))
