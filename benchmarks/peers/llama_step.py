"""Baseline fine-tuning with transformers on PyTorch: fp32, SDPA attention, fused AdamW, and DDP or FSDP2.

Launched by torch_run with one process per rank. Rank 0 writes one JSON line to --out.
"""

import argparse
import ctypes
import json
import re
import time
from contextlib import nullcontext
from functools import partial
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist
import transformers
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from transformers import LlamaForCausalLM

M_TRIM_THRESHOLD = -1
M_MMAP_MAX = -4


def parse_options() -> argparse.Namespace:
    """Parse the command line."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", required=True)
    parser.add_argument("--batches", required=True, help="token ids of shape (steps, samples, length + 1)")
    parser.add_argument("--learning-rate", type=float, required=True)
    parser.add_argument("--micro-batch", type=int, nargs="+", default=[1], help="sizes, which the steps cycle through")
    parser.add_argument("--keep-heap", action="store_true", help="do not return freed memory to the system")
    parser.add_argument("--fsdp", action="store_true", help="shard the model with FSDP2, in place of DDP")
    parser.add_argument("--threads", type=int, default=1)
    parser.add_argument("--ranks", type=int, required=True)
    parser.add_argument("--rank", type=int, required=True)
    parser.add_argument("--meet", required=True)
    parser.add_argument("--out", type=Path, required=True)
    return parser.parse_args()


def keep_heap() -> None:
    """Make glibc reuse freed tensors. By default it unmaps the large ones, and every step faults their pages in."""
    for option, value in ((M_MMAP_MAX, 0), (M_TRIM_THRESHOLD, -1)):
        if not ctypes.CDLL(None).mallopt(option, value):
            raise RuntimeError(f"mallopt({option}, {value}) failed")


def load_model(folder: str) -> LlamaForCausalLM:
    """Load the pretrained model."""
    model, problems = LlamaForCausalLM.from_pretrained(folder, dtype=torch.float32, output_loading_info=True)
    if any(problems.values()):
        raise RuntimeError(f"{folder} does not match its configuration: {problems}")
    return model.train()


def shard_model(model: LlamaForCausalLM) -> LlamaForCausalLM:
    """Shard each decoder layer, and the rest as one group. The peak memory of loading the whole model is forgotten."""
    mesh = init_device_mesh("cpu", (dist.get_world_size(),))
    for module in (*model.model.layers, model):
        fully_shard(module, mesh=mesh)
    Path("/proc/self/clear_refs").write_text("5")
    return model


def average_losses(steps: list[dict[str, float]]) -> None:
    """Replace each step's local loss by the mean of all ranks."""
    losses = torch.tensor([step["loss"] for step in steps], dtype=torch.float64)
    dist.all_reduce(losses)
    for step, loss in zip(steps, losses.tolist(), strict=True):
        step["loss"] = loss / dist.get_world_size()


def train_step(model: nn.Module, optimizer: torch.optim.Optimizer, batch: torch.Tensor, size: int) -> dict[str, float]:
    """Run one step with gradient accumulation, and return its local loss and timings."""
    began = time.perf_counter()
    total = 0.0
    chunks = batch.split(size)
    for chunk in chunks:
        with model.no_sync() if dist.is_initialized() and chunk is not chunks[-1] else nullcontext():
            logits = model(chunk[:, :-1], use_cache=False).logits
            loss = nn.functional.cross_entropy(logits.flatten(0, 1), chunk[:, 1:].flatten()) / len(chunks)
            del logits
            loss.backward()
        total += loss.item()
    computed = time.perf_counter()
    optimizer.step()
    update = time.perf_counter() - computed
    optimizer.zero_grad()
    return {"loss": total, "seconds": time.perf_counter() - began, "update": update, "micro_batch": size}


def main() -> None:
    """Train on this rank, and report from rank 0."""
    options = parse_options()
    if options.keep_heap:
        keep_heap()
    torch.set_num_threads(options.threads)
    torch.set_flush_denormal(True)  # as Muster does; denormal gradients slow the matmuls down
    model = load_model(options.model)
    batches = torch.from_numpy(np.load(options.batches)).long()
    if options.ranks > 1:
        dist.init_process_group("gloo", f"file://{options.meet}", rank=options.rank, world_size=options.ranks)
        replicate = partial(DistributedDataParallel, gradient_as_bucket_view=True, broadcast_buffers=False)
        model = shard_model(model) if options.fsdp else replicate(model)
    groups = [{"params": [item for item in model.parameters() if item.ndim > 1]}]
    groups += [{"params": [item for item in model.parameters() if item.ndim == 1], "weight_decay": 0}]
    optimizer = torch.optim.AdamW(groups, options.learning_rate, fused=True)
    ready_at = time.time()
    sizes = options.micro_batch
    steps = [
        train_step(model, optimizer, batch.chunk(options.ranks)[options.rank], sizes[index % len(sizes)])
        for index, batch in enumerate(batches)
    ]
    if options.ranks > 1:
        average_losses(steps)
    if options.rank == 0:
        peak = 1024 * int(re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[0])
        report = {"torch": torch.__version__, "transformers": transformers.__version__}
        report |= {"ready_at": ready_at, "steps": steps, "peak": peak}
        options.out.write_text(json.dumps(report), encoding="utf-8")
    if options.ranks > 1:
        dist.barrier()
        dist.destroy_process_group()


if __name__ == "__main__":
    main()
