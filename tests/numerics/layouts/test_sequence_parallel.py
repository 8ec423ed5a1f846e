"""Sequence parallelism and stream waits in the recipe, with real ranks on the emulator."""

import shutil

import numpy as np
import pytest

from benchmarks.emulated.training import find_updates
from tests.cann.node import create_node
from tests.cann.passes import passing_doctor
from tests.cann.traces import Trace, read_trace
from tests.conformance.test_blocks import copy_with_small_budget
from tests.numerics.devices import hccl_faults
from tests.numerics.devices.test_ascend_recipe import PLAIN_ROPE, read_config
from tests.support.ranks.runs import train
from workers.common.wire.protocol import Layout
from workers.recipes.finetune import FOLDER

pytestmark = pytest.mark.mindspore
LAYERS = 2
PARTS = 4
STEPS = 10
LORA = {"lora": 3, "lora_targets": "all-linear", "lora_dropout": 0.1}
FOLLOW_ORDERS = """
def build(ctx, build=build):
    if folder := ctx.params.pop("orders", None):
        import_module(".orders", __name__).follow_orders(folder)
    return build(ctx)
"""


def describe_job(folder, model="qwen3", length=23, **params):
    """Return the changes to the recipe's spec. The chunks have 6, 6, 6 and 5 tokens."""
    config = read_config(model) | {
        "num_hidden_layers": LAYERS,
        "num_attention_heads": PARTS,
        "num_key_value_heads": PARTS,
    }
    config.pop("layer_types", None)
    if model == "qwen3_5_text":
        config |= {"layer_types": ["linear_attention", "full_attention"], "rope_parameters": PLAIN_ROPE}
    np.save(
        folder / "tokens.npy", np.random.default_rng(0).integers(0, config["vocab_size"], 32 * (length + 1), np.int32)
    )
    data = {"data": str(folder / "tokens.npy"), "length": length, "validation": 0, "warmup": 0}
    spec = {"params": {"model": None, "config": config, "parts": PARTS} | data | params, "epochs": None}
    spec |= {"resources": {"npu": 1}, "precision": {"compute": "bf16"}, "transport": "hccl", "eval_on_start": False}
    return spec | {"shards": 2, "shard_batch": 1, "checkpoint": {"every_seconds": 0}}


def count_waits(step):
    """Return how often the host has waited for the latest exchange, and how often the compute stream has."""
    latest = None
    by_host = 0
    for event in step.events:
        latest = event.operation if event.is_transfer else latest
        by_host += event.kind == "poll" and event.operation == latest
    return by_host, sum(event.kind == "stream_wait" for event in step.events)


def read_step(job):
    """Return the first rank's events of the latest step."""
    trace = read_trace(job.node.home / f"emulator/traces/{job.ranks[0].report.pid}.jsonl")
    return Trace(trace.events[slice(*find_updates(trace)[-2:])])


def test_one_hash_on_one_two_and_four_ranks_with_both_transports_and_a_kill(tmp_path, monkeypatch):
    code = copy_with_small_budget(FOLDER, tmp_path, FOLLOW_ORDERS)
    shutil.copy(hccl_faults.PROGRAM / "orders.py", code)
    monkeypatch.setattr(hccl_faults, "PROGRAM", code)
    spec = describe_job(tmp_path) | {"recompute": ["layers.1"]}
    first = {"layout": {"tensor": PARTS}, "conformance": "on"}
    with hccl_faults.open_job(PARTS, STEPS, tracing=True, is_checked=True, **spec, **first) as job:
        job.hold(steps=2, restores=True)
        # Each of two micro-batches has two passes. A layer has nine exchanges, and its recomputation four. The
        # embedding, the ends of the layers and the loss have five.
        assert count_waits(read_step(job)) == (2 * 2, 2 * (9 * LAYERS + 4 + 5))
        job.hold(steps=1, order={"work": {"transport": "host"}})
        job.hold(layout=Layout(tensor=2), order={"work": {"transport": "hccl"}})
        job.plan({"victim": job.ranks[3].report.pid, "moment": "launched transfer", "fraction": 0.3})
        job.wait(lambda: job.ranks[3].exit and len(job.read_log("recovered", job.generation)) == 3)
        assert job.ranks[2].report.pid in {entry["pid"] for entry in job.read_log("compute abort")}
        job.hosts = [2, 1]
        hashes = job.finish()
        verdicts = job.ranks[2].report.result.conformance
        single = train(FOLDER, 1, tmp_path / "single", **spec, steps=STEPS, environment=job.node.variables)
    assert hashes == {single.result.weights_sha256}
    assert verdicts[0].outcome == "passed", verdicts[0].text


@pytest.mark.endurance
@pytest.mark.parametrize(
    ("params", "ranks", "fields"),
    [
        (LORA, 3, {"layout": {"tensor": 3}}),
        (LORA, 4, {"layout": {"tensor": 2, "stages": 2, "speeds": "3-1-1-1"}, "compress": {"activations": "fp16"}}),
        ({}, 4, {"layout": {"tensor": 2, "stages": 2}, "recompute": "all", "audit": 1.0}),
        ({}, 4, {"layout": {"tensor": 2, "weights": 2}}),
        ({"length": 3}, 2, {"layout": {"tensor": 2}}),
        ({"model": "qwen3_5_text", "parts": 2}, 2, {"layout": {"tensor": 2}}),
    ],
    ids=["three ranks", "speeds", "pipeline", "ZeRO-3", "fewer tokens than chunks", "linear attention"],
)
def test_other_layouts_keep_the_hash(tmp_path, params, ranks, fields):
    node = create_node(tmp_path, ranks, tracing=False)
    spec = describe_job(tmp_path, **params) | {"steps": 3, "environment": node.variables}
    with passing_doctor(node):
        parallel = train(FOLDER, ranks, tmp_path / "parallel", **spec, **fields)
    single = train(FOLDER, 1, tmp_path / "single", **spec, **{x: fields[x] for x in fields.keys() & {"compress"}})
    assert parallel.result.weights_sha256 == single.result.weights_sha256
