"""Checkpoints and state copies download only those tensors in device memory that they need, on the calling thread."""

import threading
from collections import Counter
from functools import partial

import numpy as np
import pytest

from tests.support.eventually import eventually
from tests.unit.workers.common.storage.test_streaming import FROZEN, begin, load, make_state, storage
from workers.common.storage.checkpoints import checkpoint, on_demand, shards
from workers.common.storage.checkpoints.checkpoint import Save, Saver
from workers.common.storage.checkpoints.copies import Copier
from workers.common.storage.checkpoints.tensors import DeviceTensor, compute_checksum
from workers.rank.checkpoints.saving import stretch_interval
from workers.rank.membership.state_sync import _view_range

__all__ = ["storage"]


class Device:
    """Holds the frozen weights a and b and the trained ones c and d, and counts their downloads."""

    def __init__(self):
        self.arrays = make_state("abcd")
        self.downloads = Counter()
        self.tensors = {name: self._describe(name, array) for name, array in self.arrays.items()}

    def _describe(self, name, array):
        read_checksum = partial(str, compute_checksum(array)) if name in FROZEN else None
        return DeviceTensor(array.dtype, array.shape, partial(self._download, name), partial(id, array), read_checksum)

    def _download(self, name):
        assert threading.current_thread() is threading.main_thread()
        self.downloads[name] += 1
        return self.arrays[name].copy()

    def take_downloads(self):
        names = "".join(sorted(self.downloads.elements()))
        self.downloads.clear()
        return names

    def is_saved(self, storage, step):
        loaded = load(storage)
        is_equal = all(np.array_equal(loaded.tensors[name], array) for name, array in self.arrays.items())
        return loaded.step == step and is_equal


def test_each_writer_downloads_its_share_and_no_stored_weight(storage):
    def save(step, devices):
        count = len(devices)
        writers = enumerate(devices)
        for saver in [begin(storage, each.tensors, step, writer=(at, count), frozen=FROZEN) for at, each in writers]:
            saver.wait()
        assert devices[0].is_saved(storage, step)
        return [each.take_downloads() for each in devices]

    assert save(1, [Device(), Device()]) == ["ac", "bd"]
    assert save(2, [Device(), Device()]) == ["c", "d"]
    assert save(3, [Device()]) == ["cd"], "another process has written b"


def test_a_large_frozen_weight_does_not_unbalance_the_trained_ones():
    sizes = {"table": 100, "left": 10, "right": 10}
    saves = [Save("j", 1, 1, writer, 2, {}, frozen=frozenset({"table"})) for writer in range(2)]
    assert [save.select_shard(sizes) for save in saves] == [["table", "left"], ["right"]]


@pytest.mark.parametrize("damage", [b"", b"x"], ids=["truncated", "overwritten"])
def test_a_damaged_frozen_file_is_downloaded_again(storage, tmp_path, monkeypatch, damage):
    monkeypatch.setattr(shards, "REVERIFY_SECONDS", 0)
    device = Device()
    saver = begin(storage, device.tensors, frozen=FROZEN)
    saver.wait()
    device.take_downloads()
    path = next((tmp_path / "jobs/j/frozen").iterdir())
    path.write_bytes(damage and path.read_bytes()[:-1] + damage)
    begin(storage, device.tensors, 2, saver=saver, frozen=FROZEN).wait()
    assert device.take_downloads() in ("acd", "bcd")
    assert device.is_saved(storage, 2)


def test_a_slow_storage_gets_the_frozen_weights_at_a_later_fence(storage, monkeypatch):
    monkeypatch.setattr(checkpoint, "MAX_WAIT_SECONDS", 0.01)
    responds = threading.Event()
    size = storage.size
    monkeypatch.setattr(storage, "size", lambda key: responds.wait() and size(key))
    device = Device()
    saver = begin(storage, device.tensors, frozen=FROZEN)
    saver.fence()
    assert device.take_downloads() == "cd"
    responds.set()
    eventually(lambda: saver.needs_download, 10)
    saver.fence()
    assert device.take_downloads() == "ab"
    saver.wait()
    assert device.is_saved(storage, 1)


def test_frozen_weights_are_downloaded_in_batches(storage, monkeypatch):
    monkeypatch.setattr(on_demand, "MAX_FETCHED_BYTES", 100_000)
    device = Device()
    saver = begin(storage, device.tensors, frozen=FROZEN)
    assert device.take_downloads() == "acd"
    eventually(lambda: saver.needs_download, 10)
    assert len(storage.written) == 1
    saver.wait()
    assert device.take_downloads() == "b"
    assert device.is_saved(storage, 1)


def test_a_weight_whose_bits_have_flipped_on_the_device_leaves_no_damaged_checkpoint(storage):
    device = Device()
    device.arrays["a"][0] += 1
    saver = None
    for step in (1, 2):
        saver = begin(storage, device.tensors, step, saver=saver, frozen=FROZEN)
        saver.wait()
        assert device.is_saved(storage, step)


def test_a_queued_save_copies_no_constant_weight(storage):
    device = Device()
    saver = Saver(storage, lambda *_: None)
    copies = [Copier().copy(device.tensors, FROZEN, []) for _ in range(2)]
    assert device.take_downloads() == "ccdd"
    for step, copy in enumerate(copies, 1):
        saver.enqueue(Save("j", step, 1, 0, 1, {}, frozen=FROZEN), copy)
    saver.wait()
    assert device.take_downloads() == "ab"
    assert device.is_saved(storage, 2)


def test_a_sender_downloads_its_slice_of_the_state_once():
    device = Device()
    tensors = [*device.tensors.values()]
    size = tensors[0].nbytes
    whole = b"".join(array.tobytes() for array in device.arrays.values())
    for _ in range(2):
        assert b"".join(_view_range(tensors, size + 4, 3 * size)) == whole[size + 4 : 3 * size]
    assert device.take_downloads() == "bc"


@pytest.mark.parametrize(("every", "blocked", "interval"), [(60, 1, 60), (60, 20, 200), (60, 3600, 600), (0, 20, 0)])
def test_the_interval_grows_with_the_cost(every, blocked, interval):
    assert stretch_interval(every, blocked) == pytest.approx(interval)
