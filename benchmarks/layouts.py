"""Speedup of tensor and pipeline parallelism on two ranks, compared with PyTorch on the same GPT.

The GPT has four blocks of width 256, and a step has eight micro-batches of 8 × 128 tokens. Both frameworks use one
thread per rank; PyTorch uses DTensor and 1F1B. Every tensor-parallel rank repeats the replicated layers (norms,
embedding, head and loss), which limits the speedup. In graph mode, the first pipeline stage runs its forward pass
twice, and a single rank also uses the idle core for part of each matmul. Rows without a mode are for graph mode.
PyTorch and blocks mode alternate for three rounds on one rank and on two stages; `--full` repeats the other rows too.
PyTorch runs with MKL's vendor check overridden.

The paced runs use tiny cells and report fractions of a step. Pipeline efficiency is compared with the theoretical bound
in two settings. `sleep only` counts just a fixed 240 ms sleep as useful time. `paced` is easier: it sleeps for the
GPT's measured micro-batch time and also counts graph time.
"""

import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from itertools import product
from pathlib import Path
from statistics import mean
from typing import Any

from benchmarks.peers.torch_run import python, run_torch
from benchmarks.report import Report, median, options
from service.settings import ROOT
from tests.fork_servers import SERVERS
from workers.local import run_local
from workers.numerics.schedules import VIRTUAL_STAGES

GPT, CHAIN, SUMS = (ROOT / "benchmarks" / "programs" / name for name in ("gpt", "chain", "sums"))
PEER = str(Path(__file__).parent / "peers" / "gpt_step.py")
IS_FULL = "--full" in sys.argv
PACED_STEPS = 8 if IS_FULL else 4
SPEC: dict[str, Any] = {
    "name": "spread",
    "program": "program:build",
    "shards": 8,
    "shard_batch": 8,
    "steps": 12 if IS_FULL else 5,
}
LAYOUTS: dict[str, dict[str, int]] = {"one rank": {}, "tensor 2": {"tensor": 2}, "stages 2": {"stages": 2}}
PEERS = {"one rank": ("whole", 1), "tensor 2": ("whole", 2), "stages 2": ("staged", 2)}
GOALS = {"tensor 2": 1.35, "stages 2": 1.3}
ROUNDS = 3
MAX_REDUCE_SHARE = 0.05
FIXED_SLEEP_MS = 240


def train(code: Path, layout: dict[str, Any], **changes: Any) -> list[dict[str, float]]:
    """Train and return each rank's step time breakdown, in seconds."""
    ranks = layout.get("tensor", 1) * layout.get("stages", 1)
    with tempfile.TemporaryDirectory() as folder:
        ended = run_local(SPEC | {"layout": layout} | changes, code, ranks, Path(folder), servers=SERVERS)
    return [report.seconds for report in ended.reports]


def ours(code: Path, layout: dict[str, Any], **changes: Any) -> float:
    """Return the step time of the slowest rank, in seconds."""
    return max(seconds["step_whole"] for seconds in train(code, layout, **changes))


def peers(how: str, ranks: int) -> float:
    """Return PyTorch's step time, in seconds."""
    arguments = [f"--how={how}", f"--count={SPEC['shards']}", f"--steps={SPEC['steps']}"]
    found = run_torch(PEER, ranks, arguments, timedelta(minutes=5))
    return median(found["seconds"])


def apart(rounds: int) -> float:
    """Return the step time of two independent concurrent jobs, which bounds the speedup on these cores."""
    with ThreadPoolExecutor(2) as pool:
        return median([max(pool.map(lambda _: ours(GPT, {}), range(2))) for _ in range(rounds)])


def by_itself(report: Report, parts: int, name: str) -> float:
    """Return the single-rank step time with only `parts` of the two tensor partitions."""
    seconds = ours(GPT, {}, params={"parts": parts}, steps=6)
    report.row(name, 1000 * seconds / SPEC["shards"], "-", "-", "-")
    return seconds


def measure_layouts() -> dict[str, dict[str, float]]:
    """Return median step times by execution mode or "PyTorch", and by layout. Alternation evens out machine drift."""
    runs = {side: {name: list[float]() for name in LAYOUTS} for side in ("PyTorch", "blocks", "graph")}
    for number, side, name in product(range(ROUNDS), runs, LAYOUTS):
        if number == 0 or IS_FULL or (side != "graph" and name != "tensor 2"):
            seconds = peers(*PEERS[name]) if side == "PyTorch" else ours(GPT, LAYOUTS[name], execution=side)
            runs[side][name].append(seconds)
    return {side: {name: median(each) for name, each in layouts.items()} for side, layouts in runs.items()}


def compare_with_torch(report: Report, execution: str, mine: dict[str, float], theirs: dict[str, float]) -> float:
    """Compare two-rank speedups with PyTorch's step times. Return the single-rank micro-batch time, in seconds."""
    for name, seconds in mine.items():
        gain = mine["one rank"] / seconds
        peer_gain = theirs["one rank"] / theirs[name]
        ours_ms, peer_ms = (1000 * each / SPEC["shards"] for each in (seconds, theirs[name]))
        label = name if execution == "graph" else f"{name}, {execution} mode"
        report.row(label, ours_ms, gain, peer_ms, peer_gain)
        report.figures[label] = {"ms": ours_ms, "gain": gain, "torch_ms": peer_ms, "torch_gain": peer_gain}
        if label != "one rank, blocks mode":  # the `blocks` benchmark owns that comparison
            report.compare(f"GPT micro-batch, {label}", "ms", ours_ms, {"PyTorch": peer_ms})
        if label == "one rank" and IS_FULL:  # these runs explain the speedups, but decide no goal
            most = 2 * seconds / apart(ROUNDS)
            report.row("two independent one-rank jobs", 1000 * seconds / SPEC["shards"] * 2 / most, most, "-", "-")
            report.figures["apart"] = most
            report.figures["without exchange"] = seconds / by_itself(report, 1, "one tensor partition, no all-reduce")
            report.figures["outside of parts"] = by_itself(report, 0, "replicated layers only") / seconds
        if name in GOALS:
            report.goal(f"{label}: at least {GOALS[name]} × one rank", gain, gain >= GOALS[name])
            report.goal(f"{label}: at least PyTorch's speedup, {peer_gain:.2f}", gain, gain >= peer_gain)
    return mine["one rank"] / float(SPEC["shards"])


def pipeline(report: Report, pause: float, stages: int, micro_batch_count: int, schedule: str = "1f1b") -> None:
    """Compare pipeline efficiency with the theoretical bound, counting graph time and sleep as useful."""
    layout = {"stages": stages, "schedule": schedule}
    ranks = train(CHAIN, layout, shards=micro_batch_count, steps=PACED_STEPS, pace_ms=1000 * pause)
    share = mean((rank["step_graph"] + rank["step_paced"]) / rank["step_whole"] for rank in ranks)
    theory = micro_batch_count / (
        micro_batch_count + (stages - 1) / (VIRTUAL_STAGES if schedule == "interleaved" else 1)
    )
    name = f"paced, {stages} stages, {micro_batch_count} micro-batches, {schedule}"
    report_efficiency(report, name, 1000 * max(rank["step_whole"] for rank in ranks) / micro_batch_count, share, theory)


def pipeline_with_fixed_sleep(report: Report, stages: int, micro_batch_count: int) -> None:
    """Compare 1F1B efficiency with the theoretical bound, counting only the nominal sleep as useful."""
    micro_batch_ms = (
        1000
        * ours(CHAIN, {"stages": stages}, shards=micro_batch_count, steps=PACED_STEPS, pace_ms=FIXED_SLEEP_MS)
        / micro_batch_count
    )
    name = f"{FIXED_SLEEP_MS} ms sleep only, {stages} stages, {micro_batch_count} micro-batches, 1f1b"
    share = FIXED_SLEEP_MS / stages / micro_batch_ms
    report_efficiency(report, name, micro_batch_ms, share, micro_batch_count / (micro_batch_count + stages - 1))


def report_efficiency(report: Report, name: str, micro_batch_ms: float, share: float, theory: float) -> None:
    """Report a pipeline's efficiency and its goal."""
    report.row(name, micro_batch_ms, share, "-", theory)
    report.figures[name] = {"efficiency": share, "theory": theory}
    report.goal(f"{name}: efficiency at least 0.95 × {theory:.2f}", share, share >= 0.95 * theory)


def reduces(report: Report, pause: float) -> None:
    """Measure the fraction of a step spent in tensor-parallel all-reduce, including waiting."""
    runs = [train(SUMS, {"tensor": 2}, steps=PACED_STEPS, pace_ms=1000 * pause) for _ in range(3 if IS_FULL else 1)]
    share = median([mean(rank["step_row"] / rank["step_whole"] for rank in ranks) for ranks in runs])
    step = median([ranks[0]["step_whole"] for ranks in runs])
    report.row("paced, tensor 2: all-reduce fraction", 1000 * step / SPEC["shards"], share, "-", "-")
    report.figures["reduces"] = share
    report.goal(f"tensor 2: all-reduce at most {MAX_REDUCE_SHARE} of a step", share, share <= MAX_REDUCE_SHARE)


def main() -> int:
    """Run the benchmark and report its goals."""
    chosen = options(__doc__)
    python()
    report = Report(
        "layouts", ("layout", "ms per micro-batch", "speedup or fraction", "PyTorch, ms", "PyTorch speedup or bound")
    )
    seconds = measure_layouts()
    compare_with_torch(report, "blocks", seconds["blocks"], seconds["PyTorch"])
    pause = compare_with_torch(report, "graph", seconds["graph"], seconds["PyTorch"])
    reduces(report, pause)
    for stages in (2, 4):
        for micro_batch_count in (4, 8, 16):
            pipeline(report, pause, stages, micro_batch_count)
            pipeline_with_fixed_sleep(report, stages, micro_batch_count)
    pipeline(report, pause, 4, 8, "interleaved")
    return report.end(chosen.check)


if __name__ == "__main__":
    sys.exit(main())
