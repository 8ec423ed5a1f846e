"""Native hooks stay off on a build that their guards do not cover, and the fallbacks give the same results."""

import ctypes
import os
import platform
from types import SimpleNamespace
from unittest.mock import Mock

import mindspore as ms
import numpy as np
import pytest

from workers.common.messages.reason import kinds_in
from workers.common.mindspore_versions import TESTED
from workers.compute.device.runtime import is_graph_mode, set_graph_mode
from workers.compute.internals import (
    adam_kernel,
    branch_threads,
    convolutions,
    dataset_threads,
    guards,
    linking,
    matmul_kernel,
    memory_pool,
    scalar_leak,
    seeded_kernels,
    thread_pools,
)
from workers.compute.optimizers.adamw import AdamW
from workers.rank import fork_server
from workers.rank.features import transport_switch

pytestmark = pytest.mark.mindspore


def clear_caches():
    adam_kernel.load_kernel.cache_clear()
    branch_threads._find_import.cache_clear()
    dataset_threads._find_library.cache_clear()
    matmul_kernel._find_library.cache_clear()
    memory_pool._find_pool.cache_clear()
    scalar_leak.patch_scalar_leak.cache_clear()
    seeded_kernels.can_reach_kernels.cache_clear()


@pytest.fixture(autouse=True)
def eager_mode_and_empty_caches():
    was_graph_mode = is_graph_mode()
    set_graph_mode(False)
    clear_caches()
    yield
    clear_caches()
    set_graph_mode(was_graph_mode)


def forbid_native_access(monkeypatch):
    for owner, name in (ctypes, "CDLL"), (ctypes, "string_at"), (linking, "write_slot"):
        monkeypatch.setattr(owner, name, Mock(side_effect=AssertionError(f"an unguarded call of {name}")))


def test_no_hook_or_probe_calls_into_an_unknown_release(monkeypatch):
    monkeypatch.setattr(ms, "__version__", "2.100.0")
    forbid_native_access(monkeypatch)
    assert adam_kernel.load_kernel() is None
    assert not matmul_kernel.probe_primitive()
    assert not convolutions.install_hook.__wrapped__()
    assert not dataset_threads.can_share_task()
    assert not scalar_leak.patch_scalar_leak()
    assert not memory_pool.align_pool()
    assert memory_pool.read_pool(memory_pool.RESERVED) == 0
    memory_pool.enlarge_pool_blocks(2 << 30)
    with branch_threads.joining_branch_threads():
        assert not branch_threads.can_join_threads()
    with seeded_kernels.SeededKernels().observing():
        assert not seeded_kernels.can_reach_kernels()


@pytest.mark.parametrize(("name", "value"), [("machine", "riscv64"), ("libc_ver", ("musl", "1"))])
def test_thread_pools_are_not_pinned_on_an_unknown_platform(monkeypatch, name, value):
    monkeypatch.setattr(platform, name, lambda: value)
    monkeypatch.setattr(thread_pools, "ms", Mock())  # the settings would last for the rest of the process
    forbid_native_access(monkeypatch)
    assert thread_pools.pin_thread_pools(1).endswith(f"of {os.cpu_count()} cores")
    assert not thread_pools.run_kernels_inline()


@pytest.mark.parametrize("machine", ["x86_64", "aarch64"])
def test_thread_pools_are_pinned_on_any_release(monkeypatch, machine):
    """A narrower guard would change the hashes of jobs with their own environments."""
    monkeypatch.setattr(platform, "machine", lambda: machine)
    for version in (*TESTED, "2.6.0", "3.0.0rc1"):
        monkeypatch.setattr(ms, "__version__", version)
        assert guards.THREAD_POOLS.is_met()


@pytest.mark.parametrize("exports", [{}, {"AdamFp32": Mock()}], ids=["missing", "wrong"])
def test_an_adam_routine_that_fails_its_probe_is_not_used(monkeypatch, exports):
    monkeypatch.setattr(ctypes, "CDLL", lambda path: SimpleNamespace(**exports))
    assert adam_kernel.load_kernel() is None


def train_with_adamw():
    """Return the bytes of the weights and the moments. The tensors are too small for MindSpore to split the update."""
    rng = np.random.default_rng(0)
    shapes = (), (5,), (9, 13)

    def draw():
        return [ms.Tensor(np.array(rng.standard_normal(shape), np.float32)) for shape in shapes]

    weights = [ms.Parameter(value, f"weight{index}") for index, value in enumerate(draw())]
    optimizer = AdamW(weights, 0.1, weight_decay=0.3)
    for _ in range(3):
        optimizer(tuple(draw()))
    return [item.asnumpy().tobytes() for item in (*weights, *optimizer.exp_avg, *optimizer.exp_avg_sq)]


def test_adamw_has_the_same_bits_on_an_unknown_release(monkeypatch):
    assert adam_kernel.load_kernel() is not None
    expected = train_with_adamw()
    monkeypatch.setattr(ms, "__version__", "2.10.1")
    clear_caches()
    assert adam_kernel.load_kernel() is None
    assert train_with_adamw() == expected


@pytest.mark.parametrize("methods", [{}, {"device_stream": lambda: 7}], ids=["missing", "no capsule"])
def test_hccl_is_refused_without_the_handle_of_the_compute_stream(monkeypatch, methods):
    monkeypatch.setattr(ms.runtime, "default_stream", lambda: SimpleNamespace(**methods))
    monkeypatch.setattr(transport_switch, "adds_like_host", lambda dtype: True)
    monkeypatch.setattr(transport_switch, "addresses_views", lambda: True)
    assert "transport_no_addresses" in kinds_in(transport_switch._find_obstacle(SimpleNamespace(npu=1)))


@pytest.mark.parametrize("fields", [41, 49], ids=["missing", "zero"])
def test_the_process_title_is_not_written_without_its_address(monkeypatch, tmp_path, fields):
    assert fork_server.can_set_title()
    (tmp_path / "stat").write_text("1 (python) R" + " 0" * fields)
    monkeypatch.setattr(fork_server, "Path", lambda path: tmp_path / "stat")
    assert not fork_server.can_set_title()
