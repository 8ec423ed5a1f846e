"""A rank's private memory does not grow with its dataset. Mapped cache pages are shared, and do not count."""

import os
import random
import tempfile
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from pathlib import Path

import pytest
from tokenizers import Tokenizer, models, pre_tokenizers

from service.settings import ROOT
from tests.support.fork_servers import SERVERS
from workers.common.wire.reports import RankReport
from workers.data.cache import FOLDER_VARIABLE
from workers.local import run_local
from workers.memory.system import read_counters

pytestmark = [pytest.mark.mindspore, pytest.mark.endurance]
CODE = ROOT / "tests" / "programs" / "large_files"
MEGABYTES = {"TextFileDataset": 200, "CSVDataset": 200, "ctx.text_dataset": 20}
WORDS = [f"word{number}" for number in range(1000, 5000)]


def write_text(path: Path, megabytes: int) -> None:
    """Write random words, in paragraphs of ten lines."""
    rng = random.Random(0)
    lines = (" ".join(rng.choices(WORDS, k=rng.randint(6, 16))) + "\n" * (row % 10 == 9) for row in range(11_000))
    block = "\n".join(lines).encode()[: 10**6]
    with path.open("wb") as file:
        file.writelines([block] * megabytes)


def write_table(path: Path, megabytes: int) -> None:
    """Write CSV rows of 1,000 bytes, each with a text and a label."""
    rng = random.Random(0)
    block = "".join(f"{' '.join(rng.choices(WORDS, k=111))[:997]},{row % 10}\n" for row in range(1000)).encode()
    with path.open("wb") as file:
        file.writelines([block] * megabytes)


def write_tokenizer(folder: Path) -> None:
    """Write a tokenizer for WORDS."""
    tokenizer = Tokenizer(models.WordLevel({word: index for index, word in enumerate(["?", "end", *WORDS])}, "?"))
    tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    tokenizer.save(str(folder / "tokenizer.json"))
    (folder / "tokenizer_config.json").write_text('{"eos_token": "end"}')


def measure_peak(kind: str, megabytes: int) -> int:
    """Train on one rank with an empty cache, and return the peak of its `RssAnon` in bytes."""
    reports = [RankReport()]
    peak = 0
    with tempfile.TemporaryDirectory() as name, ThreadPoolExecutor(1) as pool:
        folder = Path(name)
        (write_table if kind == "CSVDataset" else write_text)(folder / "corpus.txt", megabytes)
        write_tokenizer(folder)
        os.environ[FOLDER_VARIABLE] = str(folder / "cache")
        params = {"kind": kind, "path": str(folder / "corpus.txt"), "tokenizer": name}
        spec = {"program": "program:build", "shards": 2, "shard_batch": 16, "steps": 200, "params": params}
        run = pool.submit(run_local, spec, CODE, 1, folder / "run", reports.append, servers=SERVERS)
        while wait([run], 0.01).not_done:
            with suppress(OSError, KeyError):  # the rank has not started, or has exited
                peak = max(peak, read_counters(Path(f"/proc/{reports[-1].pid}/status"))["RssAnon"])
        run.result()
    return peak


@pytest.mark.parametrize("kind", MEGABYTES)
def test_ten_times_the_data_takes_at_most_a_tenth_more_memory(kind):
    assert 0 < measure_peak(kind, 10 * MEGABYTES[kind]) <= 1.1 * measure_peak(kind, MEGABYTES[kind])
