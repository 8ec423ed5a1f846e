"""The choice between whole passes, single blocks and no check, and the time limits of the reference process."""

import subprocess
import time
from types import SimpleNamespace

import numpy as np
import pytest

from workers.common.messages.reason import NOTHING, Reason, kinds_in
from workers.conformance import process
from workers.conformance.budget import BlockCost, choose_scope, refuse_large_graph

TERA = 1e12
SIDE_CHANNEL = Reason.of("conformance_side_channel")


def list_calls(layer_tflop, variants=1):
    """Return 36 layers, and a head of which a tenth is compared."""
    flops = layer_tflop * TERA
    layers = [BlockCost(f"layers.{x}", "layer", x % variants, frozenset(), flops, flops, 0, 0) for x in range(36)]
    return [*layers, BlockCost("<loss>", "<loss>", 0, frozenset(), 3 * flops, 0.3 * flops, 0, 0)]


@pytest.mark.parametrize(
    ("calls", "pass_bytes", "obstacle", "blocks"),
    [
        (list_calls(0.05), 1e9, NOTHING, []),
        (list_calls(0.05), 33e9, NOTHING, ["layers.18", "<loss>"]),
        (list_calls(0.06), 1e9, NOTHING, ["layers.18", "<loss>"]),
        (list_calls(0.3), 1e9, SIDE_CHANNEL, []),
        (list_calls(4, variants=2), 33e9, NOTHING, ["layers.18", "layers.19", "<loss>"]),
        (list_calls(4, variants=36), 33e9, NOTHING, ["layers.18", "<loss>"]),
    ],
)
def test_the_strongest_comparison_within_the_budget_is_chosen(calls, pass_bytes, obstacle, blocks):
    scope = choose_scope(calls, pass_bytes, obstacle)
    assert ([item.block for item in scope.blocks], scope.skip_reason) == (blocks, "")


@pytest.mark.parametrize(
    ("layer_tflop", "obstacle", "code"),
    [(10, NOTHING, "conformance_blocks_cost"), (1, SIDE_CHANNEL, "conformance_side_channel")],
)
def test_a_check_that_cannot_fit_is_skipped_with_its_cost(layer_tflop, obstacle, code):
    scope = choose_scope(list_calls(layer_tflop), 33e9, obstacle)
    assert (scope.blocks, kinds_in(scope.skip_reason)) == ((), {"conformance_too_large", code})


def test_a_graph_is_refused_by_its_tokens():
    assert not refuse_large_graph(10**9, [np.zeros((4, 1024), np.float32)])
    assert "conformance_no_blocks" in kinds_in(refuse_large_graph(10**9, [np.zeros((4, 1024), np.int32)]))


@pytest.mark.parametrize(
    ("cpu_seconds", "seconds_left", "device", "expected"),
    [
        (601, 60, "npu", Reason.of("conformance_too_slow", seconds=600)),
        (599, -1, "npu", Reason.of("conformance_timeout", seconds=720)),
        (599, -1, "cpu", Reason.of("conformance_timeout", seconds=1800)),
    ],
)
def test_a_stopped_reference_names_the_limit_that_it_reached(cpu_seconds, seconds_left, device, expected, monkeypatch):
    monkeypatch.setattr(process, "_measure_usage", lambda reference: (0, cpu_seconds))
    monkeypatch.setattr(process, "measure_spare_memory", lambda: 1 << 30)
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as run:
        assert process._watch(run, SimpleNamespace(device=device), time.monotonic() + seconds_left) == expected
