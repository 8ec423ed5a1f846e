"""Checkpoints on an object store: outages, lost responses, and the number and size of requests."""

import itertools
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import msgspec
import numpy as np
import pytest

from service.settings import ROOT
from tests.support.allocations import allocating_less_than
from tests.support.eventually import eventually
from tests.support.fakes.flaky_store import store  # noqa: F401
from tests.support.messages import has_code
from tests.unit.workers.common.storage.test_streaming import begin, flip_last_bit, load, make_state
from tests.unit.workers.script import test_script_training as scripts
from tests.unit.workers.script.test_scripts import among
from workers.common.errors import StorageUnavailable
from workers.common.messages.reason import Reason
from workers.common.storage.checkpoints.checkpoint import Backlog, Save, Saver, wait_for_pieces
from workers.common.storage.checkpoints.lineage import read_lineage, remove_debris, seal
from workers.common.storage.checkpoints.verifying import find
from workers.common.storage.folder import FolderStorage
from workers.common.storage.retrying import DELAYS, RetryingStorage, locate_client
from workers.rank.host_channel import HostChannel
from workers.script import start_checkpoint

# ruff: noqa: F811 - `store` is a fixture


def assert_equal(found, expected):
    assert found.keys() == expected.keys()
    for name, value in expected.items():
        np.testing.assert_array_equal(found[name], value, err_msg=name)


def test_training_continues_through_an_outage_without_a_copy_in_memory(store):
    state = make_state("abcdefghijkl")
    warnings = []
    store.is_down = True
    saver = Saver(store.client, lambda *_: None, warnings.append)
    with allocating_less_than(sum(value.nbytes for value in state.values()) // 3):
        begin(store.client, state, saver=saver).fence(iter(range(len(state))).__next__)
    for value in state.values():
        value += 1
    assert saver.check_backlog() is Backlog.SLOW
    assert has_code(warnings[-1], "checkpoints_delayed")
    eventually(lambda: store.delays == ["503"])
    store.is_down = False
    saver.wait()
    assert_equal(load(store).tensors, make_state("abcdefghijkl"))
    begin(store.client, state, 2, saver=saver).wait()
    assert (store.delays[-1], warnings[-1]) == ("", "")


def test_training_waits_if_the_disk_is_full_too(store, monkeypatch):
    monkeypatch.setattr("tempfile.TemporaryFile", lambda: open("/dev/full", "r+b"))  # noqa: PTH123, SIM115
    store.is_down = True
    saver = begin(store.client, make_state())
    with pytest.raises(StopIteration):
        saver.fence(iter(range(5)).__next__)
    store.is_down = False
    saver.wait()
    assert_equal(load(store).tensors, make_state())


def test_nothing_is_published_until_every_shard_is_stored(store):
    # Each attempt looks for the shard, and then fails to write it.
    store.fault = lambda key: key.endswith("piece-1-of-2.safetensors") and store.requests.count(key) % 2 == 0
    warnings = []
    first = begin(store.client, make_state(), writer=(0, 2))
    second = begin(store.client, make_state(), writer=(1, 2), saver=Saver(store.client, print, warnings.append))
    eventually(lambda: first.waits and warnings)
    assert has_code(warnings[0], "checkpoints_delayed", why="503")
    assert read_lineage(store, "j") == []
    store.fault = lambda key: False
    first.wait()
    second.wait()
    assert_equal(load(store).tensors, make_state())


def test_lost_responses_publish_one_intact_checkpoint(store):
    lost = set()
    numbers = []
    store.lose_response = lambda key: key not in lost and not lost.add(key)
    saver = Saver(store.client, lambda save, number: numbers.append(number))
    begin(store.client, make_state(), saver=saver, frozen=frozenset("a")).wait()
    assert len(lost) == 4, "a frozen weight, the shard, its marker and the manifest"
    assert numbers == [entry.number for entry in read_lineage(store, "j")] == [1]
    assert_equal(load(store).tensors, make_state())


@pytest.mark.parametrize(("is_confirmed", "most"), [(True, 7), (False, 9)])
def test_a_save_reads_only_unconfirmed_files_back_and_its_requests_do_not_grow_with_frozen_weights(
    store, monkeypatch, is_confirmed, most
):
    monkeypatch.setattr("workers.common.storage.folder.CHUNK_BYTES", 1 << 20)
    store.confirms_uploads = is_confirmed
    read_per_tensor = 0 if is_confirmed else make_state()["a"].nbytes
    saver = begin(store.client, make_state("abcdef"), frozen=frozenset("abcde"))
    saver.wait()
    assert store.bytes_read == 6 * read_per_tensor
    store.requests.clear()
    store.bytes_read = 0
    begin(store.client, make_state("abcdef"), 2, saver=saver, frozen=frozenset("abcde")).wait()
    assert store.bytes_read == read_per_tensor
    assert len(store.requests) <= most, store.requests
    assert all(piece["verified"] for piece in read_lineage(store, "j")[-1].manifest["pieces"])


@pytest.mark.parametrize("is_restarted", [False, True])
def test_a_save_repairs_a_corrupt_frozen_object_for_all_checkpoints(store, monkeypatch, is_restarted):
    (saver := begin(store.client, make_state(), frozen=frozenset("a"))).wait()
    flip_last_bit(store, *store.list("jobs/j/frozen"))
    assert find(store, "j", 1) is None
    if not is_restarted:
        monkeypatch.setattr("workers.common.storage.checkpoints.shards.REMOTE_REVERIFY_SECONDS", 0)
    begin(store.client, make_state(), 2, saver=None if is_restarted else saver, frozen=frozenset("a")).wait()
    assert all(find(store, "j", step) for step in (1, 2))
    assert_equal(load(store).tensors, make_state())


@pytest.mark.parametrize("leftover", ["shard", "truncated frozen weight", "frozen weight"])
def test_a_late_deletion_cannot_hit_a_published_checkpoint(store, monkeypatch, leftover):
    begin(store.client, make_state(), frozen=frozenset("a")).wait()
    [frozen] = store.list("jobs/j/frozen")
    deletions = []
    for prefix in ("jobs/j/lineage", "jobs/j/saves"):
        store.delete_tree(prefix)
    monkeypatch.setattr(store, "delete", lambda key: FolderStorage.delete(store, key) or deletions.append(key))
    if leftover == "frozen weight":
        remove_debris(store, "j")
    elif leftover == "shard":
        store.put(Save("j", 1, 1, 0, 1, {}).get_key(0, "safetensors"), b"stale")
    else:
        store.place(frozen).write_bytes(b"short")
    begin(store.client, make_state(), frozen=frozenset("a")).wait()
    for key in deletions:  # the store executes an earlier attempt of each request, which had timed out
        FolderStorage.delete(store, key)
    assert_equal(load(store).tensors, make_state())


def test_a_delayed_cleanup_spares_a_checkpoint_that_is_published_meanwhile(store, monkeypatch):
    list_keys = store.list

    def publish_first(prefix):
        if prefix == "jobs/j/saves":
            begin(store.client, make_state()).wait()
        return list_keys(prefix)

    monkeypatch.setattr(store, "list", publish_first)
    remove_debris(store, "j")
    assert_equal(load(store).tensors, make_state())


@pytest.mark.parametrize(("exited", "is_spared"), [(0, True), (1, False)])
def test_a_deposed_controllers_cleanup_spares_a_later_generations_save(store, exited, is_spared):
    seal(store, "j", 1, 0)
    begin(store.client, make_state(), writer=(1, 2)).wait()
    shards = store.list("jobs/j/saves")
    remove_debris(store, "j", exited)
    assert shards
    assert store.list("jobs/j/saves") == (shards if is_spared else [])


def test_an_empty_shard_verifies(store):
    savers = [begin(store.client, make_state("a"), writer=(writer, 2)) for writer in (0, 1)]
    for saver in savers:
        saver.wait()
    for suspects in ((), store.list("jobs/j/saves")):
        assert_equal(load(store.client, suspects=suspects).tensors, make_state("a"))


def test_waiting_for_a_long_upload_is_reported(store, monkeypatch):
    monkeypatch.setattr("workers.common.storage.checkpoints.checkpoint.SLOW_SECONDS", 0.0)
    warnings = []
    store.fault = lambda key: not eventually(lambda: warnings)
    begin(store.client, make_state(), saver=Saver(store.client, lambda *_: None, warnings.append)).wait()
    assert [has_code(why, "storage_slow") for why in warnings] == [True, False]


def test_waiting_for_a_writer_backs_off(store, monkeypatch):
    monkeypatch.setattr("workers.common.storage.checkpoints.checkpoint.POLL_SECONDS", 0.02)
    slept = []
    monkeypatch.setattr(
        "workers.common.storage.checkpoints.checkpoint.time", type("Clock", (), {"sleep": slept.append})
    )
    assert wait_for_pieces(store.client, Save("j", 1, 1, 0, 1, {}), lambda _: sum(slept) > 60) is None
    assert len(store.requests) < 80


def test_a_rank_reads_only_its_share_and_resumes_failed_reads(store, monkeypatch):
    monkeypatch.setattr("workers.common.storage.checkpoints.loading.MAX_PARALLEL_READ_BYTES", 100_000)
    odd = {"empty": np.zeros((0, 3), np.float32), "scalar": np.array(7, np.int64), "half": np.ones(3, np.float16)}
    state = make_state("abcde") | odd
    begin(store.client, make_state("abcde") | {name: value * 0 for name, value in odd.items()}).wait()
    begin(store.client, state, 2).wait()
    own = {name: np.empty(state[name].shape, state[name].dtype, order="F") for name in ("a", "b", "d", *odd)}
    store.bytes_read = 0
    counter = itertools.count()
    store.fault = lambda key: key.endswith(".safetensors") and next(counter) % 3 == 0
    loaded = load(store.client, select=lambda _: own)
    assert (loaded.step, loaded.skipped) == (2, ())
    assert_equal(own, {name: state[name] for name in own})
    assert store.bytes_read == sum(value.nbytes for value in own.values())


@pytest.mark.parametrize(("damaged", "ranks", "step"), [(None, 3, 2), (1, 3, 1), (2, 2, 1)])
def test_the_ranks_of_a_script_resume_from_one_checkpoint(store, monkeypatch, damaged, ranks, step):
    monkeypatch.setattr(start_checkpoint, "POLL_SECONDS", 0.001)
    names = "weight", "rank-1/snapshot", "rank-2/snapshot"
    for saved in (1, 2):
        for writer in (2, 1, 0):
            begin(store, {names[writer]: np.ones(3)}, saved, writer=(writer, 3), share=(0, 1)).wait()
    if damaged is not None:
        flip_last_bit(store, read_lineage(store, "j")[-1].manifest["pieces"][damaged]["key"])
    with ThreadPoolExecutor(ranks) as pool:
        starts = list(pool.map(lambda rank: start_checkpoint.load_start(store, "j", 2, 3, rank, ranks), range(ranks)))
    assert [start.step for start in starts] == [step] * ranks
    assert ("rank-1/snapshot" in starts[0].tensors) == (damaged is not None)


def test_a_script_rank_verifies_everything_if_a_peer_does_not_report(store, monkeypatch):
    monkeypatch.setattr(start_checkpoint, "AGREEMENT_TIMEOUT_SECONDS", 0.0)
    begin(store, {"weight": np.ones(3), "rank-1/snapshot": np.ones(3)}).wait()
    assert "rank-1/snapshot" in start_checkpoint.load_start(store, "j", 2, 2, 0, 2).tensors


def test_damage_skips_a_checkpoint_but_an_outage_does_not(store):
    begin(store.client, make_state()).wait()
    begin(store.client, make_state(), 2).wait()
    shard = read_lineage(store, "j")[-1].manifest["pieces"][0]["key"]
    store.fault = lambda key: key == shard
    with pytest.raises(StorageUnavailable):
        load(RetryingStorage(store, timeout=0))
    store.fault = lambda key: False
    flip_last_bit(store, shard)
    assert load(store.client).step == 1


def test_a_script_trains_to_its_end_during_an_outage_and_finishes_afterwards(store, tmp_path, monkeypatch):
    monkeypatch.setattr(scripts, "FolderStorage", lambda _: store.client)
    channels = [scripts.Channel(), scripts.Channel()]
    trained = threading.Barrier(2)

    def act(rank, gather):
        cells = scripts.Cells(weight=0)
        training = scripts.training(tmp_path, rank, 2, gather, cells, channels[rank])
        scripts.enter(training)
        trained.wait()
        store.is_down = True
        for step in range(1, 12):
            cells.arrays["weight"] += 1
            scripts.end_step(training, step)
        assert has_code(channels[rank].reported["trouble"], "checkpoints_delayed")
        trained.wait()
        store.is_down = False
        return training.finish()[1]

    assert among(2, act) == [2, 2]
    assert [entry.step for entry in read_lineage(store, "j")] == [2, 11]
    assert load(store).tensors["weight"][0] == 11
    assert [channel.reported["trouble"] for channel in channels] == ["", ""]


def test_a_stalled_request_is_reported(store, monkeypatch):
    monkeypatch.setattr("workers.common.storage.retrying.STALL_SECONDS", 0.01)
    monitor = type(DELAYS)()
    monitor.handler = lambda why, request: store.delays.append(why)
    with monitor.watch():
        eventually(lambda: store.delays)
    assert store.delays == [Reason.of("storage_slow"), ""]


def test_the_status_names_the_error_and_clears_with_the_last_source():
    ours, theirs = socket.socketpair()
    with ours, theirs:
        channel = HostChannel(ours, host_gone=lambda: None)
        channel.update_report(lived=1)
        channel.report_storage_delay(Reason.of("storage_slow"), "first")
        channel.report_storage_delay("503", "second")
        assert has_code(channel.report.trouble, "checkpoints_delayed", why="503")
        channel.report_storage_delay("", "second")
        assert has_code(channel.report.trouble, "checkpoints_delayed")
        channel.report_storage_delay("", "first")
        assert channel.report.trouble == ""


@pytest.mark.slow
def test_a_python_without_the_s3_client_uses_the_hosts(tmp_path):
    code = """if True:
        import importlib.util, os
        from workers.common.storage import config, retrying
        assert importlib.util.find_spec("obstore") is None
        config.save_config(config.Path("c"), config.S3Config("s3://abc", "http://127.0.0.1:1", "r", "key", "secret"))
        os.environ[config.CONFIG_VARIABLE] = "c"
        assert retrying.open_job_storage("s3://abc").is_remote
    """
    (tmp_path / "msgspec").symlink_to(msgspec.__path__[0])  # every rank's environment has it
    variables = {"PYTHONPATH": str(ROOT)} | locate_client()
    subprocess.run([sys.executable, "-S", "-c", code], cwd=tmp_path, env=variables, check=True)
