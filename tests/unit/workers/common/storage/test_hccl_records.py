"""Where `transport: auto` may use HCCL: the stored results of the checks, and what invalidates them."""

import os
import sys
from unittest.mock import Mock

import msgspec
import pytest
from msgspec.structs import replace

from tests.support.messages import has_code
from workers.common.local_spec import validate, work_of
from workers.common.messages.reason import kind_of
from workers.common.storage.artifacts.hccl_records import JOINED_STORAGE, read_records, write_record
from workers.common.storage.config import CONFIG_FILE, CONFIG_VARIABLE
from workers.common.wire.devices import DeviceStatus
from workers.common.wire.hccl import COMMANDS, HcclRecord, HcclStatus, check_rank_count, decide_hccl, list_peer_speeds
from workers.host import hccl, telemetry
from workers.host.gateway import is_allowed
from workers.rank import rank_main

SOFTWARE = {"CANN": "9.1.0"}
PASS = HcclRecord("2026-01-01T00:00:00Z", SOFTWARE, ())
FAILURE = HcclRecord("2026-01-02T00:00:00Z", SOFTWARE, ("hccl_kill",))
NPU = DeviceStatus("npu", 0, "910B2", "25.0")
SPEC = {"program": "program:build", "steps": 1, "shard_batch": 1, "resources": {"npu": 1}}


@pytest.mark.parametrize(
    ("fields", "state", "code", "remedy"),
    [
        ({}, "unchecked", "hccl_unchecked", COMMANDS["node"]),
        ({"records": {"cluster": PASS}}, "unchecked", "hccl_unchecked", COMMANDS["node"]),
        ({"records": {"node": FAILURE, "cluster": PASS}}, "failed", "hccl_failed", COMMANDS["node"]),
        ({"records": {"node": replace(PASS, software={})}}, "outdated", "hccl_outdated", COMMANDS["node"]),
        ({"errors": {"node": "why"}}, "unreadable", "hccl_record_unreadable", COMMANDS["node"]),
        ({"records": {"node": PASS}, "unlisted_uid": 7}, "unchecked", "hccl_no_account", "--team-account"),
        ({"records": {"node": PASS}}, "node", "hccl_unchecked", COMMANDS["cluster"]),
        ({"records": {"node": PASS, "cluster": FAILURE}}, "node", "hccl_failed", COMMANDS["cluster"]),
        ({"records": {"node": PASS, "cluster": PASS}}, "cluster", "", ""),
    ],
)
def test_only_a_current_pass_grants_a_scope(fields, state, code, remedy):
    decision = decide_hccl(HcclStatus("a", SOFTWARE, **fields))
    assert (decision.state, kind_of(decision.reason)) == (state, code)
    assert decision.scope == (state if state in COMMANDS else "none")
    assert remedy in decision.reason


def test_a_pass_covers_its_rank_counts_and_has_its_bandwidth_until_an_upgrade():
    records = {"node": replace(PASS, ranks=8, bandwidth=70e9), "cluster": replace(PASS, ranks=16, bandwidth=9e9)}
    status = HcclStatus("a", SOFTWARE, records)
    assert [{*check_rank_count(status, ranks)} for ranks in (8, 9, 17)] == [set(), {"node"}, {"node", "cluster"}]
    assert has_code(check_rank_count(status, 17)["cluster"], "hccl_too_many_ranks", most="16", ranks="17")
    assert list_peer_speeds(status) == {"node": 10e9, "cluster": 9e9}
    assert list_peer_speeds(replace(status, software={"CANN": "9.0.0"})) == {}


def test_a_rank_uses_the_expansion_mode_that_a_pass_covers(monkeypatch):
    monkeypatch.setattr(os, "environ", {"HCCL_OP_EXPANSION_MODE": "AIV"})
    monkeypatch.setattr(rank_main, "on_notice", Mock())
    monkeypatch.setattr(rank_main, "freeze_imports", Mock(side_effect=InterruptedError))  # before MindSpore loads
    with pytest.raises(InterruptedError):
        rank_main.run(Mock(), Mock(device="npu"))
    assert "HCCL_OP_EXPANSION_MODE" not in os.environ


def test_a_record_from_before_the_node_joined_holds_until_a_newer_one(tmp_path):
    head = tmp_path / "head"
    node = tmp_path / "node"
    write_record(node, "a/b", "node", PASS)
    (head / "storage").mkdir(parents=True)
    (node / JOINED_STORAGE).write_text(str(head / "storage"))
    assert read_records(node, "a/b").records == {"node": PASS}
    write_record(head, "a/b", "cluster", PASS)
    write_record(head, "a/b", "node", FAILURE)
    assert read_records(node, "a/b").records == {"node": FAILURE, "cluster": PASS}
    assert read_records(node, "other").records == {}


@pytest.mark.parametrize("content", [b"", b"{}", b"\xff", b'{"at": "\xff", "software": {}, "failed": []}'])
def test_a_damaged_record_grants_nothing_until_the_next_check(tmp_path, content):
    path = tmp_path / write_record(tmp_path, "a", "node", PASS)
    path.write_bytes(content)
    (tmp_path / "storage").mkdir()
    assert decide_hccl(read_records(tmp_path, "a")).state == "unreadable"
    write_record(tmp_path, "a", "node", PASS)
    assert read_records(tmp_path, "a") == HcclStatus("a", records={"node": PASS})


def test_a_team_cannot_write_a_record(tmp_path):
    (tmp_path / "storage").mkdir()
    key = write_record(tmp_path, "a", "node", PASS).removeprefix(f"{tmp_path}/storage/")
    assert not is_allowed(work_of(validate(SPEC), tmp_path, 0, ""), "replace", key)


def test_machines_with_one_host_name_differ(tmp_path, monkeypatch):
    monkeypatch.setattr(hccl, "MACHINE_ID", tmp_path / "id")
    names = {hccl.identify_machine({})}
    for text in "ab":
        hccl.MACHINE_ID.write_text(text)
        names.add(hccl.identify_machine({}))
    assert len(names) == 3
    assert hccl.identify_machine({hccl.MACHINE_VARIABLE: "worker-7"}) == "worker-7"


@pytest.fixture
def passed(tmp_path):
    """A node that has passed. Returns a function that decides as a host does."""
    (tmp_path / "compiler").mkdir()
    (tmp_path / "compiler/version.info").write_text("Version=9.1.0")
    (tmp_path / "libhccl.so").write_text("one")
    os.environ |= {"ASCEND_HOME_PATH": str(tmp_path), "LD_LIBRARY_PATH": f"/absent:{tmp_path}"}
    os.environ[CONFIG_VARIABLE] = str(tmp_path / CONFIG_FILE)

    def decide(device=NPU, **fields):
        work = replace(work_of(validate(SPEC | fields), tmp_path, 0, ""), hccl=hccl.read_node_status([device]))
        return hccl.set_hccl_scope(work, os.environ | work.environment, sys.executable)

    status = decide().hccl
    write_record(tmp_path, status.machine, "node", replace(PASS, software=status.software))
    assert decide().hccl_scope == "node"
    return decide


@pytest.mark.parametrize("name", ["chip", "driver", "CANN", "HCCL", "MindSpore", "transport"])
def test_an_upgrade_invalidates_a_pass(passed, tmp_path, monkeypatch, name):
    device = replace(NPU, **{"chip": {"model": "910B3"}, "driver": {"driver": "26.0"}}.get(name, {}))
    environment = {}
    match name:
        case "CANN":
            (tmp_path / "compiler/version.info").write_text("Version=9.2.0")
        case "HCCL":
            (tmp_path / "libhccl.so").write_text("another")
        case "MindSpore":  # in the job's own environment
            (tmp_path / "mindspore-3.dist-info").mkdir()
            (tmp_path / "mindspore-3.dist-info/METADATA").write_text("Name: mindspore\nVersion: 3\n")
            environment["PYTHONPATH"] = str(tmp_path)
        case "transport":
            monkeypatch.setattr(hccl, "TRANSPORT_VERSION", 0)
    work = passed(device, environment=environment)
    changes = decide_hccl(work.hccl).reason.parts["values"]["changes"]
    assert (work.hccl_scope, [change["values"]["name"] for change in changes]) == ("none", [name])


def test_a_pass_of_release_0_4_0_opens_but_covers_nothing(passed, tmp_path):
    status = passed().hccl
    stored = {"at": PASS.at, "software": status.software | {"transport": "1"}, "failed": []}
    (tmp_path / write_record(tmp_path, status.machine, "node", PASS)).write_bytes(msgspec.json.encode(stored))
    assert decide_hccl(passed().hccl).state == "outdated"


def test_a_user_without_an_account_stays_on_the_host(passed, monkeypatch):
    monkeypatch.setattr(os, "getuid", lambda: 0x7000_0001)
    work = passed()
    assert (work.hccl_scope, kind_of(decide_hccl(work.hccl).reason)) == ("none", "hccl_no_account")


def test_the_telemetry_shows_the_state(passed, monkeypatch):
    monkeypatch.setattr(telemetry, "read_devices", lambda kinds: [NPU, DeviceStatus("gpu", 0, "A100")])
    assert [device["hccl"] for device in msgspec.msgpack.decode(telemetry.encode_devices([]))] == ["node", None]
