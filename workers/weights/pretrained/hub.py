"""Resolution of a model name to a local folder, with hub revisions pinned for the life of a job.

The first rank to resolve a revision writes its commit and file list to the job's storage, with put-if-absent. Pinning
at submission would miss programs that call `ctx.pretrained` themselves.
"""

import hashlib
import os
import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from difflib import get_close_matches
from pathlib import Path

import msgspec

from workers.common.errors import HubUnavailable, ProgramError
from workers.common.jobfolder.mindformers import explain_mindformers_path
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason
from workers.common.storage.checkpoints.lineage import revisions_folder
from workers.common.storage.interface import Storage
from workers.common.wire.hub_access import HubAccess
from workers.weights.pretrained.files import index_weights
from workers.weights.pretrained.snapshots import ADAPTER_CONFIG, HubSnapshot, Repository, check_model_files

HUB_ID = re.compile(r"(?!.*(--|\.\.))(\w[\w.-]{0,95}/)?\w([\w.-]{0,94}\w)?", re.ASCII)
REVISION = re.compile(r"(?!.*\.\.)\w[\w./+-]{0,199}")


@dataclass(frozen=True, slots=True)
class PretrainedModel:
    """A model's configuration, tokenizer and weight files on this node."""

    folder: Path
    name: str
    """The hub id, or the folder as the program named it."""
    revision: str | None
    """The hub commit. None for a folder."""

    def list_tensors(self) -> Collection[str]:
        """Return the names of the tensors in the weight files."""
        return index_weights([self.folder]).keys()


@dataclass(frozen=True, slots=True)
class ModelSource:
    """Locates pretrained models for one job."""

    access: HubAccess
    base: Path | None = None
    """The folder that relative paths start from, if they are allowed."""
    storage: Storage | None = None
    """Where the job's revisions are pinned. None outside a job."""
    job: str = ""
    pins: Mapping[str, str] = field(default_factory=dict)
    """Outside a job, the snapshots that the checked job will inherit, as `read_pins` returns them."""

    def fetch(
        self, model: str | Path, revision: str | None = None, *, weights: bool = True, accepts_adapter: bool = False
    ) -> PretrainedModel:
        """Return a folder as it is, or download a hub model. Raises ProgramError or HubUnavailable."""
        return self._fetch(Repository(str(model), self.access), model, revision, weights, accepts_adapter)

    def fetch_metadata(self, model: str | Path, revision: str | None = None) -> PretrainedModel:
        """Like `fetch`, for a configuration and a tokenizer alone. The model need not have any weights."""
        return self._fetch(Repository(str(model), self.access, needs_weights=False), model, revision, False, True)

    def _fetch(
        self, repository: Repository, model: str | Path, revision: str | None, weights: bool, accepts_adapter: bool
    ) -> PretrainedModel:
        name = repository.name
        path = Path(self.base or "", os.path.expanduser(name))
        if name and path.is_absolute() and (why := explain_mindformers_path(path)):
            raise ProgramError(why)
        if name and path.is_absolute() and os.path.isdir(path):
            if revision:
                raise ProgramError(Reason.of("hub_folder_revision", model=name, revision=revision))
            _refuse_adapter(name, os.listdir(path), accepts_adapter)
            if repository.needs_weights:
                check_model_files(name, os.listdir(path))
            return PretrainedModel(path, name, None)
        try:
            if isinstance(model, Path) or not HUB_ID.fullmatch(name):
                raise ProgramError(Reason.of(Code.HUB_NO_FOLDER, model=repr(name)))
            return self._download(repository, str(revision or "main"), weights, accepts_adapter)
        except (ProgramError, HubUnavailable) as error:
            similar = _find_similar_folder(path) if name else None
            if similar:
                raise type(error)(Reason.of("hub_similar_folder", why=error, folder=similar)) from error
            raise

    def _download(self, repository: Repository, revision: str, weights: bool, accepts_adapter: bool) -> PretrainedModel:
        if not REVISION.fullmatch(revision):
            raise ProgramError(Reason.of("hub_bad_revision", revision=repr(revision)))
        snapshot = self.pin(repository, revision)
        _refuse_adapter(repository.name, snapshot.files, accepts_adapter)
        shards: list[str] = []
        if repository.needs_weights:  # also without `weights`, so that submission refuses a wrong index
            snapshot, shards = repository.resolve_shards(snapshot)
        # Weights come last, so a cached snapshot that has them is complete.
        folder = repository.download(snapshot, snapshot.metadata + (shards if weights else []))
        if weights:
            repository.download_export_files(snapshot)
        return PretrainedModel(folder, repository.name, snapshot.commit)

    def pin(self, repository: Repository, revision: str, prefix: str = "") -> HubSnapshot:
        """Return the job's snapshot. If ranks race to resolve a moving branch, the first write wins."""
        suffix = "" if repository.needs_weights else " without weights"  # such a snapshot may not list them
        digest = hashlib.sha256(f"{repository.name}@{revision}{suffix}".encode()).hexdigest()
        name = f"{prefix}{digest}.json"
        if name in self.pins:
            return msgspec.json.decode(self.pins[name], type=HubSnapshot)
        if self.storage is None:
            return repository.resolve(revision)
        key = f"{revisions_folder(self.job)}/{name}"
        while (pinned := self.storage.read(key)) is None:
            self.storage.put(key, msgspec.json.encode(repository.resolve(revision)))
        return msgspec.json.decode(pinned, type=HubSnapshot)


def _refuse_adapter(model: str, names: Collection[str], accepts_adapter: bool) -> None:
    """Refuse an adapter in place of a model. transformers applies it even if the folder also holds a whole model."""
    if ADAPTER_CONFIG in names and not accepts_adapter:
        raise ProgramError(Reason.of("hub_adapter", model=model))


def _find_similar_folder(path: Path) -> Path | None:
    """Return the folder that a mistyped path, or the path of a weight file, probably means."""
    if not path.is_absolute():
        return None
    if os.path.isfile(path):
        return path.parent if os.path.isfile(path.with_name("config.json")) else None
    _, folders, _ = next(os.walk(path.parent), ("", [], []))
    return next((path.with_name(name) for name in get_close_matches(path.name, folders, 1, 0.8)), None)
