"""Tokenization jobs whose ranks are threads of the test, and readers of their output that do not use Muster's."""

import json
import struct
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from pathlib import Path

import numpy as np

from workers.common.storage.folder import FolderStorage
from workers.common.wire.hub_access import HubAccess
from workers.tokens.tokenizing.job import Rank, Tokenization
from workers.tokens.tokenizing.settings import Settings, parse_arguments
from workers.weights.pretrained.hub import ModelSource


class Killed(BaseException):
    """Ends a rank at once."""


@dataclass
class LocalJob:
    """A job with its storage in `folder`. Each call of `run` is a generation."""

    folder: Path
    settings: Settings
    id: str = "first"
    environment: dict = field(default_factory=dict)
    generation: int = 0
    reports: list = field(default_factory=list)
    hub: dict = field(default_factory=lambda: {"HF_HUB_OFFLINE": "1"})

    def run(self, ranks=1, enter=lambda activity, number: None):
        """Return the last reported metrics."""
        self.generation += 1
        self.reports.clear()
        storage = FolderStorage(self.folder / "storage")
        models = ModelSource(HubAccess(self.hub | {"HF_HUB_CACHE": str(self.folder / "hub")}), None, storage, self.id)
        first = Rank(
            self.id, self.generation, 0, ranks, storage, self.id, models, self.environment, enter, self._record
        )
        settings = parse_arguments(self.settings.format_arguments())
        with ThreadPoolExecutor(ranks) as pool:
            list(pool.map(lambda index: Tokenization(settings, replace(first, index=index)).run(), range(ranks)))
        return self.reports[-1][2]

    def run_until(self, parts):
        """Run one rank, and kill it once this many units are finished. Its current upload completes."""

        def enter(activity, number):
            if len(list(Path(self.settings.output).glob("part-*.json"))) >= parts:
                raise Killed

        try:
            self.run(enter=enter)
        except Killed:
            return
        raise AssertionError("the job finished")

    def resubmit(self, **changes):
        return LocalJob(self.folder, replace(self.settings, **changes), f"{self.id}-again", self.environment)

    def _record(self, finished, total, counts):
        self.reports.append((finished, total, dict(counts)))


def read_documents(folder):
    """Return the tokens of each document in the manifest's parts."""
    manifest = json.loads((folder / "manifest.json").read_bytes())
    documents = []
    for part in manifest["parts"]:
        index = (folder / f"{part['name']}.idx").read_bytes()
        lengths = np.frombuffer(index, "<i4", *struct.unpack_from("<Q", index, 18), offset=34)
        tokens = np.fromfile(folder / f"{part['name']}.bin", manifest["dtype"])
        documents += [each.tolist() for each in np.split(tokens, lengths.cumsum()[:-1])]
    return documents


def read_tree(folder):
    """Return the content of all files, including hidden ones."""
    return {str(path.relative_to(folder)): path.read_bytes() for path in sorted(folder.rglob("*")) if path.is_file()}
