"""Baseline all-reduce latency of PyTorch over Gloo, by message size.

Launched by torch_run with one process per rank. Rank 0 writes one JSON line to --out.
"""

import argparse
import json
import time
from pathlib import Path

import torch
import torch.distributed as dist


def main() -> None:
    """Time every size, and report from rank 0."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--sizes", default="4096,1048576,16777216,67108864")
    parser.add_argument("--repeats", type=int, default=20)
    parser.add_argument("--warmup", type=int, default=3)
    parser.add_argument("--ranks", type=int, required=True)
    parser.add_argument("--rank", type=int, required=True)
    parser.add_argument("--meet", required=True)
    parser.add_argument("--out", type=Path, required=True)
    chosen = parser.parse_args()
    dist.init_process_group("gloo", init_method=f"file://{chosen.meet}", rank=chosen.rank, world_size=chosen.ranks)
    seconds: dict[str, list[float]] = {}
    for size in map(int, chosen.sizes.split(",")):
        values = torch.full((size // 4,), float(chosen.rank + 1))
        seconds[str(size)] = []
        for call in range(chosen.warmup + chosen.repeats):
            values.fill_(float(chosen.rank + 1))
            dist.barrier()
            began = time.perf_counter()
            dist.all_reduce(values)
            if call >= chosen.warmup:
                seconds[str(size)].append(time.perf_counter() - began)
        if not bool((values == chosen.ranks * (chosen.ranks + 1) / 2).all()):
            raise ArithmeticError(f"all_reduce gave {values[:3]}")
    if chosen.rank == 0:
        chosen.out.write_text(json.dumps({"torch": torch.__version__, "seconds": seconds}), encoding="utf-8")
    dist.barrier()


if __name__ == "__main__":
    main()
