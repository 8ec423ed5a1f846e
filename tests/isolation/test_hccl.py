"""HCCL under team isolation, on emulated NPUs."""

import os
from tempfile import TemporaryDirectory

import pytest

from api.doctor.jobs import PROGRAM, WORKLOAD
from tests.cann.node import create_node
from tests.isolation.installation import Installation, create_environment, needs_root, public_folder
from tests.support.messages import has_code
from workers.common.storage.artifacts.hccl_records import write_record
from workers.common.wire.hccl import HcclRecord
from workers.host.hccl import add_libraries, read_node_status
from workers.host.telemetry import read_devices

pytestmark = [needs_root, pytest.mark.mindspore, pytest.mark.ray, pytest.mark.endurance]
JOB = PROGRAM | {"name": "hccl", "resources": {"npu": 1}, "ranks": {"initial": 2, "min": 2}, "conformance": "off"}
JOB |= {"steps": 12, "pace_ms": 250}


def train(client, team):
    """Return a job's weights, its event about the transport, and whether HCCL carried anything."""
    job = client.wait(client.submit(JOB | {"team": team}, WORKLOAD)["id"], 600)
    assert job["phase"] == "SUCCEEDED", job["reason"]
    [event] = (row["text"] for row in client.rows(job["id"], "events") if row["kind"] == "TRANSPORT")
    return job["result"]["weights_sha256"], event, bool(client.rows(job["id"], "metrics", name="hccl_bytes"))


def test_only_a_team_with_an_account_uses_hccl():
    # Landlock lets a team write in /tmp, as it must to the device files.
    with public_folder() as folder, TemporaryDirectory(dir="/tmp") as devices:
        python, code = create_environment(folder)
        os.environ |= create_node(folder, tracing=False, device_folder=devices).publish(python, code).variables
        installation = Installation(python, code, folder)
        with installation.running("--isolation=teams", "--team-account=mapped=nobody") as muster:
            assert has_code(installation.cli("doctor").stdout, "hccl_unchecked")
            status = add_libraries(read_node_status(read_devices(["npu"])), os.environ)
            write_record(installation.home, status.machine, "node", HcclRecord("", status.software, (), ranks=2))
            for team in ("mapped", "unmapped"):
                muster.client.create_team(team)
            mapped = train(muster.client, "mapped")
            unmapped = train(muster.client, "unmapped")
            assert {device["hccl"] for device in muster.client.nodes()[0]["devices"]} == {"node"}
    assert mapped[0] == unmapped[0]
    assert (has_code(mapped[1], "transport_checked"), mapped[2]) == (True, True), mapped
    assert (has_code(unmapped[1], "hccl_no_account"), unmapped[2]) == (True, False), unmapped
