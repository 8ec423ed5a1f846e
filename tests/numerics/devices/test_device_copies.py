"""A lagging rank's side of a state copy between devices, on the emulator, with a scripted sender."""

import json
import os
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import mindspore as ms
import numpy as np
import pytest

from tests.cann.traces import record
from workers.collectives.group import Received
from workers.common.errors import DivergenceError, PeerLost
from workers.common.wire.protocol import decode, encode
from workers.compute.device.arrays import fill, make_tensor, select_transfer_mode, upload
from workers.compute.device.transfer import create_transfer
from workers.compute.internals.runtime import synchronize_streams_only
from workers.numerics.state import State
from workers.rank.membership import device_copies
from workers.rank.membership.state_sync import StateExtras, _receive_directly

pytestmark = pytest.mark.mindspore
SIZE = 50_001


def create_state(step):
    arrays = {name: np.full(SIZE + index, step + index, np.float32) for index, name in enumerate("abc")}
    arrays |= {"count": np.array(step, np.int64), "frozen": np.ones(SIZE, np.float32).astype("bfloat16")}
    parameters = {name: ms.Parameter(make_tensor(upload(array)), name, False) for name, array in arrays.items()}
    return State(create_transfer(parameters, []).views, ())


class Sender:
    """The process group and the communicator that connect to rank 1. `fault` happens in the third exchange."""

    def __init__(self, state, fault):
        self._copier = device_copies.DeviceCopier(None, None, state.arrays, state.arrays)
        self._fault = fault
        self._header = encode(StateExtras(7, b"", b"", {}, (), ()))
        self._unsent = []
        self.batches = []

    def exchange(self, outgoing, incoming):
        if outgoing:
            offer = self._copier._offer(decode(device_copies.Request, outgoing[1].header))
            self._header = encode(offer)
            self._unsent = [*offer]
        return dict.fromkeys(incoming, Received(self._header, ()))

    def start(self, _, receives):
        self.batches.append([self._unsent.pop(0) for _ in receives[1]])
        for name, value in zip(self.batches[-1], receives[1], strict=True):
            value[...] = self._copier.source.get_value(name)
        if len(self.batches) == 3 and self._fault:
            self._fault(receives[1][0])
        return SimpleNamespace(wait=lambda: None)


def receive(state, source, fault=None, *, has_state=True):
    sender = Sender(source, fault)
    copier = device_copies.create_copier(sender, sender, state, state)
    with patch.object(device_copies, "BATCH_BYTES", SIZE):
        assert _receive_directly(copier, state, sender, (1,), has_state=has_state).step == 7
    return sender.batches


def lose_sender(_):
    raise PeerLost(1, "closed")


def check_copies():
    select_transfer_mode()
    source = create_state(7)
    state = create_state(6)
    before = state.copy()
    for fault, error in (lose_sender, PeerLost), (lambda value: fill(value, 0), DivergenceError):
        with pytest.raises(error):
            receive(state, source, fault)
        assert all(state.read(name).tobytes() == array.tobytes() for name, array in before.items())
    assert state.digest() != source.digest()
    with record() as trace:
        batches = receive(state, source, has_state=False)
        assert state.digest() == source.digest()
    assert len(batches) >= 3
    assert sorted(name for batch in batches for name in batch) == ["a", "b", "c", "count"]
    assert trace.uploaded_bytes + trace.downloaded_bytes < SIZE
    assert all(state.read(name).tobytes() == source.read(name).tobytes() for name in state.names)


def test_only_differing_tensors_move_and_a_failed_copy_is_undone(npu):
    npu.call(check_copies)


def list_awaited():
    """Return what MindSpore's two `synchronize` functions wait for."""
    modules = ms.runtime.stream, ms.hal.stream
    originals = [module.synchronize_ for module in modules]
    ms.mint.zeros(3).asnumpy()
    with Path(os.environ["ASCEND_HOME_PATH"], f"emulator/traces/{os.getpid()}.jsonl").open() as file:
        file.read()
        synchronize_streams_only.__wrapped__()
        try:
            ms.mint.ones(3)
            ms.runtime.synchronize()
            ms.hal.synchronize()
        finally:
            for module, original in zip(modules, originals, strict=True):
                module.synchronize_ = original
        return [(event[1], event[2]) if event[1] == "wait" else event[1] for event in map(json.loads, file)]


def test_a_pipeline_stage_never_waits_for_the_whole_device(npu):
    events = npu.call(list_awaited)
    assert set(events[events.index("kernel") + 1 :]) == {("wait", "stream")}
    assert ("wait", "device") not in events
