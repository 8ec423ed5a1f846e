"""Decodes one rollout batch in a process on the CANN emulator, and trains on it."""

import json
import re
from dataclasses import replace
from itertools import pairwise, product
from types import SimpleNamespace
from unittest.mock import patch

import numpy as np
from mindspore import mint, runtime
from safetensors import safe_open

from tests.cann.traces import Trace, record
from tests.numerics.finetune.rollouts import PROMPTS, describe_job
from tests.numerics.recipes.recipe_micro_batch import COMPARE_ONCE, RECIPE, summarize
from workers.common.local_spec import checked, read_spec, work_of
from workers.compute.checks.decoding_cases import DECODING
from workers.compute.checks.determinism import check_determinism
from workers.compute.device.arrays import make_tensor
from workers.compute.engine.executor import MicroBatch
from workers.compute.operators.decoding import sample_logits
from workers.rank.preparation import prepare
from workers.rollouts import decoding
from workers.rollouts.passes import PolicyRunner, holding_weights
from workers.rollouts.sampler import draw_noise, sample_partition
from workers.tools.tiny_model import write_weights

MARK_SHAPE = 7, 5, 3, 2, 1
LONG_PROMPT = [{"role": "user", "content": "why is the sky blue? " * 7}]
"""It has more than one chunk of the delta rule, and a sliding window skips whole blocks of its cache."""
PREFILL_CHUNK = 140
ROWS = 4
WIDER_AXES = {
    r"[qkv]_proj|[qk]_norm|(q_b|kv_a|kv_b)_|in_proj_(qkv|z)|conv1d|linear_attn.norm": (0, 8),
    r"(o|out|kv_b)_proj.weight": (1, 8),
    r"(gate|up)_proj(.weight)?$": (-2, 32),
    r"(gate|up)_proj.bias|down_proj(.weight)?$": (-1, 32),
}
"""The axis and the factor by which a tensor grows, by a pattern of its name."""


def widen_model(folder):
    """Give a fixture random weights whose heads and MLPs are within the limits of all fused kernels."""
    config = json.loads((folder / "config.json").read_bytes())
    fields = config.get("text_config", config)
    for ending, factor in ("head_dim", 8), ("kv_lora_rank", 8), ("intermediate_size", 32):
        fields |= {name: value * factor for name, value in fields.items() if name.endswith(ending)}
    if "norm_topk_prob" in fields:  # as in the published models, which therefore have two more launches
        fields["norm_topk_prob"] = True
    shapes = {}
    for path in sorted(folder.glob("*.safetensors")):
        with safe_open(path, "numpy") as file:
            shapes |= {name: file.get_slice(name).get_shape() for name in file.keys()}  # noqa: SIM118 - no mapping
        path.unlink()
    (folder / "model.safetensors.index.json").unlink(missing_ok=True)
    for (name, shape), (pattern, (axis, factor)) in product(shapes.items(), WIDER_AXES.items()):
        if re.search(pattern, name):
            shape[axis] *= factor
    wide = write_weights(folder / "wide", config, {name: tuple(shape) for name, shape in shapes.items()})
    for path in wide.iterdir():
        path.replace(folder / path.name)


def describe_device_job(folder, model, params, compute="bf16", **spec):
    """Return the spec of a GRPO job on an NPU. See `describe_job`. In 16 bits, the model suits the fused kernels."""
    spec = describe_job(folder, model, params, **spec)
    if compute != "fp32":
        widen_model(folder / model)
    return spec | {"resources": {"npu": 1}, "precision": {"compute": compute}}


def describe_batch(folder, model, params, compute):
    """Return the spec for `run_rollouts`, whose micro-batch has two groups with prompts of different lengths."""
    params = {"max_completion_length": 5, "group_size": 2, "rollout_batch_size": ROWS} | params
    return describe_device_job(folder, model, params, compute, prompts=[LONG_PROMPT, PROMPTS[0]], shards=1, steps=1)


def run_rollouts(spec):
    """Return the metrics of a micro-batch, the numeric class, and the traces of its parts.

    `token` is the last decoding pass, and `training` the micro-batch. `held_bytes` stay allocated between two passes.
    """
    with COMPARE_ONCE, patch("workers.rank.preparation.blocks.store_cost_profile"):
        prepared = prepare(work_of(checked(read_spec(RECIPE) | spec, 1), RECIPE, 0, ""))
    step = prepared.step
    rollouts = step.feed.dataset
    for name, array in step.executor.blocks.store.arrays.items():
        if not array.tensor.asnumpy().astype(np.float32).any():  # the B of an adapter, a bias or a centered norm
            array[...] = np.random.default_rng(len(name)).normal(0, 0.1, array.shape).astype(array.dtype)
    batch, passes, held_bytes = _decode(step, rollouts)
    columns = rollouts.policy.create_columns(batch.completions, np.arange(len(batch.completions)))
    micro_batch = MicroBatch((0, 0, 0), len(columns[0]), columns, lambda name, value: None)
    with record() as training:
        step.executor.forward(micro_batch, 0, None)
        step.executor.backward(micro_batch, 0, None)
    metrics = prepared.partitioner.loaded.hooks.take_metrics()
    events = passes[-1].events
    marks = [at for at, event in enumerate(events) if event.call and event.call.tensors[0].shape == MARK_SHAPE]
    cost = prepared.partitioner.memory.profile.rollouts
    return SimpleNamespace(
        metrics={name: total / weight for name, (total, weight) in metrics.items()},
        numeric_class=prepared.numeric_class,
        compiled_kernels={name for trace in (*passes, training) for name in trace.compiled_kernels},
        token=summarize(Trace([event for at, event in enumerate(events) if at not in marks])),
        layer_launches=[Trace(events[begin + 1 : end]).kernels.total() for begin, end in pairwise(marks[1:])],
        held_bytes=held_bytes,
        cache_bytes=sum(cost.caches.values()),
        estimated_bytes=sum(sum(each.values()) for each in (cost.caches, cost.converted, cost.stacked)),
        training=summarize(training),
    )


def _decode(step, rollouts):
    """Return a batch, the trace of each pass with a marker before each block, and the most memory between passes."""
    passes = []
    allocated = []
    stop_tokens = []

    class MarkingRunner(PolicyRunner):
        def sample_next(self, *arguments):
            with record() as trace:
                allocated.append(runtime.memory_allocated())
                passes.append(trace)
                choices = super().sample_next(*arguments)
            if len(choices.tokens) == ROWS and not stop_tokens:  # so that a sequence leaves the cache
                stop_tokens.append(choices.tokens[1])
            return choices

        def _run_block(self, *arguments):
            mint.zeros(MARK_SHAPE)
            return super()._run_block(*arguments)

    prompts = [each.ids for each in rollouts.text.train]
    stopping = replace(rollouts, text=SimpleNamespace(stop_tokens=stop_tokens))
    with holding_weights(step, step.executor, rollouts.policy), patch.object(decoding, "PREFILL_CHUNK", PREFILL_CHUNK):
        runner = MarkingRunner(step, step.executor, rollouts, lambda: None)
        batch = decoding.decode_batch(stopping, prompts, [[row] for row in range(ROWS)], runner.sample_next)
    runner.close()
    return batch, passes, max(allocated) - allocated[0]


def run_doctor_cases():
    """Return whether each decoding case of `muster doctor --device npu` passes."""
    return {name: passed for name, passed, _ in check_determinism([*DECODING])}


def sample_on_both(rows, count, size):
    """Return the results of the device's sampler and of the host's, for the same logits and noise."""
    logits = np.random.default_rng(0).normal(0, 3, (rows, size)).astype(np.float32)
    noise = draw_noise([np.random.default_rng(row) for row in range(count)], [size + 20])
    found = sample_logits(*map(make_tensor, (logits, noise.buckets, noise.tokens)))
    return found.asnumpy(), sample_partition(logits, noise)
