"""`convolutions: optimized`: its results, its fallback, its numeric class entry and its warnings."""

import json
import os
import platform
from types import SimpleNamespace

import mindspore as ms
import pytest
from mindspore import nn, ops

from tests.support.fork_servers import SERVERS
from tests.support.ranks.forked import run_module
from workers.common.messages.reason import kind_of
from workers.compute.blocks.reachable import list_reachable_functions
from workers.compute.device import convolutions, cpu
from workers.compute.internals.convolutions import install_hook
from workers.local import run_local

pytestmark = [pytest.mark.mindspore, pytest.mark.skipif(platform.machine() != "x86_64", reason="the hook's guard")]
OPTIMIZED = SimpleNamespace(convolutions="optimized", device="cpu")
PROGRAM = """
import sys
from pathlib import Path

import numpy as np
from mindspore import nn


def build(ctx):
    is_reference = "workers.conformance" in sys.orig_argv
    has_hook = "convolution-x86_64" in Path("/proc/self/maps").read_text()
    Path(ctx.params["marks"], f"reference {is_reference}, hook {has_hook}").touch()
    rng = np.random.default_rng(0)
    return ctx.Program(
        network=nn.SequentialCell(nn.Conv2d(3, 20, 3), nn.Tanh(), nn.Conv2d(20, 5, 4, pad_mode="valid"), nn.Flatten()),
        loss=nn.CrossEntropyLoss(),
        optimizer=lambda parameters: nn.SGD(parameters, 0.1),
        dataset=(rng.standard_normal((32, 3, 4, 4), np.float32), rng.integers(0, 5, 32, np.int32)),
    )
"""


def run_check(folder, *arguments, **variables):
    """Return the check's earlier output, and its result."""
    output = run_module("tests.numerics.runtime.convolution_check", *arguments, folder=folder, **variables)
    log, _, result = output.rstrip().rpartition("\n")
    return log, json.loads(result)


@pytest.mark.parametrize(
    ("arguments", "limit"),
    [(["eager", 3], "ALL"), (["eager", 1, "odd channels", "depthwise"], "AVX2"), (["graph", 2, "odd channels"], "ALL")],
    ids=["three threads", "AVX2", "dynamic graph"],
)
def test_all_passes_equal_numpy_at_changing_batch_sizes(tmp_path, arguments, limit):
    log, wrong = run_check(tmp_path, "compare_cases", *arguments, ONEDNN_VERBOSE="1", ONEDNN_MAX_CPU_ISA=limit)
    assert wrong == []
    kernels = [line for line in log.splitlines() if ",convolution," in line]
    assert len(kernels) >= 15
    assert [line for line in kernels if "attr-scratchpad:user" not in line] == [], "only the hook sets that attribute"


def test_memory_stays_flat_while_primitives_are_replaced(tmp_path):
    assert run_check(tmp_path, "measure_growth")[1] < 2000


def test_a_hook_that_fails_its_probe_is_not_installed_and_changes_the_numeric_class(tmp_path):
    log, found = run_check(tmp_path, "fall_back", ONEDNN_VERBOSE="1")
    assert found == [{"convolutions": "plain"}, ["convolutions_probe_failed"], 16 * 16 * 4]
    [kernel] = [line for line in log.partition("after the probe")[2].splitlines() if ",convolution," in line]
    assert "attr-scratchpad:user" not in kernel


def list_warnings(work, *cells):
    return [*map(kind_of, convolutions.describe_convolutions(work, cells, list_reachable_functions))]


@pytest.mark.parametrize(
    ("owner", "name", "value"), [(ms, "__version__", "2.9.0"), (platform, "machine", lambda: "aarch64")]
)
def test_another_build_keeps_the_plain_kernels_and_says_so(monkeypatch, owner, name, value):
    monkeypatch.setattr(owner, name, value)
    monkeypatch.setattr(convolutions, "install_hook", install_hook.__wrapped__)
    monkeypatch.setattr(cpu, "numeric_cpu", lambda: {"instructions": "avx512f"})
    monkeypatch.setattr(os, "environ", {})
    assert convolutions.select_convolutions(OPTIMIZED) == {"convolutions": "plain"}
    assert os.environ == {"ONEDNN_MAX_CPU_ISA": "AVX2"}
    assert list_warnings(OPTIMIZED) == ["convolutions_unsupported"]
    assert list_warnings(SimpleNamespace(convolutions="plain", device="cpu"), nn.Conv1d(1, 1, 1)) == []


def test_an_accelerator_ignores_the_setting_and_says_so(monkeypatch):
    monkeypatch.setattr(convolutions, "is_cpu_target", lambda: False)
    work = SimpleNamespace(convolutions="optimized", device="npu")
    assert (convolutions.select_convolutions(work), list_warnings(work)) == ({}, ["convolutions_on_accelerator"])
    assert list_warnings(SimpleNamespace(convolutions="plain", device="npu"), nn.Conv1d(1, 1, 1)) == []


def test_only_a_network_with_convolutions_is_told_of_the_setting():
    plain = SimpleNamespace(convolutions="plain", device="cpu")
    dense = nn.Dense(1, 1)
    assert (convolutions.select_convolutions(plain), list_warnings(plain, dense)) == ({}, [])
    assert list_warnings(plain, dense, nn.SequentialCell(nn.Conv3d(1, 1, 1))) == ["convolutions_slow"]
    dense.operator = ops.Conv2D(1, 1)
    assert list_warnings(plain, nn.SequentialCell(dense)) == ["convolutions_slow"]


CONVOLVE = ops.Conv2D(1, 1)


def call_function(x):
    return ops.conv2d(x, x)


def call_operator(x):
    return CONVOLVE(x, x)


def test_a_functional_convolution_is_found_but_not_a_layer_with_its_name():
    class Functional(nn.Cell):
        def construct(self, x):
            return ops.conv2d(x, x)

    class Named(nn.Cell):
        def construct(self, x):
            return self.conv1d(x)

    class WithHelper(nn.Cell):
        def construct(self, x):
            return call_function(x)

    class WithGlobalOperator(nn.Cell):
        def construct(self, x):
            return call_operator(x)

    plain = SimpleNamespace(convolutions="plain", device="cpu")
    for kind in (Functional, WithHelper, WithGlobalOperator):
        assert list_warnings(plain, nn.SequentialCell(kind())) == ["convolutions_slow"], kind
    dense = Named()
    dense.conv1d = nn.Dense(1, 1)
    function = Named()
    function.conv1d = ops.conv1d
    assert (list_warnings(plain, dense), list_warnings(plain, function)) == ([], ["convolutions_slow"])


def test_a_job_has_one_hash_on_any_ranks_and_a_reference_without_the_hook(tmp_path):
    code = tmp_path / "code"
    code.mkdir()
    (code / "program.py").write_text(PROGRAM)
    spec = {"name": "convolving", "program": "program:build", "params": {"marks": str(tmp_path)}, "steps": 3}
    spec |= {"shards": 2, "shard_batch": 4, "execution": "eager", "threads": 2, "convolutions": "optimized"}
    one = run_local(spec | {"conformance": "on"}, code, 1, tmp_path / "one", servers=SERVERS)
    two = run_local(spec | {"conformance": "off"}, code, 2, tmp_path / "two", servers=SERVERS)
    assert one.result.weights_sha256 == two.result.weights_sha256
    assert [report.numeric_class["convolutions"] for report in two.reports] == ["optimized"] * 2
    assert [verdict.outcome for verdict in one.result.conformance] == ["passed"]
    marks = {path.name for path in tmp_path.glob("reference*")}
    assert marks == {"reference False, hook True", "reference True, hook False"}
