"""Time for which a checkpoint blocks training, compared with synchronous and asynchronous mindspore.save_checkpoint.

Muster writes during the next step, and its time includes the wait before that step's optimizer update, so it depends
on the step time. MindSpore's asynchronous save copies the whole state instead. A step is a loop of matmuls.

On S3, two ranks save and restore their halves of a state in a local SeaweedFS, which shares their cores and limits the
saves. The raw throughput is obstore's for the same bytes, without checksums and with downloads discarded. A proxy
counts the bytes that each of three ranks reads when it restores every third tensor.
"""

import multiprocessing
import os
import sys
import tempfile
import threading
import time
from collections import defaultdict
from concurrent.futures import ProcessPoolExecutor

import numpy as np

from benchmarks.checkpoint_s3 import add_s3_results
from benchmarks.report import Report, create_parser, median, p95
from workers.common.storage.backends import open_storage
from workers.common.storage.checkpoint import Save, Saver

SIZES_MB = (50, 500)
S3_SIZE_MB = 2048
LONG_STEP = 1.0
SHORT_STEP = 0.02
"""Step times in seconds."""
MAX_BLOCKED_RATIO = 0.3
WIDTH = 1024
COLUMNS = (
    "state",
    "step ms",
    "Muster blocked ms",
    "p95",
    "until durable ms",
    "save_checkpoint ms",
    "async ms",
    "step time during a write",
)


def compute(seconds: float) -> float:
    """Run matmuls for a time, and return the mean seconds per matmul."""
    matrix = np.ones((256, 256), np.float32)
    count = 0
    began = time.perf_counter()
    while not count or time.perf_counter() - began < seconds:
        matrix @ matrix
        count += 1
    return (time.perf_counter() - began) / count


def time_muster(state: dict[str, np.ndarray], step: float) -> dict[str, float]:
    """Save as a rank does: begin, compute one step, fence. A third of the tensors count as weights, as with Adam."""
    save = Save("bench", 1, 1, 0, 1, {}, weights=frozenset(list(state)[::3]), stable=frozenset(state))
    quiet = compute(0.2)
    published = list[float]()
    with tempfile.TemporaryDirectory() as folder:
        saver = Saver(open_storage(folder), lambda *_: published.append(time.perf_counter()))
        began = time.perf_counter()
        saver.begin(save, state)
        step_began = time.perf_counter()
        busy = compute(step)
        step_ended = time.perf_counter()
        saver.fence()
        blocked = step_began - began + time.perf_counter() - step_ended
        saver.wait()
    return {"Muster": blocked, "whole": published[0] - began, "quiet": quiet, "beside": busy}


def time_mindspore(parameters: list[dict], *, is_async: bool) -> float:
    """Return the seconds until save_checkpoint returns."""
    import mindspore as ms

    with tempfile.TemporaryDirectory() as folder:
        threads = set(threading.enumerate())
        began = time.perf_counter()
        ms.save_checkpoint(parameters, f"{folder}/state.ckpt", async_save=is_async)
        blocked = time.perf_counter() - began
        for writer in set(threading.enumerate()) - threads:
            writer.join()
    return blocked


def measure(megabytes: int, repeats: int) -> dict[float, dict[str, list[float]]]:
    """Return samples in seconds, by step time and name."""
    import mindspore as ms

    ms.set_device("CPU")
    parameters = [
        {"name": f"w{index}", "data": ms.Parameter(np.full((WIDTH, WIDTH), index, np.float32), name=f"w{index}")}
        for index in range((megabytes << 20) // (4 * WIDTH * WIDTH))
    ]
    state = {item["name"]: item["data"].asnumpy() for item in parameters}
    found = {step: defaultdict(list) for step in (LONG_STEP, SHORT_STEP)}
    for _ in range(repeats):
        peers = {name: time_mindspore(parameters, is_async=name == "async") for name in ("plain", "async")}
        for step, samples in found.items():
            for name, seconds in (time_muster(state, step) | peers).items():
                samples[name].append(seconds)
    return found


def add_result(report: Report, size: str, step: float, samples: dict[str, list[float]]) -> None:
    """Report one state size at one step time."""
    mid = {key: 1000 * median(values) for key, values in samples.items()}
    blocked = mid["Muster"]
    slower = mid["beside"] / mid["quiet"]
    steps = f", {1000 * step:.0f} ms steps"
    times = blocked, 1000 * p95(samples["Muster"]), mid["whole"], mid["plain"], mid["async"]
    report.row(size, 1000 * step, *times, f"× {slower:.2f}")
    report.figures[size + steps] = mid | {"slow_down": slower}
    peers = {"MindSpore, synchronous": mid["plain"], "MindSpore, asynchronous": mid["async"]}
    report.compare(f"Training blocked by a {size} checkpoint{steps}", "ms", blocked, peers)
    for key, mode, ratio in (("plain", "synchronous", 1), ("async", "asynchronous", MAX_BLOCKED_RATIO)):
        goal = f"{size}{steps}: blocks at most {ratio} × as long as MindSpore's {mode} save ({mid[key]:.0f} ms)"
        report.goal(goal, blocked, blocked <= ratio * mid[key])


def main() -> int:
    """Measure each size in a fresh process."""
    parser = create_parser(__doc__)
    parser.add_argument("--only-s3", type=int, metavar="MB", help="measure only S3, with a state of this size")
    chosen = parser.parse_args()
    report = Report("checkpoint", COLUMNS)
    os.environ["OPENBLAS_NUM_THREADS"] = "1"  # a rank computes on one thread by default
    for megabytes in () if chosen.only_s3 else SIZES_MB:
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
            found = pool.submit(measure, megabytes, 10 if chosen.full else 4).result()
        for step, samples in found.items():
            add_result(report, f"{megabytes} MB", step, samples)
    add_s3_results(report, chosen.only_s3 or S3_SIZE_MB)
    return report.end(chosen.check)


if __name__ == "__main__":
    sys.exit(main())
