"""Throughput of `ctx.text_dataset` with an empty cache, on one core and on two.

The time covers hashing, loading the tokenizer, tokenizing and packing. The word-level tokenizer reads the text of the
`data` benchmark. The byte-level BPE tokenizer has 4,000 tokens, and reads the Python language reference, on which it
was trained: as one file, and as chats of two to four paragraphs. One thread parses and renders the chats, so they gain
less from more cores. The core counts alternate.
"""

import json
import os
import random
import sys
import tempfile
import time
from functools import partial
from pathlib import Path
from pydoc_data.topics import topics

from tokenizers import ByteLevelBPETokenizer

from benchmarks.data import write_text, write_tokenizer
from benchmarks.repeats import alternate, count_rounds
from benchmarks.report import Report, format_runs, median, options
from workers.data.cache import FOLDER_VARIABLE, digest_files
from workers.text.dataset import TextOptions, load_dataset

MIN_MEGABYTES_PER_SECOND = 10
MIN_SPEEDUP = 1.5


def write_workloads(folder: Path) -> dict[str, Path]:
    """Write each data file beside its tokenizer, and return the files by name."""
    for name in ("words", "bpe"):
        (folder / name).mkdir()
    write_tokenizer(folder / "words")
    write_text(words := folder / "words" / "corpus.txt", 50)
    prose = "\n".join(topics.values())
    tokenizer = ByteLevelBPETokenizer()
    tokenizer.train_from_iterator([prose], 4000, show_progress=False, special_tokens=["<|im_start|>", "<|im_end|>"])
    tokenizer.save(str(folder / "bpe" / "tokenizer.json"))
    (text := folder / "bpe" / "corpus.txt").write_text((prose * 20)[: 6 * 10**6], "utf-8")
    rng = random.Random(0)
    paragraphs = prose.split("\n\n")
    with (chats := folder / "bpe" / "chats.jsonl").open("w") as file:
        for _ in range(5000):
            roles = ["user", "assistant"] * rng.randint(1, 2)
            print(json.dumps({"messages": [{"role": x, "content": rng.choice(paragraphs)} for x in roles]}), file=file)
    return {"word-level, text": words, "BPE, text": text, "BPE, chats": chats}


def measure_indexing(path: Path, cores: list[int]) -> tuple[float, str]:
    """Return the throughput in MB/s on these cores, and the digest of the cache entries."""
    os.sched_setaffinity(0, cores)
    with tempfile.TemporaryDirectory() as cache:
        os.environ[FOLDER_VARIABLE] = cache
        began = time.perf_counter()
        load_dataset([path], path.parent, TextOptions(192, template="chatml"))
        seconds = time.perf_counter() - began
        entries = [next(Path(cache).glob(f"entries/{name}-*/data")) for name in ("tokens", "samples")]
        return path.stat().st_size / 1e6 / seconds, digest_files(entries)


def main() -> int:
    """Run the benchmark and report its goals."""
    chosen = options(__doc__)
    cores = sorted(os.sched_getaffinity(0))[:2]
    report = Report("text", ("tokenizer and data", "MB", "one core, MB/s", "two cores, MB/s", "speedup"))
    with tempfile.TemporaryDirectory() as folder:
        for name, path in write_workloads(Path(folder)).items():
            sides = {count: partial(measure_indexing, path, cores[:count]) for count in (1, 2)}
            runs = alternate(sides, count_rounds(chosen.full))
            one, two = ([speed for speed, _ in runs[count]] for count in sides)
            speedup = median(two) / median(one)
            count = len({digest for _, digest in runs[1] + runs[2]})
            report.row(name, path.stat().st_size / 1e6, format_runs(one), format_runs(two), speedup)
            report.goal(f"{name}: distinct indexes on one core and on two: 1", count, count == 1)
            if path.suffix == ".txt":
                report.goal(f"{name}: two cores give at least {MIN_SPEEDUP} × one", speedup, speedup >= MIN_SPEEDUP)
            if name.startswith("word-level"):
                goal = f"{name}: at least {MIN_MEGABYTES_PER_SECOND} MB/s on two cores"
                report.goal(goal, median(two), median(two) >= MIN_MEGABYTES_PER_SECOND)
    return report.end(chosen.check)


if __name__ == "__main__":
    sys.exit(main())
