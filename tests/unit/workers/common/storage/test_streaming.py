"""Streaming checkpoints: the fence, storage failures, range reads, frozen weights and memory bounds."""

import hashlib
import threading

import numpy as np
import pytest
import safetensors.numpy

from tests.support.allocations import allocating_less_than
from tests.support.eventually import eventually
from tests.support.messages import has_code, pattern
from workers.common.errors import LossNotFinite, StorageError
from workers.common.storage.checkpoints.checkpoint import Save, Saver
from workers.common.storage.checkpoints.index import StoredTensor, TensorSpec, locate_tensors
from workers.common.storage.checkpoints.lineage import abandon, branch, read_lineage, remove_debris, retire
from workers.common.storage.checkpoints.loading import load_newest
from workers.common.storage.checkpoints.verifying import find
from workers.common.storage.folder import FolderStorage
from workers.weights.formats import encode_safetensors
from workers.weights.reading import concatenate, read_weights

FROZEN = frozenset("ab")


class FaultyStorage(FolderStorage):
    """Calls hooks before and after the data of each safetensors file is consumed."""

    def __init__(self, root):
        super().__init__(root)
        self.before = lambda: None
        self.after = self.before
        self.written = []
        self.bytes_read = 0

    def put_stream(self, key, chunks):
        def hooked():
            self.before()
            yield from chunks
            self.after()
            self.written.append(key)

        return super().put_stream(key, hooked() if key.endswith(".safetensors") else chunks)

    def read_into(self, key, offset, buffer):
        self.bytes_read += len(buffer)
        super().read_into(key, offset, buffer)


@pytest.fixture
def storage(tmp_path, monkeypatch):
    for module in ("common.storage.checkpoints.staging", "common.storage.folder", "weights.reading"):
        monkeypatch.setattr(f"workers.{module}.CHUNK_BYTES", 1 << 16)
    monkeypatch.setattr("workers.common.storage.checkpoints.staging.STAGING_BYTES", 100_000)
    monkeypatch.setattr("workers.common.storage.checkpoints.checkpoint.RETRY_SECONDS", 0.001)
    monkeypatch.setattr("workers.common.storage.checkpoints.checkpoint.POLL_SECONDS", 0.001)
    monkeypatch.setattr("os.fsync", lambda _: None)
    return FaultyStorage(tmp_path)


def make_state(names="abc"):
    """Return tensors of which one fits the staging buffer."""
    return {name: np.arange(21_007, dtype=np.float32).reshape(7, -1) + ord(name) for name in names}


def begin(storage, state, step=1, *, saver=None, job="j", writer=(0, 1), **fields):
    saver = saver or Saver(storage, lambda *_: None)
    saver.begin(Save(job, step, 1, *writer, {}, **{"stable": frozenset(state)} | fields), state)
    return saver


def load(storage, job="j", **options):
    return load_newest(storage, job, read_lineage(storage, job)[-1].number + 1, **options)


def flip_last_bit(storage, key):
    data = storage.read(key)
    storage.place(key).write_bytes(data[:-1] + bytes([data[-1] ^ 1]))


def fail():
    raise StorageError("no space left")


def assert_fence_blocks(saver):
    with pytest.raises(StopIteration):
        saver.fence(iter(range(10)).__next__)


def test_the_fence_waits_for_the_data_but_not_for_durability(storage):
    state = make_state()
    may_write = threading.Event()
    may_sync = threading.Event()
    storage.before = may_write.wait
    storage.after = may_sync.wait
    saver = begin(storage, state, stable=frozenset("ab"))
    state["c"][:] = 0  # a buffer
    assert_fence_blocks(saver)
    may_write.set()
    saver.fence()
    state["a"][:] = 0
    state["b"][:] = 0
    may_sync.set()
    saver.wait()
    np.testing.assert_equal(load(storage).tensors, make_state())


def test_a_state_that_fits_the_staging_buffer_never_waits_for_storage(storage):
    state = make_state("a")
    storage.after = fail
    saver = begin(storage, state)
    saver.fence(lambda: pytest.fail("the fence waited"))
    state["a"][:] = 0
    storage.after = lambda: None
    saver.wait()
    np.testing.assert_equal(load(storage).tensors, make_state("a"))


def test_a_write_that_fails_after_the_fence_is_abandoned_and_the_next_waits_for_durability(storage, tmp_path):
    state = make_state("abcd")
    may_fail = threading.Event()
    storage.after = lambda: may_fail.wait() and fail()
    savers = [begin(FolderStorage(tmp_path), state, writer=(0, 2)), begin(storage, state, writer=(1, 2))]
    savers[1].fence()
    may_fail.set()
    eventually(lambda: all(saver.needs_new_save for saver in savers))
    assert read_lineage(storage, "j") == []
    for writer, saver in enumerate(savers):
        begin(storage, state, 2, saver=saver, writer=(writer, 2))
    assert_fence_blocks(savers[1])
    storage.after = lambda: None
    savers[0].wait()
    assert not any(saver.needs_new_save for saver in savers)
    np.testing.assert_equal(load(storage).tensors, state)


@pytest.mark.parametrize("name", "ac")
def test_a_nan_in_the_last_chunk_leaves_no_file(storage, name, tmp_path):
    state = make_state(name)
    state[name][-1, -1] = np.nan
    with pytest.raises(LossNotFinite):
        begin(storage, state, weights=frozenset(name), frozen=FROZEN).wait()
    assert not any(path.is_file() for path in tmp_path.rglob("*"))


def test_files_are_plain_safetensors_with_the_checksum_that_earlier_releases_verify(storage):
    state = make_state() | {"标量": np.array(True), "empty": np.zeros((0, 3)), "t": np.arange(6).reshape(2, 3).T}
    begin(storage, state, frozen=FROZEN).wait()
    found = {}
    for piece in find(storage, "j", None).manifest["pieces"]:
        data = storage.read(piece["key"])
        assert (len(data), hashlib.sha256(data).hexdigest()) == (piece["size"], piece["sha256"])
        found |= safetensors.numpy.load(data)
    np.testing.assert_equal(found, state)
    np.testing.assert_equal(load(storage).tensors, state)


def test_only_selected_tensors_are_read_unless_a_file_is_suspected(storage):
    for step in (1, 2):
        begin(storage, make_state(), step).wait()
    flip_last_bit(storage, storage.written[-1])
    target = {"b": np.zeros((3001, 7), np.float32).T}
    storage.bytes_read = 0
    assert load(storage, select=lambda _: target).step == 2
    assert storage.bytes_read == target["b"].nbytes
    np.testing.assert_equal(target, make_state("b"))
    loaded = load(storage, select=lambda _: target, suspects=storage.written[-1:])
    assert (loaded.step, loaded.damaged) == (1, (storage.written[-1],))
    assert storage.bytes_read == 5 * target["b"].nbytes, "of the earlier checkpoint, only the target is read"
    assert has_code(loaded.skipped[0], "other_checksum")


def test_frozen_weights_are_written_once_and_outlive_retention_and_the_source_job(storage):
    state = make_state()
    for step, writers in enumerate((1, 3, 2), 1):
        for saver in [begin(storage, state, step, writer=(at, writers), frozen=FROZEN) for at in range(writers)]:
            saver.wait()
    retire(storage, "j", 1)
    storage.put("jobs/j/frozen/unused", b"")
    remove_debris(storage, "j")
    assert len(storage.list("jobs/j/frozen")) == 2
    branch(storage, find(storage, "j", 3), "k")
    abandon(storage, "j")
    begin(storage, state, 4, job="k", frozen=FROZEN).wait()
    retire(storage, "k", 1)
    assert sum("/frozen/" in key for key in storage.written) == 2
    assert storage.size(storage.written[-1]) < 2 * state["c"].nbytes
    np.testing.assert_equal(load(storage, "k").tensors, state)


def test_a_frozen_weight_that_changes_is_stored_in_each_checkpoint(storage):
    state = make_state()
    saver = None
    for step in (1, 2, 3):
        state["a"][-1, -1] = step
        (saver := begin(storage, state, step, saver=saver, frozen=FROZEN)).wait()
        np.testing.assert_equal(load(storage).tensors, state)
    assert len(storage.list("jobs/j/frozen")) == 2


@pytest.mark.parametrize("damage", [flip_last_bit, FolderStorage.delete])
def test_a_save_repairs_a_frozen_file_for_all_checkpoints(storage, damage, monkeypatch):
    monkeypatch.setattr("workers.common.storage.checkpoints.shards.REVERIFY_SECONDS", 0)
    (saver := begin(storage, make_state(), frozen=FROZEN)).wait()
    damage(storage, storage.written[0])
    assert find(storage, "j", 1) is None
    begin(storage, make_state(), 2, saver=saver, frozen=FROZEN).wait()
    assert all(find(storage, "j", step) for step in (1, 2))


def test_an_unreadable_frozen_file_is_kept_and_replaced_by_a_copy_in_the_shard(storage, monkeypatch):
    read_into = storage.read_into
    with monkeypatch.context() as patch:
        patch.setattr(storage, "read_into", lambda key, *span: fail() if "/frozen/" in key else read_into(key, *span))
        begin(storage, make_state(), frozen=FROZEN).wait()
    assert len(storage.list("jobs/j/frozen")) == 2
    np.testing.assert_equal(load(storage).tensors, make_state())


@pytest.mark.sample(1)
@pytest.mark.parametrize(("shape", "axis"), [((701, 1001), 0), ((701, 1001), 1), ((2, 350_001), 1)])
@pytest.mark.slow
def test_save_restore_and_export_hold_no_whole_tensor(storage, shape, axis, tmp_path):
    whole = np.arange(np.prod(shape), dtype=np.float32).reshape(shape)
    state = {f"w.{offset}": part.copy() for offset, part in zip((0, 13), np.split(whole, [13], axis), strict=True)}
    sliced = {"name": "w", "shape": shape, "axis": axis}
    origins = {f"w.{offset}": {"name": "w", "slice": sliced | {"offset": offset}} for offset in (0, 13)}
    with allocating_less_than(whole.nbytes / 4):
        (saver := begin(storage, state, origins=origins)).fence()
        saver.wait()
        load(storage, select=lambda _: state)
        weights = read_weights(storage, find(storage, "j", None))
        for ckpt in (False, True):
            weights.save(tmp_path, ckpt=ckpt)
    assert np.array_equal(safetensors.numpy.load_file(tmp_path / "weights.safetensors")["w"], whole)
    flip_last_bit(storage, storage.written[0])
    with pytest.raises(StorageError, match=pattern("heard_unreadable_weights", why=pattern("other_checksum"))):
        weights.save(tmp_path)


def test_an_oversized_header_is_not_reported_as_a_wrong_file_size(storage):
    storage.put("file", (2**40).to_bytes(8, "little"))
    with pytest.raises(StorageError, match=pattern("header_too_large", size=2**40, most=100_000_000)):
        locate_tensors(storage, {"key": "file"})


def test_export_preserves_bfloat16_without_mindspore(storage):
    storage.put("file", b"aabbccddeeff")
    slices = [StoredTensor(TensorSpec("bfloat16", (2, width)), "file", at, None) for width, at in ((1, 0), (2, 4))]
    data = b"".join(map(bytes, encode_safetensors({"w": concatenate(storage, slices, 1)}, {})))
    assert safetensors.deserialize(data) == [("w", {"dtype": "BF16", "shape": [2, 3], "data": b"aaccddbbeeff"})]
