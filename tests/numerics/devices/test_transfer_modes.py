"""Contract tests of both host-device transfer modes."""

from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import mindspore as ms
import numpy as np
import pytest
from mindspore import Parameter, Tensor, nn, ops

from tests.numerics.training.test_regroup import SPEC, TINY, crew, like, undisturbed
from tests.support.fork_servers import SERVERS
from workers.common.storage.checkpoints.tensors import compute_checksum
from workers.common.wire.reports import Result
from workers.compute.device.arrays import LINK, make_tensor, read_tensor, set_copying
from workers.compute.device.transfer import CopyTransfer, HostCopies, Transfer, ZeroCopyTransfer, create_transfer
from workers.local import LocalRun, run_local
from workers.numerics.state import State
from workers.rank.rank_state import RankState

pytestmark = pytest.mark.mindspore


class Network(nn.Cell):  # type: ignore[misc]
    """Multiplies its input by its weight and key, and counts its calls."""

    def __init__(self) -> None:
        super().__init__()
        self.weight = Parameter(Tensor(np.ones(4, np.float32)), name="weight")
        self.calls = Parameter(Tensor(np.zeros((), np.float32)), name="calls", requires_grad=False)
        self.key = Parameter(Tensor(np.ones(1, np.int32)), name="key", requires_grad=False)

    def construct(self, x: Tensor) -> Tensor:
        ops.assign(self.calls, self.calls + 1)
        return x * self.weight * self.key.astype(ms.float32)


@pytest.fixture(autouse=True)
def _graphs() -> Iterator[None]:
    mode = ms.get_context("mode")
    ms.set_context(mode=ms.GRAPH_MODE)
    yield
    ms.set_context(mode=mode)
    set_copying(False)


@pytest.fixture(params=[ZeroCopyTransfer, CopyTransfer])
def made(request: pytest.FixtureRequest) -> tuple[Transfer, Network, Any]:
    """Return a transfer mode, its network after two runs, and the input array."""
    network = Network()
    x = np.full(4, 3, np.float32)
    set_copying(request.param is CopyTransfer)
    transfer: Transfer = request.param({"weight": network.weight, "calls": network.calls}, [network.key])
    for _ in range(2):
        transfer.run(network, [make_tensor(x)])
    transfer.bind()
    return transfer, network, x


def test_writes_are_visible_between_graph_and_host_arrays(made: tuple[Transfer, Network, Any]) -> None:
    transfer, network, x = made
    transfer.views["weight"][...] = [1, 2, 3, 4]
    transfer.draw([np.int32(5)])
    assert transfer.run(network, [make_tensor(x)]).asnumpy().tolist() == [15, 30, 45, 60]
    assert transfer.views["calls"] == 3
    transfer.views["calls"][...] = 7
    transfer.run(network, [make_tensor(x)])
    assert transfer.views["calls"] == 8
    assert transfer.views["weight"].tolist() == [1, 2, 3, 4]
    assert transfer.detached() == []


def test_inputs_are_read_when_the_graph_runs(made: tuple[Transfer, Network, Any]) -> None:
    transfer, network, x = made
    inputs = transfer.inputs([x])
    for value in (2, 5):
        x[...] = value
        assert read_tensor(transfer.run(network, inputs(np.float32(0.5)))).tolist() == [value / 2] * 4


def test_transfer_preserves_every_bit(made: tuple[Transfer, Network, Any]) -> None:
    """Includes denormals, which arithmetic may flush to zero, and NaN payloads."""
    transfer, network, x = made
    odd = np.array([1, 0x80000000, 0x7FC12345, 0x00012345], np.uint32)
    transfer.views["weight"].view(np.uint32)[...] = odd
    transfer.run(network, [make_tensor(x)])
    assert transfer.views["weight"].view(np.uint32).tolist() == odd.tolist()


@pytest.mark.parametrize("variable", ["MUSTER_TRANSFER_MODE", "MUSTER_ROAD"])
def test_copies_share_no_memory_even_on_a_cpu(variable: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise these tests could not detect code that relies on aliasing."""
    monkeypatch.setenv(variable, "copied")
    network = Network()
    x = np.full(4, 3, np.float32)
    transfer = create_transfer({"weight": network.weight, "calls": network.calls}, [network.key])
    outputs = transfer.run(network, [make_tensor(x)])
    before = transfer.views["weight"]
    given = read_tensor(outputs)
    outputs.asnumpy()[...] = 0
    assert given.tolist() == [3] * 4
    transfer.run(network, [make_tensor(x)])
    before[...] = 9
    assert network.weight.asnumpy().tolist() == transfer.views["weight"].tolist() == [1] * 4


def test_reading_the_state_uploads_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MUSTER_TRANSFER_MODE", "copied")
    transfer = create_transfer({"weight": Network().weight}, [])
    state = State(transfer.views, ("weight",))
    uploaded = LINK.uploaded
    assert "weight" in transfer.views
    assert state.copy()["weight"].tolist() == [1] * 4
    state.digest(), state.weights_sha256(), transfer.flush()
    assert LINK.uploaded == uploaded


def test_a_constant_is_hashed_once_until_it_is_written(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MUSTER_TRANSFER_MODE", "copied")
    network = Network()
    transfer = create_transfer({"weight": network.weight, "calls": network.calls}, [])
    transfer.views.constants = {"weight"}
    state = State(transfer.views, ("weight",))
    state.digest()
    downloaded = LINK.downloaded
    assert state.describe("weight").read_checksum() == compute_checksum(np.ones(4, np.float32))
    assert (state.describe("calls").read_checksum, LINK.downloaded) == (None, downloaded)
    state.arrays["weight"][...] = 2
    transfer.flush()
    assert state.describe("weight").read_checksum() == compute_checksum(np.full(4, 2, np.float32))


def test_frozen_weights_are_not_constant_if_the_update_runs_user_code() -> None:
    class Schedule(nn.learning_rate_schedule.LearningRateSchedule):
        pass

    def list_constants(rate: Any, on_gradients: Any = None) -> Any:
        program = SimpleNamespace(on_gradients=on_gradients)
        model = SimpleNamespace(program=program, optimizer=nn.SGD([Network().weight], rate), half_stored={"half"})
        rank = Mock(state=State(HostCopies({}), ()), engine=Mock(model=model), list_frozen=lambda: {"half", "full"})
        RankState._declare_constants(rank)
        return rank.state.arrays.constants

    assert list_constants([0.1, 0.2]) == {"half", "full"}
    assert list_constants(0.1, on_gradients=tuple) == list_constants(Schedule()) == {"half"}


@pytest.fixture(scope="module")
def alone(tmp_path_factory: pytest.TempPathFactory) -> Result:
    return undisturbed(tmp_path_factory.mktemp("alone"))


class GoingOn(LocalRun):
    """A run that resumes from the first checkpoint of another run."""

    below = 2


@pytest.mark.sample(1)
@pytest.mark.parametrize(("saves", "goes_on"), [("", "copied"), ("copied", "")], ids=["in place first", "copied first"])
def test_checkpoints_are_portable_between_transfer_modes(
    saves: str, goes_on: str, alone: Result, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MUSTER_TRANSFER_MODE", saves)
    run_local(SPEC | {"pace_ms": 0, "epochs": 3}, TINY, 1, tmp_path, servers=SERVERS)
    monkeypatch.setenv("MUSTER_TRANSFER_MODE", goes_on)
    with crew(tmp_path, 1, 0, kind=GoingOn, pace_ms=0) as made:
        ended = made.result()
        restored = made.run.ranks[0].report.restored
    assert restored is not None
    assert restored.step == 10
    assert like(ended, alone)
