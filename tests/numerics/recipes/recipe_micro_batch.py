"""Runs one micro-batch of the fine-tuning recipe. As a module, it takes a JSON list of specs, and saves results."""

import contextlib
import json
import pickle
import sys
from collections import defaultdict
from dataclasses import replace
from functools import cache
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import mindspore as ms
import numpy as np

from service.settings import ROOT
from tests.cann.traces import record
from workers.common.local_spec import checked, read_spec, work_of
from workers.compute.blocks.cast_copies import CastCopies
from workers.compute.blocks.metering import CallMeter
from workers.compute.device.arrays import to_host
from workers.compute.device.runtime import choose_device, set_mode
from workers.compute.engine.executor import MicroBatch
from workers.compute.internals.runtime import dispatch_inline
from workers.compute.operators import ascend, device_logits, fused, fused_attention
from workers.compute.tensor_parallel.vocabulary import VocabCrossEntropy
from workers.rank.preparation import prepare

RECIPE = ROOT / "workers" / "recipes" / "finetune"
COMPARE_ONCE = patch.object(fused, "find_difference", cache(fused.find_difference))
"""A rank builds one program, but this process builds many."""


def start_runtime():
    """Select the NPU. MindSpore's dispatch threads would spin for most of the CPU time."""
    choose_device(1, kind="npu")
    set_mode("eager")
    dispatch_inline()


def run_micro_batch(spec):
    """Return the mean loss, the gradients, the notes and the numeric class, and on an NPU the trace of a second run."""
    with COMPARE_ONCE:
        prepared = prepare(work_of(checked(read_spec(RECIPE) | spec, 1), RECIPE, 0, ""))
    step = prepared.step
    arrays = step.feed.fetch(step.sampling.ids(0, 0), 0).arrays
    gradients = {}
    batch = MicroBatch((0, 0, 0), len(arrays[0]), arrays, gradients.__setitem__)
    for recording in (contextlib.nullcontext, record) if "resources" in spec else [contextlib.nullcontext]:
        with recording() as trace:
            step.executor.forward(batch, 0, None)
            result = step.executor.backward(batch, 0, None)
    return SimpleNamespace(
        loss=result.loss / result.weight,
        gradients={name: np.array(to_host(value), np.float32) for name, value in gradients.items()},
        notes=prepared.notes,
        numeric_class=prepared.numeric_class,
        trace=trace and summarize(trace),
    )


def compare_cast_copies(spec):
    """On the emulator, return the gradients and the casts of a micro-batch without and with the copies of weights."""
    with COMPARE_ONCE:
        step = prepare(work_of(checked(read_spec(RECIPE) | spec, 1), RECIPE, 0, "")).step
    executor = step.executor
    arrays = step.feed.fetch(step.sampling.ids(0, 0), 0).arrays

    def run_passes():
        gradients = {}
        batch = MicroBatch((0, 0, 0), len(arrays[0]), arrays, gradients.__setitem__)
        with record() as trace:
            executor.forward(batch, 0, None)
            executor.backward(batch, 0, None)
        return {name: to_host(x).astype(np.float32) for name, x in gradients.items()}, trace.kernels["aclnnCast"]

    run_passes()  # its copies must not outlive the change of the weights
    rng = np.random.default_rng(0)
    for item in step.model.weights:
        step.model.views[item.name][...] += rng.normal(0, 0.1, item.shape)
    found = run_passes()
    executor.casts = CastCopies(executor.blocks.store, [])
    return run_passes(), found


def update_buffers(spec, change):
    """On the emulator, apply one reduced change to all buffers twice. Return their values, and the second trace."""
    with COMPARE_ONCE:
        step = prepare(work_of(checked(read_spec(RECIPE) | spec, 1), RECIPE, 0, "")).step
    for value in step.model.reduced_buffers.values():
        value[...] = change
    step._update_buffers()
    with record() as trace:
        step._update_buffers()
    return [*map(step.model.transfer.read, step.model.buffers)], summarize(trace)


def check_operators():
    """On the emulator, compare the fused operators with the portable ones where the startup cases do not."""
    selector = fused.OperatorSelector("bf16")
    assert isinstance(fused_attention.create_attention(selector, 256, None), fused_attention.MaskedAttention)
    assert ascend.select_rms_norm(selector, ascend.normalize) is not ascend.normalize

    def compare(operator, shapes, *others):
        case = fused.draw_tensors(shapes, selector.dtype), others
        with record() as trace:
            assert not fused.find_difference(replace(operator, list_cases=lambda _: [case]), "bf16")
        return trace.kernels

    ends = (*range(1, 1030), 1040)
    kernels = compare(fused_attention._describe_packed(16, False, 1040), [(1, 1040, 1, 16)] * 3, ends, None)
    assert kernels["aclnnFlashAttentionVarLenScore"] == 2 * fused.REPEATS
    assert "aclnnSwiGlu" not in compare(ascend.OPERATORS["swiglu"], [(4, 17)] * 2)
    tables = fused.draw_tensors([(1, 2, 1, 4)] * 2)
    assert "aclnnRotaryPositionEmbedding" not in compare(ascend.OPERATORS["rotary"], [(1000, 2, 1, 4)], *tables)


def measure_attention(length, max_length):
    """On the emulator, return the peak memory of attention and its gradient, as the startup trace measures a block."""
    attend = fused_attention.PackedAttention(16, None, None, ms.bfloat16, max_length)
    [x] = fused.draw_tensors([(1, length, 1, 16)], ms.bfloat16)
    fused_attention._create_triangle()
    meter = CallMeter()
    ms.grad(lambda x: attend(x, x, x, [length]).sum())(x)
    return meter.end_backward().peak_bytes


def measure_loss(tokens, vocab_size, chunk_tokens):
    """On the emulator, return the peak memory and the trace of a frozen head's loss and its gradient."""
    hidden, table = (x + 0 for x in fused.draw_tensors([(tokens, 16), (vocab_size, 16)]))
    labels = ms.mint.arange(tokens, dtype=ms.int32)
    with COMPARE_ONCE:
        head = [ms.Parameter(table, requires_grad=False)]
        loss = VocabCrossEntropy(lambda parts: parts[0], head, -100, operators=fused.OperatorSelector("bf16"))
    differentiate = ms.grad(lambda x: loss(x, labels)[0])
    with patch.object(device_logits, "CHUNK_LOGITS", chunk_tokens * vocab_size):
        differentiate(hidden).asnumpy()  # uploads the constants
        ms.runtime.reset_peak_memory_stats()
        before = ms.runtime.memory_allocated()
        with record() as trace:
            differentiate(hidden)
    return ms.runtime.max_memory_allocated() - before, summarize(trace)


def summarize(trace):
    """Return what the tests read of a trace, whose calls cannot be pickled."""
    counts = {name: getattr(trace, name) for name in ("kernels", "compiled_kernels", "synchronizations", "flops")}
    transfers = sum(event.kind in ("upload", "download") for event in trace.events)
    readers = defaultdict(set)  # the kernels that have an operand of each shape
    for call in trace.calls:
        for tensor in call.tensors:
            readers[tensor.shape].add(call.name)
    launches = [event.call.name if event.call else event.kind for event in trace.events if event.is_launch]
    return SimpleNamespace(**counts, transfers=transfers, readers=readers, launches=launches)


if __name__ == "__main__":
    Path("results.pickle").write_bytes(pickle.dumps([run_micro_batch(spec) for spec in json.loads(sys.argv[1])]))
