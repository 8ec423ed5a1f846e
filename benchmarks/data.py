"""A rank's memory and indexing time as its dataset grows tenfold, and the step time with and without prefetching.

The text has about 100 bytes per line, and the table 1 KB per row. Every run starts with an empty cache. Private memory
is the peak of `RssAnon`. The peak RSS also counts mapped cache pages, which ranks share and the kernel can reclaim.
Indexing includes hashing. `ctx.text_dataset` uses a word-level tokenizer, and reaches 2 GB only with `--full`.

Prefetching is measured on one rank with a free core, for an MLP on 320 × 240 JPEG images and on arrays in memory.
Arrays are read too fast to start a worker, so their ratio mostly shows the machine's timing noise.
"""

import os
import random
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path

import numpy as np
from PIL import Image
from tokenizers import Tokenizer, models, pre_tokenizers

from benchmarks.report import Json, Report, create_parser, median
from service.settings import ROOT
from workers.common.wire.reports import RankReport
from workers.data.cache import FOLDER_VARIABLE
from workers.host.forking import ForkServers
from workers.local import LocalResult, run_local
from workers.memory.system import read_counters

CODE = ROOT / "benchmarks" / "programs" / "data"
WORDS = [f"word{number}" for number in range(1000, 5000)]


@dataclass(frozen=True, slots=True)
class Measurement:
    """One run, its peak memory in MB, and its indexing time in seconds."""

    run: LocalResult
    private: float
    resident: float
    indexing: float


def measure_run(params: Json, steps: int, servers: ForkServers) -> Measurement:
    """Train on one rank with an empty cache."""
    spec = {"program": "program:build", "shards": 2, "shard_batch": 16, "steps": steps, "params": params}
    reports = [RankReport()]
    private = 0
    resident = 0
    indexing = 0.0
    with tempfile.TemporaryDirectory() as folder, ThreadPoolExecutor(1) as pool:
        os.environ[FOLDER_VARIABLE] = f"{folder}/cache"
        run = pool.submit(run_local, spec, CODE, 1, Path(folder), reports.append, servers=servers)
        while not run.done():
            began = time.monotonic()
            report = reports[-1]
            wait([run], 0.01)
            if report.progress is not None and report.progress.phase in ("hashing", "indexing", "tokenizing"):
                indexing += time.monotonic() - began
            with suppress(OSError, KeyError):  # the rank has not started, or has exited
                status = read_counters(Path(f"/proc/{report.pid}/status"))
                private = max(private, status["RssAnon"])
                resident = max(resident, status["VmHWM"])
        return Measurement(run.result(), private / 1e6, resident / 1e6, indexing)


def write_text(path: Path, megabytes: int) -> None:
    """Write random words, in paragraphs of ten lines."""
    rng = random.Random(0)
    lines = (" ".join(rng.choices(WORDS, k=rng.randint(6, 16))) + "\n" * (row % 10 == 9) for row in range(11_000))
    block = "\n".join(lines).encode()[: 10**6]
    with path.open("wb") as file:
        file.writelines([block] * megabytes)
        os.fsync(file.fileno())


def write_table(path: Path, megabytes: int) -> None:
    """Write CSV rows of 1,000 bytes, each with a text and a label."""
    rng = random.Random(0)
    block = "".join(f"{' '.join(rng.choices(WORDS, k=111))[:997]},{row % 10}\n" for row in range(1000)).encode()
    with path.open("wb") as file:
        file.writelines([block] * megabytes)
        os.fsync(file.fileno())


def write_tokenizer(folder: Path) -> None:
    """Write a tokenizer for WORDS."""
    tokenizer = Tokenizer(models.WordLevel({word: index for index, word in enumerate(["?", "end", *WORDS])}, "?"))
    tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    tokenizer.save(str(folder / "tokenizer.json"))
    (folder / "tokenizer_config.json").write_text('{"eos_token": "end"}')


def write_images(folder: Path) -> None:
    """Write an image folder with one class."""
    (folder / "class").mkdir(parents=True)
    for index, pixels in enumerate(np.random.default_rng(0).integers(0, 256, (256, 30, 40, 3), np.uint8)):
        Image.fromarray(pixels).resize((320, 240)).save(folder / "class" / f"{index}.jpg")


def compare_sizes(kind: str, megabytes: int, folder: Path, servers: ForkServers, report: Report) -> None:
    """Train on a file, and on one of ten times its size."""
    params = {"kind": kind, "path": str(folder / "corpus.txt"), "tokenizer": str(folder), "prefetch": False}
    found = []
    for size in (megabytes, 10 * megabytes):
        (write_table if kind == "CSVDataset" else write_text)(folder / "corpus.txt", size)
        found.append(measured := measure_run(params, 200, servers))
        report.row(f"{kind}, {size:,} MB", measured.private, measured.resident, measured.indexing, "")
    (small, large) = found
    name = f"{kind}, {megabytes} to {10 * megabytes:,} MB"
    growth = 100 * (large.private / small.private - 1)
    slowdown = large.indexing / small.indexing / 10
    report.goal(f"{name}: private memory grows by at most 10 %", growth, growth <= 10)
    report.goal(f"{name}: indexing is linear, at most 1.25 × the time per byte", slowdown, slowdown <= 1.25)


def compare_prefetching(params: Json, steps: int, pairs: int, servers: ForkServers, report: Report) -> float:
    """Return the step time with prefetching allowed, relative to that without. The runs alternate."""
    runs = [measure_run(params | {"prefetch": flag}, steps, servers).run for flag in (False, True) * pairs]
    off, on = (1000 * median([run.reports[0].seconds["step_whole"] for run in runs[first::2]]) for first in (0, 1))
    report.row(f"{params['kind']}, prefetch=False", "", "", "", off)
    report.row(f"{params['kind']}, prefetch=True", "", "", "", on)
    hashes = {run.result.weights_sha256[:8] for run in runs}
    report.goal(f"{params['kind']}: prefetching keeps the hash", " ".join(hashes), len(hashes) == 1)
    return on / off


def main() -> int:
    """Run the benchmark and report its goals."""
    parser = create_parser(__doc__)
    parser.add_argument("--megabytes", type=int, default=200, help="size of the smaller text file")
    chosen = parser.parse_args()
    report = Report("data", ("dataset", "private memory, MB", "peak RSS, MB", "indexing, s", "step, ms"))
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        pairs = 3 if chosen.full else 1
        servers = ForkServers(folder, timedelta(seconds=20))
        write_images(folder / "images")
        params = {"kind": "ImageFolderDataset", "path": str(folder / "images"), "width": 1536}
        ratio = compare_prefetching(params, 150, pairs, servers, report)
        report.goal("ImageFolderDataset: prefetching gives at most 0.85 × the step time", ratio, ratio <= 0.85)
        ratio = compare_prefetching({"kind": "arrays", "path": "", "width": 256}, 1000, 2 * pairs + 1, servers, report)
        report.goal("arrays: prefetch=True gives at most 1.05 × the step time", ratio, ratio <= 1.05)
        write_tokenizer(folder)
        for kind in ("TextFileDataset", "CSVDataset"):
            compare_sizes(kind, chosen.megabytes, folder, servers, report)
        tokenized = chosen.megabytes if chosen.full else max(1, chosen.megabytes // 10)
        compare_sizes("ctx.text_dataset", tokenized, folder, servers, report)
    return report.end(chosen.check)


if __name__ == "__main__":
    sys.exit(main())
