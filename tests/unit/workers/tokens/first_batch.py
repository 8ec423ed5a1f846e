"""Reads one step's batch of the generated corpus in a new process, as a job's first rank would, and checks it.

It prints its peak resident memory and the number of correct samples.
"""

import json
import os
import sys
import tempfile
from pathlib import Path

import numpy as np

from tests.unit.workers.tokens.generated_corpus import BUCKET, END_TOKEN, SOURCES
from workers.common.storage.folder import FolderStorage
from workers.data.mixture import create_mixture
from workers.memory.system import read_counters
from workers.tokens.dataset import load_dataset
from workers.tokens.pinning import JobFiles
from workers.tokens.separation import separate_sources

LENGTH = 4096
BATCH = 1024
WEIGHTS = {"web": 0.6, "code": 0.25, "books": 0.15}
URLS = {name: f"s3://{BUCKET}/{name}" for name in SOURCES}
SEED = 1


def main(step: int) -> None:
    """Open the sources without a pinned record, and read the whole global batch."""
    with tempfile.TemporaryDirectory() as folder:
        access = JobFiles(os.environ, storage=FolderStorage(Path(folder)), job="job")
        sources = {name: load_dataset(access, url, length=LENGTH, end_token=END_TOKEN) for name, url in URLS.items()}
        data = create_mixture(sources, WEIGHTS, None, batch=BATCH, seed=SEED, shuffle=True, separate=separate_sources)
        stream = data.train
        positions = range(step * BATCH, (step + 1) * BATCH)
        stream.prefetch(positions)
        samples = [stream[position] for position in positions]
    peak = read_counters(Path("/proc/self/status"))["VmHWM"]
    expected = (SOURCES[origin.source].compute_sample(origin.row, LENGTH) for origin in map(stream.locate, positions))
    correct = sum(map(np.array_equal, samples, expected))
    sys.stdout.write(json.dumps({"peak": peak, "correct": correct}))


if __name__ == "__main__":
    main(int(sys.argv[1]))
