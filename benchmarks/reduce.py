"""Latency of Muster's deterministic all-reduce, compared with MCCL and Gloo in the same run.

All ranks are on one node, where Muster uses shared memory. The goals apply to two ranks. MPICH does not run here: its
times are constants measured on another machine. The goals between nodes use rate-limited loopback connections. The
overlap goal times a simulated backward pass and its all-reduce; the pass is NumPy work as long as the transfer.
"""

import socket
import sys
import time
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np

from benchmarks.group import run_group
from benchmarks.peers.msrun import run_with_retries
from benchmarks.peers.torch_run import python, run_torch
from benchmarks.report import Report, median, options, p95
from workers.collectives import tree
from workers.collectives.group import Group
from workers.collectives.reduce import create_all_reduce
from workers.common.wire.headers import Header, MicroBatchRecord
from workers.common.wire.protocol import Plan
from workers.numerics.flat_buffer import aligned_zeros, lay_out
from workers.numerics.mesh import find_groups
from workers.numerics.records import pack_records
from workers.numerics.reduction import cover

SIZES = {"4 KB": 4 << 10, "1 MB": 1 << 20, "16 MB": 16 << 20, "64 MB": 64 << 20}
BYTES = ",".join(str(size) for size in SIZES.values())
MICRO_BATCHES = {2: 2, 4: 4, 3: 8}
"""Micro-batches by rank count. Three ranks do not align with the reduction tree and have no peer measurement."""
CABLE = 2_500_000_000 // 8
SO_MAX_PACING_RATE = 47
"""Simulated link bandwidth in bytes per second, and the socket(7) option that enforces it."""
LAYERS = 16
"""Layers of the simulated backward pass."""
MPICH_MS = {"1 MB": 0.36, "16 MB": 5.8, "64 MB": 54}
MCCL = str(Path(__file__).parent / "peers" / "mccl_reduce.py")
GLOO = str(Path(__file__).parent / "peers" / "gloo_reduce.py")


def reduce_seconds(group: Group, plan: Plan, size: int, micro_batch_count: int, repeats: int) -> list[float]:
    """Return this rank's all-reduce latencies in seconds, with a barrier before each call. Verifies the first sum."""
    layout = lay_out([("values", "gradient", (size // 4,))])
    place = find_groups(plan, group.rank)
    zeros = aligned_zeros if group.memory is None else group.memory.floats
    reduce = tree.TreeReduce(group, layout, place.ranges, zeros(layout.size))
    mine = {}
    result = layout.empty()
    for node in cover(micro_batch_count, *place.micro_batches):
        flat = layout.empty(zeros)
        flat[:] = sum(micro_batch + 1 for micro_batch in range(*node))
        mine[node] = flat
    records = pack_records(
        MicroBatchRecord(micro_batch, 1, 0.0, 1.0, b"", {}) for micro_batch in range(*place.micro_batches)
    )
    header = Header(0, 0, 1, False, b"", records)
    seconds = []
    for _ in range(repeats + 2):
        reduce.gather_headers(header)
        # The reduction overwrites its inputs, which does not affect the timing of later calls.
        began = time.perf_counter()
        totals = reduce.collect(header, micro_batch_count, mine)
        reduce.finish(totals, result)
        seconds.append(time.perf_counter() - began)
        if len(seconds) == 1 and not np.all(result[: size // 4] == np.float32((micro_batch_count + 1) / 2)):
            raise ArithmeticError(f"the reduce gave {result[:3]}")
    return seconds[2:]


def limit_bandwidth(group: Group) -> None:
    """Rate-limit this rank's connections."""
    for link in group.links.values():
        link.setsockopt(socket.SOL_SOCKET, SO_MAX_PACING_RATE, CABLE)


def compute_for(seconds: float) -> None:
    """Use `seconds` of CPU time in kernels that release the GIL."""
    values = np.ones(1 << 17, np.float32)
    end = time.thread_time() + seconds
    while time.thread_time() < end:
        np.cos(values, out=values)


def time_backward(group: Group, plan: Plan, size: int, overlaps: bool, repeats: int) -> list[float]:
    """Return the seconds of each simulated backward pass and its all-reduce. Verifies every result."""
    limit_bandwidth(group)
    layout = lay_out([(str(layer), "gradient", (size // 4 // LAYERS,)) for layer in range(LAYERS)])
    groups = find_groups(plan, group.rank)
    flat = layout.empty()
    seconds = []
    reduce = create_all_reduce(plan, group, groups, layout, aligned_zeros, overlaps=overlaps)
    header = Header(0, 0, 1, False, b"", pack_records([MicroBatchRecord(group.rank, 1, 0.0, 1.0, b"", {})]))
    mine = {groups.micro_batches: flat}
    for _ in range(repeats + 1):
        reduce.gather_headers(header)
        began = time.perf_counter()
        sums: Any = SimpleNamespace(sums=mine, on_ready=lambda name: None)
        reduce.begin((0, 0), group.size, flat, sums)
        for slot in reversed(layout.slots):
            compute_for(size / CABLE / LAYERS)
            slot.cut(flat)[:] = group.rank + 1
            sums.on_ready(slot.name)
        reduce.finish(reduce.collect(header, group.size, mine), flat)
        seconds.append(time.perf_counter() - began)
        if not np.all(flat == (group.size + 1) / 2):
            raise ArithmeticError(f"the all-reduce gave {np.unique(flat)}")
    return seconds[1:]


def report_overlap(report: Report, repeats: int) -> None:
    """Compare an all-reduce during the backward pass with one after it, between two simulated nodes."""
    found = {}
    for name, overlaps in (("sequential", False), ("overlapped", True)):
        results = run_group(2, 2, time_backward, SIZES["64 MB"], overlaps, repeats, is_apart=True)
        found[name] = 1000 * median([max(each) for each in zip(*results, strict=True)])
    report.figures["backward pass and 64 MB all-reduce, 2.5 Gbit/s, ms"] = found
    speedup = found["sequential"] / found["overlapped"]
    text = "Backward pass and 64 MB all-reduce over 2.5 Gbit/s: speedup from overlap at least 1.3"
    report.goal(text, speedup, speedup >= 1.3)


def over_a_cable(group: Group, plan: Plan, piece: int, size: int, micro_batch_count: int, repeats: int) -> list[float]:
    """Return all-reduce latencies over rate-limited links, with chunks of `piece` floats."""
    limit_bandwidth(group)
    tree.PIECE = piece
    return reduce_seconds(group, plan, size, micro_batch_count, repeats)


def pieces_or_whole(rounds: int, repeats: int) -> dict[str, list[float]]:
    """Return the latencies of a 16 MB all-reduce between two simulated nodes, with and without chunking."""
    found: dict[str, list[float]] = {"whole": [], "in pieces": []}
    for _ in range(rounds):
        for name, piece in (("whole", 1 << 30), ("in pieces", tree.PIECE)):
            args = (piece, SIZES["16 MB"], 4, repeats)
            results = run_group(2, 4, over_a_cable, *args, is_apart=True)
            found[name] += [max(each) for each in zip(*results, strict=True)]
    return found


def ours(ranks: int, micro_batch_count: int, size: int, repeats: int) -> list[float]:
    """Return the latency of each all-reduce on the slowest rank, in seconds."""
    results = run_group(ranks, micro_batch_count, reduce_seconds, size, micro_batch_count, repeats)
    return [max(each) for each in zip(*results, strict=True)]


def mccl(ranks: int, repeats: int) -> dict[str, list[float]]:
    """Return MCCL's all-reduce latencies in seconds, by message size."""
    args = ["--repeats", str(repeats), "--sizes", BYTES]
    found: dict[str, list[float]] = run_with_retries(MCCL, ranks, args, timedelta(minutes=2))["seconds"]
    return found


def gloo(ranks: int, repeats: int) -> dict[str, list[float]]:
    """Return Gloo's all-reduce latencies in seconds, by message size."""
    args = ["--repeats", str(repeats), "--sizes", BYTES]
    found: dict[str, list[float]] = run_torch(GLOO, ranks, args, timedelta(minutes=2))["seconds"]
    return found


Found = dict[tuple[str, int], list[float]]


def measure(rounds: int, repeats: int) -> dict[str, Found]:
    """Interleave Muster and its peers. Return their latencies in seconds, by (size, ranks)."""
    found: dict[str, Found] = {"Muster": {}, "MCCL": {}, "Gloo": {}}
    for _ in range(rounds):
        for ranks, micro_batch_count in MICRO_BATCHES.items():
            for name, size in SIZES.items():
                found["Muster"].setdefault((name, ranks), []).extend(ours(ranks, micro_batch_count, size, repeats))
            if ranks == 3:
                continue
            for peer, run in (("MCCL", mccl), ("Gloo", gloo)):
                for text, seconds in run(ranks, repeats).items():
                    name = next(name for name, size in SIZES.items() if size == int(text))
                    found[peer].setdefault((name, ranks), []).extend(seconds)
    return found


def main() -> int:
    """Compare Muster with MCCL and Gloo."""
    chosen = options(__doc__)
    python()  # install PyTorch before any timing starts
    found = measure(5, 30) if chosen.full else measure(2, 10)
    columns = (
        "size",
        "ranks",
        "micro-batches",
        "Muster, ms",
        "p95",
        "MCCL, ms",
        "p95",
        "Gloo, ms",
        "p95",
        "speedup over MCCL",
        "over Gloo",
    )
    report = Report("reduce", columns)
    for (name, ranks), seconds in found["Muster"].items():
        cells: list[object] = [name, ranks, MICRO_BATCHES[ranks], 1000 * median(seconds), 1000 * p95(seconds)]
        figures = {"ms": 1000 * median(seconds)}
        times = {}
        for peer in ("MCCL", "Gloo"):
            theirs = found[peer].get((name, ranks))
            cells += ["-", "-"] if theirs is None else [1000 * median(theirs), 1000 * p95(theirs)]
            if theirs is not None:
                times[peer] = median(theirs) / median(seconds)
                figures[f"{peer.lower()}_ms"] = 1000 * median(theirs)
        report.row(*cells, *(times.get(peer, "-") for peer in ("MCCL", "Gloo")))
        report.figures[f"{name} {ranks} ranks"] = figures
        if times:
            compare_with_peers(report, name, ranks, figures)
        if ranks == 2:
            report_goals(report, name, times, figures["ms"])
    cable = {name: 1000 * median(seconds) for name, seconds in pieces_or_whole(3, 10).items()}
    report.figures["16 MB between nodes, 2.5 Gbit/s, ms"] = cable
    text = "16 MB between nodes over 2.5 Gbit/s: speedup from chunking at least 1"
    report.goal(text, cable["whole"] / cable["in pieces"], cable["in pieces"] <= cable["whole"])
    report_overlap(report, 15 if chosen.full else 5)
    return report.end(chosen.check)


def compare_with_peers(report: Report, size: str, ranks: int, figures: dict[str, float]) -> None:
    """Compare one all-reduce latency with every peer that has a figure for it."""
    peers = {"MCCL": figures["mccl_ms"], "Gloo": figures["gloo_ms"]}
    if ranks == 2 and size in MPICH_MS:
        peers["MPICH, on another machine"] = MPICH_MS[size]
    report.compare(f"All-reduce of {size}, {ranks} ranks", "ms", figures["ms"], peers)


def report_goals(report: Report, name: str, times: dict[str, float], mine: float) -> None:
    """Report the two-rank goals for one message size."""
    if name == "4 KB":
        report.goal("4 KB: at most twice Gloo's time", 1 / times["Gloo"], times["Gloo"] >= 0.5)
        return
    least = 6 if name == "64 MB" else 8
    report.goal(f"{name}: at least {least} × MCCL's speed", times["MCCL"], times["MCCL"] >= least)
    report.goal(f"{name}: speedup over Gloo at least 1", times["Gloo"], times["Gloo"] >= 1)
    mark = MPICH_MS[name]
    report.goal(f"{name}: at most {1.5 * mark:.3g} ms (1.5 × MPICH on another machine)", mine, mine <= 1.5 * mark)


if __name__ == "__main__":
    sys.exit(main())
