"""What the privileged side takes from a job: storage calls, reports, manifests and bundles, also fuzzed."""

import io
import json
import socket
import time
import zipfile
from contextlib import closing, contextmanager, suppress
from types import SimpleNamespace

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.support.allocations import allocating_less_than
from tests.support.checkpoint_files import why_broken
from workers.common.errors import CorruptFile, StorageRefused, WireError
from workers.common.jobfolder import bundle
from workers.common.messages.reason import Reason, error_code, identify
from workers.common.storage.artifacts.schemas import check_object
from workers.common.storage.artifacts.workspace import StoredWorkspace, WorkspaceEntry
from workers.common.storage.backends import open_storage
from workers.common.storage.checkpoints import lineage
from workers.common.storage.gateway import GatewayRequest, send_chunks, shorten_address
from workers.common.wire.features import decode_host_report, encode_host_report
from workers.common.wire.fingerprints import Fingerprint
from workers.common.wire.protocol import encode
from workers.common.wire.reports import Failure, HostReport, RankReport, Record
from workers.common.wire.untrusted import unpack_untrusted
from workers.data.files.outputs import list_output_files
from workers.host.gateway import Gateway, is_allowed

WORK = SimpleNamespace(job="j", code="c", data={"train": "d"}, replay_of="old", script=())
PIECE = {"key": "jobs/j/saves/1-g1/0.safetensors", "size": 16}
PIECE["tensors"] = {"w": {"dtype": "float32", "shape": [2], "offset": 8, "xxh3": "0"}}
WHY = Reason.of("of_rank", rank=1, why=Reason.of("cancelled"))
RECORDS = (
    Record("anomaly", 1, 1, "", 0, WHY.parts),
    Record("fingerprint", 1, 1, Fingerprint(1, b"", b"", b"").to_text(), 0),
)
HEAD = {"records": json.loads(msgspec.json.encode(RECORDS)), "pinned": [1], "history": {"restore_points": [1]}}
HEAD["monitor"] = {"best": {"step": 1, "metric": "loss", "value": 1.0}}
MANIFEST = {"kind": "checkpoint", "job": "j", "step": 1, "generation": 1, "head": HEAD, "pieces": [PIECE]}
REPORT = HostReport(1, 1, "", 1, 1, RankReport(failure=Failure("user", WHY, "", 1)), None, 0)
ODD_VALUES = None, True, -1, 2**31, 2**61, 2**64 - 1, 1e308, float("nan"), "", "../x", [], [[]], {}, {"kind": 1}
EDITS = st.lists(st.tuples(st.integers(0, 2000), st.integers(0, 4), st.binary(max_size=4)), min_size=1, max_size=3)


@pytest.fixture
def storages(tmp_path):
    """The service's storage, and the job's view of it."""
    with closing(Gateway(own := open_storage(str(tmp_path / "storage")), WORK, tmp_path / "socket")) as gateway:
        yield own, open_storage(gateway.root)


@pytest.mark.parametrize(
    ("key", "methods"),
    [
        ("jobs/j/saves/1", "read put replace delete list"),
        ("bundles/c.zip", "read"),
        ("data/d", "read"),
        ("jobs/old/replays/j.json", "read replace"),
        ("jobs/old/fingerprints/00000000", "read list"),
        ("jobs/old/fingerprints/../saves/1", ""),
        ("jobs/k/fingerprints/00000000", ""),
        ("jobs/old/rewards/0000000000000001/train-0-a.json", "read list"),
        ("jobs/old/workspace/first-run/published", "read list"),
        ("jobs/old/workspace/indexes/1", ""),
        ("jobs/old/rewards/../saves/1", ""),
        ("jobs/old/rollouts/0000000000000001.json", ""),
        ("jobs/j/rewards/0000000000000001/train-0-a.json", "read put replace delete list"),
        ("jobs/j/fingerprints/00000000/x.msgpack", "read list"),
        ("jobs/j/lineage/00000001.json", "read put list"),
        ("jobs/j/lineage/00000001.json/x", "read list"),
        ("jobs/j/result.json/x", "read list"),
        ("jobs/j/replays/x.json", "read list"),
        ("jobs/j/files/link", ""),
        ("jobs/j/../k/x", ""),
        ("jobs/j//x", ""),
        ("jobs/j2/x", ""),
        ("jobs", ""),
        ("/jobs/j/x", ""),
        ("data/e", ""),
        ("jobs/j/" + "x/" * 50, ""),
    ],
)
def test_the_gateway_allows_only_these_calls(key, methods):
    tried = "read", "put", "replace", "delete", "list", "place"
    assert [method for method in tried if is_allowed(WORK, method, key)] == methods.split()


def test_the_gateway_refuses_objects_that_would_mislead_the_service(storages, monkeypatch):
    own, job = storages
    own.put("jobs/k/x", b"secret")
    assert lineage.publish(job, "j", MANIFEST) == 1
    monkeypatch.setattr("workers.host.gateway.MAX_PARSED_BYTES", 2000)
    for call in (
        lambda: job.copy("jobs/k/x", "jobs/j/x"),
        lambda: job.put("jobs/j/survey.json", bytes(2001)),
        lambda: job.put(lineage.key("j", 99_999_999), json.dumps(MANIFEST).encode()),
        lambda: lineage.put_result(job, "j", {"steps": "many"}),
        lambda: lineage.publish(job, "j", MANIFEST | {"step": 2, "job": "k"}),
        lambda: lineage.publish(job, "j", MANIFEST | {"step": 2, "pieces": [PIECE | {"key": "jobs/k/x"}]}),
    ):
        with pytest.raises(StorageRefused):
            call()
    assert own.list("jobs/j") == [lineage.key("j", 1)]


def test_the_gateway_accepts_only_the_next_number_while_earlier_entries_are_missing(tmp_path):
    with closing(Gateway(own := open_storage(str(tmp_path / "storage")), WORK, tmp_path / "socket")) as gateway:
        job = open_storage(gateway.root)
        gateway.reserve_numbers(3)
        for last in (3, 4 + lineage.SKIPPED_NUMBERS):
            with pytest.raises(StorageRefused):
                lineage.publish(job, "j", MANIFEST, after=last + 1)
            assert lineage.publish(job, "j", MANIFEST, after=last) == last + lineage.SKIPPED_NUMBERS + 1
            own.delete_tree("jobs/j")


def test_the_gateway_drops_a_client_that_announces_a_huge_chunk(storages, tmp_path):
    with socket.socket(socket.AF_UNIX) as sock, shorten_address(tmp_path / "socket") as address:
        sock.connect(address)
        send_chunks(sock, [encode(GatewayRequest("put", "jobs/j/x"))])
        sock.sendall(b"\xff" * 4)
        while sock.recv(1000):
            pass
    assert storages[1].read("jobs/j/x") is None


@pytest.mark.parametrize(("name", "target"), [("files/x", "jobs/k/x"), ("files/../../x", "jobs/j/workspace/blobs/0.x")])
def test_an_export_yields_nothing_of_a_forged_workspace_entry(storages, name, target):
    storages[0].put(target, b"secret")
    StoredWorkspace(storages[1], "j").start_generation(0, {name: WorkspaceEntry("file", size=6, target=target)})
    with pytest.raises(CorruptFile):
        next(next(list_output_files(storages[0], "j", "c"))[2])


def list_variants(value):
    """Yield the value with each of its parts replaced by each odd value."""
    yield from ODD_VALUES
    if isinstance(value, dict):
        yield from (value | {key: other} for key, item in value.items() for other in list_variants(item))
    elif isinstance(value, list):
        yield from ([other] for item in value for other in list_variants(item))


def apply_edits(data, edits):
    for place, removed, added in edits:
        data = data[: place % len(data)] + added + data[place % len(data) + removed :]
    return data


@contextmanager
def bounded():
    began = time.thread_time()
    with allocating_less_than(20 << 20):
        yield
    assert time.thread_time() - began < 2


def relay(frame):
    """Use a frame as the host and the controller do. Return whether it was accepted."""
    try:
        message = unpack_untrusted(frame)
    except WireError:
        return False
    if isinstance(message, HostReport):
        rank = decode_host_report(encode_host_report(message)).rank
        assert abs(rank.step) < 2**31
        json.dumps([rank.failure and identify(rank.failure.summary), rank.step_seconds], allow_nan=False)
    else:
        json.dumps([error_code(record.name_parts) for record in message])
    return True


def publish(storage, data):
    """Use a manifest as the controller and the API do. Return whether it was accepted."""
    try:
        check_object("j", lineage.key("j", 1), data)
    except StorageRefused:
        return False
    entry = lineage.Checkpoint(1, 1, 1, json.loads(data))
    why_broken(storage, entry)
    assert lineage.select_kept([entry], {1}, 0) == {1}
    assert all(key.startswith("jobs/j/") for key in lineage.relocate(entry, "new")[1].values())
    return True


@pytest.fixture(scope="module")
def parsers(tmp_path_factory):
    """Each parser's valid input, and a function that processes an input."""
    storage = open_storage(str(tmp_path_factory.mktemp("storage")))
    archive = io.BytesIO()
    storage.put(PIECE["key"], bytes(16))
    with zipfile.ZipFile(archive, "w", zipfile.ZIP_DEFLATED) as made:
        made.writestr(zipfile.ZipInfo("a/program.py"), "x = 1\n" * 100, zipfile.ZIP_DEFLATED)

    def unpack(data):
        with suppress(bundle.BundleError):
            bundle.check_archive(data)
            assert not any(name.startswith(("/", "../")) for name in bundle.files(data))
            return True
        return False

    return {
        "report": (encode(REPORT), lambda data: relay(b"H" + data)),
        "records": (encode(RECORDS), lambda data: relay(b"B" + data)),
        "manifest": (json.dumps(MANIFEST).encode(), lambda data: publish(storage, data)),
        "bundle": (archive.getvalue(), unpack),
    }


@pytest.mark.parametrize("name", ["report", "records", "manifest"])
def test_any_odd_field_is_refused_or_harmless(parsers, name):
    (valid, process) = parsers[name]
    codec = msgspec.json if name == "manifest" else msgspec.msgpack
    assert process(valid)
    assert {process(codec.encode(each)) for each in list_variants(codec.decode(valid))} == {True, False}


@pytest.mark.slow
@pytest.mark.parametrize("examples", [300, pytest.param(10_000, marks=pytest.mark.endurance)])
@pytest.mark.parametrize("name", ["report", "records", "manifest", "bundle"])
def test_damaged_bytes_take_bounded_time_and_memory(parsers, name, examples):
    valid, process = parsers[name]

    @settings(max_examples=examples, deadline=None, derandomize=True)
    @given(EDITS)
    def check(edits):
        with bounded():
            process(apply_edits(valid, edits))

    assert process(valid)
    check()
    for hostile in (b"\xdd\x0f\xff\xff\xff", b"\x81\xa1x" + b"\x91" * 100_000, b"[" * 100_000):
        with bounded():
            assert not process(hostile)
