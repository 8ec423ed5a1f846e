"""Baseline step time of PyTorch DistributedDataParallel over Gloo.

Launched by torch_run with one process per rank. Rank 0 writes one JSON line to --out.
"""

import argparse
import json
import time
from itertools import pairwise
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

BATCH = 32
CLASSES = 10
WIDTHS = (256, 1512, 1512, 1512)


def mlp() -> nn.Module:
    """The multilayer perceptron of about five million parameters that msrun_step.py trains."""
    layers: list[nn.Module] = []
    for width, following in pairwise(WIDTHS):
        layers += [nn.Linear(width, following), nn.ReLU()]
    return nn.Sequential(*layers, nn.Linear(WIDTHS[-1], CLASSES))


def main() -> None:
    """Train on this rank, and report from rank 0."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, default=50)
    parser.add_argument("--warmup", type=int, default=5)
    parser.add_argument("--threads", type=int, default=0)
    parser.add_argument("--ranks", type=int, required=True)
    parser.add_argument("--rank", type=int, required=True)
    parser.add_argument("--meet", required=True)
    parser.add_argument("--out", type=Path, required=True)
    chosen = parser.parse_args()
    if chosen.threads:
        torch.set_num_threads(chosen.threads)
    dist.init_process_group("gloo", init_method=f"file://{chosen.meet}", rank=chosen.rank, world_size=chosen.ranks)
    torch.manual_seed(7)
    network = mlp()
    parameters = sum(item.numel() for item in network.parameters())
    model = DistributedDataParallel(network)
    optimizer = torch.optim.Adam(model.parameters(), lr=1e-3)
    features = torch.randn(BATCH, WIDTHS[0])
    labels = torch.randint(0, CLASSES, (BATCH,))
    seconds = []
    for step in range(chosen.warmup + chosen.steps):
        began = time.perf_counter()
        optimizer.zero_grad()
        loss = nn.functional.cross_entropy(model(features), labels)
        loss.backward()
        optimizer.step()
        loss.item()
        if step >= chosen.warmup:
            seconds.append(time.perf_counter() - began)
    if chosen.rank == 0:
        report = {"torch": torch.__version__, "parameters": parameters, "seconds": seconds}
        chosen.out.write_text(json.dumps(report), encoding="utf-8")
    dist.barrier()


if __name__ == "__main__":
    main()
