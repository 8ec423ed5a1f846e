"""The HCCL checks of `muster doctor` on emulated NPUs, and their effect on `transport: auto`."""

import os
import shutil
from tempfile import TemporaryDirectory

import pytest

from api.doctor.hccl import CHECKS
from api.doctor.jobs import PROGRAM, WORKLOAD
from tests.cann.node import create_node
from tests.support.acceptance import Outcome, run_doctor
from tests.support.eventually import eventually
from tests.support.machines import HEAD, machines
from tests.support.messages import has_code
from tests.support.network import needs_root
from workers.common.wire.hccl import COMMANDS
from workers.host.hccl import MACHINE_VARIABLE
from workers.local import run_local

pytestmark = [pytest.mark.mindspore, pytest.mark.ray, pytest.mark.endurance]
MEMORY_GIB = 1
"""Small devices make the doctor scale its tensors down."""
JOB = PROGRAM | {"resources": {"npu": 1}, "execution": "blocks", "conformance": "off", "steps": 12, "pace_ms": 250}


def use_node(folder, **options):
    node = create_node(folder, memory_gib=MEMORY_GIB, tracing=False, **options)
    os.environ |= node.variables | {"MUSTER_HOME": str(folder / "home")}
    return node


def check_node(folder):
    return run_doctor(folder, "--device npu --check hccl", MUSTER_HOME=os.environ["MUSTER_HOME"])


def explain_transport(scratch, ranks=2, **changes):
    """Train locally with `transport: auto`, and return the event about the transport."""
    records = run_local(JOB | changes, WORKLOAD, ranks, scratch).records
    [text] = (record.name for record in records if record.kind == "transport")
    return text


def assert_passed(ended, code):
    assert ended.code == 0, ended.report
    assert [name for name in CHECKS if name not in ended.list_checks("ok")] == ["hccl_speed"], ended.report
    assert has_code(ended.rows["hccl_speed"][1], "doctor_speed_inconclusive")
    assert has_code(ended.rows["hccl_record"][1], code)
    for degree in ("tensor", "stages", "weights", "optimizer"):
        assert f"{degree}=2" in ended.rows["hccl_weights"][1]


def test_auto_uses_hccl_from_a_pass_until_a_failure(tmp_path):
    node = use_node(tmp_path)
    assert has_code(explain_transport(tmp_path / "before"), "hccl_unchecked", command=COMMANDS["node"])

    assert_passed(check_node(tmp_path / "pass"), "doctor_record_node")
    text = explain_transport(tmp_path / "passed", layout={"tensor": 2})
    assert has_code(text, "transport_checked")
    assert not has_code(text, "transport_host_waits")

    node.inject("hccl_setup_fails")
    ended = check_node(tmp_path / "failure")
    assert (ended.code, ended.list_checks("BAD")) == (1, ["hccl_start"]), ended.report
    assert has_code(ended.rows["hccl_start"][1], "hccl_setup_failed")
    node.repair()
    assert has_code(explain_transport(tmp_path / "failed"), "hccl_failed", names="hccl_start")


def test_a_server_that_refuses_a_rank_count_passes_with_the_others(tmp_path):
    use_node(tmp_path, devices=4, rank_counts=(2, 4))
    ended = check_node(tmp_path / "run")
    assert_passed(ended, "doctor_record_node")
    assert has_code(ended.rows["hccl_weights"][1], "doctor_shapes_refused", shapes="ranks=3")
    assert has_code(ended.rows["hccl_record"][1], "doctor_record_counts", counts="2, 4")
    assert has_code(explain_transport(tmp_path / "three", 3), "hccl_other_rank_count", counts="2, 4")


def test_a_node_that_cannot_abort_a_compute_stream_passes_without_stream_waits(tmp_path):
    node = use_node(tmp_path)
    for device in range(2):
        node.inject("compute_abort_fails", device)
    ended = check_node(tmp_path / "run")
    assert ended.code == 0, ended.report
    assert has_code(ended.rows["hccl_abort"][1], "doctor_abort_failed")
    assert has_code(ended.rows["hccl_kill"][1], "doctor_kill_passed", exited="0")
    assert has_code(explain_transport(tmp_path / "tensor", layout={"tensor": 2}), "transport_host_waits")


def test_a_corrupt_transfer_fails_the_start(tmp_path):
    use_node(tmp_path).inject("hccl_flip")
    ended = check_node(tmp_path / "run")
    assert (ended.code, ended.list_checks("BAD")) == (1, ["hccl_start"]), ended.report
    assert has_code(ended.rows["hccl_start"][1], "hccl_wrong_bytes")
    assert has_code(ended.rows["hccl_record"][1], "doctor_record_revoked")


@needs_root
def test_the_checks_run_across_two_nodes(tmp_path):
    with TemporaryDirectory(dir="/tmp") as sockets, machines(tmp_path, 2, started=0) as cluster:
        use_node(tmp_path, socket_folder=sockets)
        for device, name in enumerate(("node-1", "node-2")):
            os.environ |= {"ASCEND_RT_VISIBLE_DEVICES": str(device), MACHINE_VARIABLE: name}
            cluster.resize(device + 1)
        options = [f"--node={cluster.addresses[name]}" for name in ("node-1", "node-2")]
        report = tmp_path / "report.md"
        code = cluster.start(HEAD, tmp_path / HEAD, "doctor", "--device=npu", *options, f"--report={report}").wait()
        assert_passed(Outcome(code, report.read_text()), "doctor_record_cluster")
        records = cluster.home / "storage/hccl"
        assert {path.stem for path in records.glob("cluster/*")} == {"node-1", "node-2"}

        def list_states():
            return [device["hccl"] for node in cluster.muster.client.nodes() for device in node["devices"]]

        eventually(lambda: list_states() == ["unchecked"] * 2, 30)  # each node needs its own pass too
        shutil.copytree(records / "cluster", records / "node")
        eventually(lambda: list_states() == ["cluster"] * 2, 60)
