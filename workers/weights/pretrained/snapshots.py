"""Snapshots of hub repositories in a node's Hugging Face cache: revision lookup, file selection and download.

A shard index is downloaded and checked before the weights. It can name files beside the numbered shards, also in
subfolders, and a wrong index must not cost a whole download.
"""

import json
import logging
import os
import re
import subprocess
import sys
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from fnmatch import fnmatch
from pathlib import Path, PurePosixPath
from typing import Any

import msgspec

from workers.common import entry_points
from workers.common.errors import HubUnavailable, ProgramError
from workers.common.jobfolder.bundle import BundleError, check_name
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason, abridge
from workers.common.redaction import redact_urls
from workers.common.wire.hub_access import HubAccess
from workers.common.wire.progress import STARTUP
from workers.weights.pretrained.files import FOLDER_PATTERNS, read_shard_index

COMMIT = re.compile(r"[0-9a-f]{40}")
METADATA_PATTERNS = ("*.json", "*.jinja", "vocab.txt", "merges.txt", "*.model")
LICENSE_PATTERNS = ("LICENSE*", "NOTICE*")
CODE_PATTERNS = ("configuration_*.py", "modeling_*.py", "tokenization_*.py")
"""The modules that `auto_map` names. Muster never runs them, but transformers may need them to load an export."""
LICENSE_TIMEOUT_SECONDS = 20.0
"""huggingface_hub retries an unresponsive hub for longer than a rank's startup timeout."""
NAMED_TEMPLATE = re.compile(r"additional_chat_templates/[^/]+\.jinja")
WEIGHT_PATTERNS = ("model.safetensors", "model-*-of-*.safetensors", "*.safetensors")
"""The first pattern that matches selects the weights, because some repositories hold several copies."""
INDEX_PATTERN = "*.safetensors.index.json"
ADAPTER_CONFIG = "adapter_config.json"
ADAPTER_WEIGHTS = "adapter_model.safetensors"
PICKLE_PATTERNS = ("pytorch_model*.bin", "adapter_model.bin", "*.pt", "*.pth")
SHARD_COUNT = re.compile(r"-of-(\d+)\.safetensors$")
FIXED_VARIABLES = {f"HF_HUB_DISABLE_{name}": "1" for name in ("TELEMETRY", "UPDATE_CHECK", "PROGRESS_BARS")}
POLL_SECONDS = 0.25
ABANDONED_SECONDS = 3600
"""Time without a write after which a partial download is deleted."""

log = logging.getLogger(__name__)


class HubSnapshot(msgspec.Struct, frozen=True):
    """One commit of a repository, with its file sizes in bytes."""

    commit: str
    files: dict[str, int]

    @property
    def metadata(self) -> list[str]:
        """The configuration and tokenizer files."""
        templates = sorted(filter(NAMED_TEMPLATE.fullmatch, self.files))
        return match_files(self.files, *METADATA_PATTERNS) + templates

    @property
    def weights(self) -> list[str]:
        """The safetensors files of one copy of the weights. An index may name further files."""
        patterns = [ADAPTER_WEIGHTS] if ADAPTER_CONFIG in self.files else WEIGHT_PATTERNS
        return next(filter(None, (match_files(self.files, pattern) for pattern in patterns)), [])

    @property
    def indexes(self) -> list[str]:
        """The shard indexes through which the downloaded folder is read, if any."""
        names = [] if ADAPTER_CONFIG in self.files else [*self.weights, *match_files(self.files, INDEX_PATTERN)]
        selected: list[str] = next(filter(None, (match_files(names, pattern) for pattern in FOLDER_PATTERNS)), [])
        return match_files(selected, INDEX_PATTERN)

    @property
    def has_all_weights(self) -> bool:
        """Whether there are weights, and no numbered shard is missing."""
        count = SHARD_COUNT.search("".join(self.weights[:1]))
        return len(self.weights) >= (int(count[1]) if count else 1)


def match_files(names: Collection[str], *patterns: str) -> list[str]:
    """Return the top-level files that match any pattern."""
    return sorted(name for name in names if "/" not in name and any(fnmatch(name, pattern) for pattern in patterns))


def check_model_files(model: str, names: Collection[str]) -> None:
    """Raise ProgramError if the only weights are PyTorch pickles, which can run code."""
    pickles = match_files(names, *PICKLE_PATTERNS)
    if pickles and not match_files(names, "*.safetensors", INDEX_PATTERN, "*.ckpt"):
        raise ProgramError(Reason.of("hub_pickle_only", model=model, file=pickles[0]))


@dataclass(frozen=True, slots=True)
class Repository:
    """A model repository, as one node accesses it."""

    name: str
    access: HubAccess
    needs_weights: bool = True
    """False if only its configuration and tokenizer are used."""

    @property
    def _root(self) -> Path:
        return self.access.cache / f"models--{self.name.replace('/', '--')}"

    def resolve(self, revision: str) -> HubSnapshot:
        """Look a revision up on the hub, or in the cache if the hub is disabled or unavailable."""
        cached = self._find_cached(revision) if self.access.is_offline else None
        if cached:
            return cached
        try:
            snapshot = msgspec.convert(self._request(revision), HubSnapshot)
        except HubUnavailable:
            if cached := self._find_cached(revision):
                return cached
            raise
        if not COMMIT.fullmatch(snapshot.commit):
            raise self._create_error("hub_no_revision", revision)
        if self.needs_weights:
            check_model_files(self.name, snapshot.files)
            if not (snapshot.weights or snapshot.indexes):
                raise self._create_error("hub_no_weights", revision)
        replace(self, needs_weights=True)._record_reference(revision, snapshot.commit)
        return snapshot

    def resolve_shards(self, snapshot: HubSnapshot) -> tuple[HubSnapshot, list[str]]:
        """Download the indexes, and return a snapshot with the sizes of the weight files, and their names.

        Raises ProgramError if an index names a file that the repository lacks.
        """
        self.download(snapshot, snapshot.indexes)
        shards = self._read_indexes(snapshot)
        missing = set(self._list_missing(snapshot, shards))
        if missing - snapshot.files.keys():  # a job may have pinned the files of an incomplete cache
            snapshot = HubSnapshot(snapshot.commit, self._request(snapshot.commit)["files"])
        if absent := sorted(missing - snapshot.files.keys()):
            where = {"model": self.name, "revision": snapshot.commit, "index": ", ".join(snapshot.indexes)}
            raise ProgramError(Reason.of("hub_shard_missing", files=abridge(absent), **where))
        return snapshot, sorted({*snapshot.weights, *shards})

    def download(self, snapshot: HubSnapshot, names: Sequence[str]) -> Path:
        """Download those of the named files that are not cached, and return the snapshot's folder."""
        folder = self._root / "snapshots" / snapshot.commit
        missing = self._list_missing(snapshot, names)
        if not missing:
            return folder
        self._delete_abandoned()
        counted = self._measure_blobs()

        def report_progress() -> None:
            # The cache's growth also shows progress while another job holds the lock and downloads.
            nonlocal counted
            growth = self._measure_blobs() - counted
            if growth > 0:
                counted += growth
                STARTUP.advance("downloading", growth)

        with STARTUP.track("downloading", sum(snapshot.files[name] for name in missing)):
            self._request(snapshot.commit, missing, report_progress)
        return folder

    def download_export_files(self, snapshot: HubSnapshot) -> None:
        """Download the licenses and code for exports. A failure is only a warning, so a cached model needs no hub."""
        missing = self._list_missing(snapshot, match_files(snapshot.files, *LICENSE_PATTERNS, *CODE_PATTERNS))
        if not missing:
            return
        deadline = time.monotonic() + LICENSE_TIMEOUT_SECONDS

        def check_deadline() -> None:
            if time.monotonic() > deadline:
                raise self._create_error(
                    Code.HUB_UNAVAILABLE, snapshot.commit, f"{LICENSE_TIMEOUT_SECONDS:g} s timeout"
                )

        try:
            self._request(snapshot.commit, missing, check_deadline)
        except (HubUnavailable, ProgramError) as error:
            log.warning(Reason.of("hub_no_license", files=", ".join(missing), model=self.name, why=error))

    def _read_indexes(self, snapshot: HubSnapshot) -> list[str]:
        """Return the files that a snapshot's cached indexes name. Raises ProgramError."""
        names = []
        for index in snapshot.indexes:
            for name in sorted(set(read_shard_index(self._root / "snapshots" / snapshot.commit / index).values())):
                if not _is_shard_name(name):
                    raise ProgramError(Reason.of("hub_shard_name", index=index, model=self.name, file=repr(name)))
                names.append(str(PurePosixPath(name)))
        return names

    def _is_complete(self, cached: HubSnapshot) -> bool:
        if not cached.indexes:
            return cached.has_all_weights
        try:
            return not self._list_missing(cached, self._read_indexes(cached))
        except ProgramError:  # `resolve_shards` reports it; here it would also block a corrected revision
            return False

    def _list_missing(self, snapshot: HubSnapshot, names: Sequence[str]) -> list[str]:
        return [name for name in names if not (self._root / "snapshots" / snapshot.commit / name).is_file()]

    def _find_cached(self, revision: str) -> HubSnapshot | None:
        try:
            commit = revision if COMMIT.fullmatch(revision) else (self._root / "refs" / revision).read_text().strip()
            paths = [path for path in (self._root / "snapshots" / commit).iterdir() if path.is_file()]
        except OSError:
            return None
        snapshot = HubSnapshot(commit, {path.name: path.stat().st_size for path in paths})
        has_tokenizer = {"tokenizer.json", "tokenizer_config.json"} <= snapshot.files.keys()
        return snapshot if (has_tokenizer and not self.needs_weights) or self._is_complete(snapshot) else None

    def _record_reference(self, revision: str, commit: str) -> None:
        """Record a branch or tag for offline use, unless it already names a usable snapshot and this one is not."""
        if revision == commit:
            return
        if self._find_cached(revision) and not self._find_cached(commit):
            return
        path = self._root / "refs" / revision
        staging = self._root / f".ref-{os.urandom(6).hex()}"
        with suppress(OSError):  # a prefilled cache may be read-only
            path.parent.mkdir(parents=True, exist_ok=True)
            staging.write_text(commit)
            staging.replace(path)

    def _measure_blobs(self) -> int:
        total = 0
        for path in self._root.glob("blobs/*"):
            with suppress(FileNotFoundError):  # renamed on completion
                total += path.stat().st_size
        return total

    def _delete_abandoned(self) -> None:
        for path in self._root.glob("blobs/*.incomplete"):
            with suppress(OSError):
                if time.time() - path.stat().st_mtime > ABANDONED_SECONDS:
                    path.unlink()

    def _request(self, revision: str, files: Sequence[str] = (), poll: Callable[[], None] = lambda: None) -> Any:
        if self.access.is_offline:
            raise self._create_error(Code.HUB_OFFLINE, revision)
        result = _run_client(self.access, [self.name, revision, *files], poll)
        if "error" in result:
            raise self._create_error(result["error"], revision, result["why"])
        return result

    def _create_error(self, code: str, revision: str, why: str = "") -> Exception:
        hub = self.access.public_endpoint
        why = redact_urls(why)
        reason = Reason.of(code, model=self.name, revision=revision, hub=hub, cache=self.access.cache, why=why)
        if code != Code.HUB_UNAVAILABLE:
            return ProgramError(reason)
        return HubUnavailable(reason if self.access.is_mirror else Reason.of("hub_suggest_mirror", why=reason))


def _is_shard_name(name: str) -> bool:
    try:
        check_name(name)
    except BundleError:
        return False
    return name.lower().endswith(".safetensors")


def _run_client(access: HubAccess, arguments: Sequence[str], poll: Callable[[], None]) -> Any:
    """Run the download process, call `poll` periodically until it exits, and return its result."""
    # The job's own variables must not override the operator's. MUSTER_* marks the process for cleanup.
    kept = {name: value for name, value in os.environ.items() if name.startswith(("MUSTER_", "LD_LIBRARY_PATH"))}
    located = {"HF_ENDPOINT": access.endpoint, "HF_HUB_CACHE": str(access.cache)}
    command = [access.python or sys.executable, "-P", str(entry_points.HUB_CLIENT.file), *arguments]
    environ = kept | access.variables | access.mirror_variables | located | FIXED_VARIABLES
    with subprocess.Popen(command, env=environ, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        try:
            while True:
                with suppress(subprocess.TimeoutExpired):
                    output, errors = process.communicate(timeout=POLL_SECONDS)
                    break
                poll()
        finally:
            process.kill()
    if process.returncode:
        return {"error": Code.HUB_UNAVAILABLE, "why": f"exit code {process.returncode}: {errors.strip()[-300:]}"}
    return json.loads(output)
