"""Baseline step time of a small GPT in PyTorch: single rank, tensor parallel (DTensor) or pipeline parallel (1F1B).

Launched by torch_run with one process per rank, over Gloo. Rank 0 writes one JSON line to --out.
"""

import argparse
import json
import time
from collections.abc import Callable
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.pipelining import PipelineStage, Schedule1F1B
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

from benchmarks.peers.torch_process import read_peak_bytes

CONTEXT = 128
WIDTH = 256
HEADS = 4
BLOCKS = 4
LETTERS = 96
BATCH = 8


class Attention(nn.Module):  # type: ignore[misc]
    """Causal attention."""

    def __init__(self) -> None:
        super().__init__()
        self.query, self.key, self.value = (nn.Linear(WIDTH, WIDTH) for _ in range(3))
        self.out = nn.Linear(WIDTH, WIDTH, bias=False)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """Apply multi-head self-attention."""
        heads = [
            part(x).view(len(x), CONTEXT, -1, WIDTH // HEADS).transpose(1, 2)
            for part in (self.query, self.key, self.value)
        ]
        seen = nn.functional.scaled_dot_product_attention(*heads, is_causal=True)
        return self.out(seen.transpose(1, 2).reshape(len(x), CONTEXT, -1))


class Block(nn.Module):  # type: ignore[misc]
    """Attention and a feed-forward layer."""

    def __init__(self) -> None:
        super().__init__()
        self.norm1 = nn.LayerNorm(WIDTH)
        self.norm2 = nn.LayerNorm(WIDTH)
        self.attention = Attention()
        self.up = nn.Linear(WIDTH, 4 * WIDTH)
        self.down = nn.Linear(4 * WIDTH, WIDTH, bias=False)
        self.gelu = nn.GELU(approximate="tanh")

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """Apply both pre-norm residual sublayers."""
        x = x + self.attention(self.norm1(x))
        return x + self.down(self.gelu(self.up(self.norm2(x))))


class Embed(nn.Module):  # type: ignore[misc]
    """Token and position embeddings."""

    def __init__(self) -> None:
        super().__init__()
        self.letters = nn.Embedding(LETTERS, WIDTH)
        self.places = nn.Embedding(CONTEXT, WIDTH)

    def forward(self, codes: torch.Tensor) -> torch.Tensor:
        """Return the sum of both embeddings."""
        return self.letters(codes) + self.places(torch.arange(CONTEXT))


def loss_of(logits: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    """Return the mean loss."""
    return nn.functional.cross_entropy(logits.reshape(-1, LETTERS), targets.reshape(-1))


def whole(cells: list[nn.Module], count: int, ranks: int) -> tuple[nn.Module, Callable[..., None]]:
    """Return the model and a step function over `count` micro-batches, tensor parallel if `ranks` > 1."""
    network = nn.Sequential(*cells)
    if ranks > 1:
        plan = {
            "attention.query": ColwiseParallel(),
            "attention.key": ColwiseParallel(),
            "attention.value": ColwiseParallel(),
            "attention.out": RowwiseParallel(),
            "up": ColwiseParallel(),
            "down": RowwiseParallel(),
        }
        mesh = init_device_mesh("cpu", (ranks,))
        for cell in cells[1:-1]:
            parallelize_module(cell, mesh, plan)

    def step(codes: torch.Tensor, targets: torch.Tensor) -> None:
        for inputs, wanted in zip(codes.chunk(count), targets.chunk(count), strict=True):
            loss_of(network(inputs), wanted).backward()

    return network, step


def staged(cells: list[nn.Module], count: int, ranks: int, rank: int) -> tuple[nn.Module, Callable[..., None]]:
    """Return this rank's pipeline stage and step function."""
    border = [0, 1 + BLOCKS // 2, len(cells)]
    network = nn.Sequential(*cells[border[rank] : border[rank + 1]])
    schedule = Schedule1F1B(PipelineStage(network, rank, ranks, torch.device("cpu")), count, loss_fn=loss_of)

    def step(codes: torch.Tensor, targets: torch.Tensor) -> None:
        if rank == 0:
            schedule.step(codes)
        else:
            schedule.step(target=targets)

    return network, step


def main() -> None:
    """Train on this rank, and report from rank 0."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--how", choices=["whole", "staged"], required=True)
    parser.add_argument("--count", type=int, default=8)
    parser.add_argument("--steps", type=int, default=8)
    parser.add_argument("--ranks", type=int, required=True)
    parser.add_argument("--rank", type=int, required=True)
    parser.add_argument("--meet", required=True)
    parser.add_argument("--out", type=Path, required=True)
    chosen = parser.parse_args()
    torch.set_num_threads(1)
    dist.init_process_group("gloo", init_method=f"file://{chosen.meet}", rank=chosen.rank, world_size=chosen.ranks)
    torch.manual_seed(7)
    cells: list[nn.Module] = [Embed(), *[Block() for _ in range(BLOCKS)]]
    cells.append(nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, LETTERS, bias=False)))
    if chosen.how == "whole":
        network, step = whole(cells, chosen.count, chosen.ranks)
    else:
        network, step = staged(cells, chosen.count, chosen.ranks, chosen.rank)
    optimizer = torch.optim.Adam(network.parameters(), lr=1e-3, foreach=False)
    codes = torch.randint(0, LETTERS, (BATCH * chosen.count, CONTEXT))
    seconds = []
    for _ in range(chosen.steps):
        began = time.perf_counter()
        optimizer.zero_grad()
        step(codes, codes.roll(-1, 1))
        optimizer.step()
        seconds.append(time.perf_counter() - began)
    if chosen.rank == 0:
        chosen.out.write_text(json.dumps({"seconds": seconds, "peak_bytes": read_peak_bytes()}), encoding="utf-8")
    dist.barrier()


if __name__ == "__main__":
    main()
