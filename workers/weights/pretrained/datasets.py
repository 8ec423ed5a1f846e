"""Dataset repositories on the hub, which share the models' download process, cache and pinned revisions."""

import json
import os
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from urllib.parse import quote

import msgspec

from workers.common.errors import HubUnavailable, ProgramError
from workers.common.jobfolder.bundle import BundleError, check_name
from workers.common.jobfolder.dataset_layout import Dataset, open_dataset
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason
from workers.common.redaction import redact_urls
from workers.common.storage.checkpoints.lineage import DATASET_PIN_PREFIX
from workers.common.wire.hub_access import HubAccess
from workers.weights.pretrained.hub import ModelSource
from workers.weights.pretrained.snapshots import COMMIT, HubSnapshot, Repository

ERROR_CODES = {
    Code.HUB_GATED.value: Code.DATASET_GATED,
    Code.HUB_NO_MODEL.value: Code.DATASET_NOT_FOUND,
    Code.HUB_OFFLINE.value: Code.DATASET_OFFLINE,
    Code.HUB_UNAVAILABLE.value: Code.DATASET_UNAVAILABLE,
}
YAML_TO_JSON = "import json, sys, yaml; json.dump(yaml.safe_load(sys.stdin.buffer), sys.stdout, default=str)"


@dataclass(frozen=True, slots=True)
class DatasetRepository(Repository):
    """A dataset repository, whose `name` is datasets/OWNER/NAME."""

    @property
    def _root(self) -> Path:
        return self.access.cache / self.name.replace("/", "--")

    def resolve(self, revision: str) -> HubSnapshot:
        """Look a revision up on the hub, or in its last listing. The cached files alone may be part of a split."""
        path = self._root / ".listings" / f"{quote(revision, safe='')}.json"
        try:
            snapshot = msgspec.convert(self._request(revision), HubSnapshot)
        except (HubUnavailable, ProgramError) as error:
            if self.access.is_offline or isinstance(error, HubUnavailable):
                with suppress(OSError, msgspec.DecodeError):
                    return msgspec.json.decode(path.read_bytes(), type=HubSnapshot)
            raise
        if not COMMIT.fullmatch(snapshot.commit):
            raise self._create_error("hub_no_revision", revision)
        staging = path.with_name(os.urandom(6).hex())
        with suppress(OSError):  # a prefilled cache may be read-only
            path.parent.mkdir(parents=True, exist_ok=True)
            for target in (path, path.with_stem(snapshot.commit)):
                staging.write_bytes(msgspec.json.encode(snapshot))
                staging.replace(target)
        return snapshot

    def _create_error(self, code: str, revision: str, why: str = "") -> Exception:
        where = {"name": self.name.partition("/")[2], "hub": self.access.public_endpoint, "cache": self.access.cache}
        reason = Reason.of(
            ERROR_CODES.get(code, "dataset_no_revision"), revision=revision, why=redact_urls(why), **where
        )
        if code != Code.HUB_UNAVAILABLE:
            return ProgramError(reason)
        return HubUnavailable(reason if self.access.is_mirror else Reason.of("hub_suggest_mirror", why=reason))


class HubDataset:
    """The commit of OWNER/NAME[@REVISION] that a job has pinned."""

    def __init__(self, source: ModelSource, name: str) -> None:
        repository, _, revision = name.partition("@")
        self._repository = DatasetRepository(f"datasets/{repository}", source.access)
        self.snapshot = source.pin(self._repository, revision or "main", DATASET_PIN_PREFIX)
        self.name = f"{repository}@{self.snapshot.commit}"

    def open(self, config: str | None) -> Dataset:
        """Return a configuration's splits. Only the dataset card is downloaded."""
        parse = partial(parse_yaml, self._repository.access)
        return open_dataset(
            self.name, self.snapshot.files, config, lambda file: self.fetch([file])[0].read_bytes(), parse
        )

    def fetch(self, files: Sequence[str]) -> list[Path]:
        """Return the paths of files in this node's cache, after downloading those that are missing."""
        try:
            for file in files:
                check_name(file)  # an existing file outside the cache would count as downloaded
        except BundleError as error:
            raise ProgramError(Reason.from_error(error)) from error
        folder = self._repository.download(self.snapshot, [*dict.fromkeys(files)])
        return [folder / file for file in files]


def parse_yaml(access: HubAccess, text: str) -> object:
    """Parse YAML in Muster's own interpreter, because a job's Python environment may lack PyYAML. Raises ValueError."""
    command = [access.python or sys.executable, "-P", "-c", YAML_TO_JSON]
    environ = {name: value for name, value in os.environ.items() if name in ("HOME", "LD_LIBRARY_PATH")}
    result = subprocess.run(command, input=text.encode(), capture_output=True, env=environ, check=False)
    if result.returncode:
        raise ValueError(" ".join(result.stderr.decode().rpartition("Error: ")[2].split()))
    return json.loads(result.stdout)
