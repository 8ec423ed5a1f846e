"""The controller's persistence handles: the two databases and the checkpoint storage."""

import secrets
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Self

from service.controller.storage_tasks import InlineExecutor, StoragePending, StorageTasks
from service.housekeeping.deletion import Deleter
from service.store.access.secrets import SecretStore
from service.store.engine import Engines
from service.store.job_state.checkpoints import CheckpointStore
from service.store.job_state.continuation import ContinuationStore
from service.store.job_state.drills import DrillStore
from service.store.job_state.jobs import JobStore
from service.store.job_state.profiles import ProfileStore
from service.store.job_state.retention import RetentionStore
from service.store.job_state.sweeps import SweepStore
from service.store.resources.autoscaling import AutoscalingStore
from service.store.resources.capacity import CapacityStore
from service.store.resources.cordons import CordonStore
from service.store.resources.teams import TeamStore
from service.store.resources.usage import UsageStore
from service.store.telemetry.bulk import BulkStore
from workers.common.errors import StorageError
from workers.common.storage.interface import Storage
from workers.common.storage.threads import DaemonExecutor


@dataclass(frozen=True, slots=True)
class Stores:
    """The stores of one controller. Its writes are rejected once a newer lease term exists."""

    jobs: JobStore
    bulk: BulkStore
    cordons: CordonStore
    autoscaling: AutoscalingStore
    drills: DrillStore
    profiles: ProfileStore
    teams: TeamStore
    usage: UsageStore
    secrets: SecretStore
    retention: RetentionStore
    capacity_history: CapacityStore
    sweeps: SweepStore
    checkpoints: CheckpointStore
    continuations: ContinuationStore
    storage: Storage
    """Used only through `tasks`, or in another thread."""
    storage_name: str
    """The path or URL by which ranks open the storage."""
    tasks: StorageTasks
    _nonces: list[str] = field(default_factory=list)

    @property
    def deleter(self) -> Deleter:
        """The only way in which the controller deletes files."""
        return Deleter(self.checkpoints, self.storage)

    def nonce(self) -> str:
        """Return the random token that identifies the storage, or "" while it is unknown.

        A node that reads a different token uses a different storage.
        """
        # A folder is read every time, because another file system may have been mounted there.
        if not (self._nonces and self.storage.is_remote):
            self._nonces.clear()
            with suppress(StorageError, StoragePending):
                self._nonces.append(self.tasks.poll("", "nonce", None, self._read_nonce))
        return "".join(self._nonces)

    def _read_nonce(self) -> str:
        if (stored := self.storage.read("nonce")) is None:
            self.storage.put("nonce", secrets.token_hex(16).encode())
            stored = self.storage.read("nonce")  # another controller may have been first
        return (stored or b"").decode()

    @classmethod
    def of(cls, engines: Engines, term: int, storage: Storage, name: str, home: Path | None = None) -> Self:
        """Return the stores for the controller of this term. `home` defaults to the storage's parent folder."""
        truth, bulk = engines
        jobs = JobStore(truth, term)
        points = BulkStore(truth, bulk, term)
        tasks = StorageTasks(DaemonExecutor() if storage.is_remote else InlineExecutor())
        stores = cls(
            jobs,
            points,
            CordonStore(truth),
            AutoscalingStore(truth),
            DrillStore(truth),
            ProfileStore(truth),
            TeamStore(truth),
            UsageStore(truth),
            SecretStore(truth, home or Path(name).parent),
            RetentionStore(truth),
            CapacityStore(bulk),
            SweepStore(truth, bulk),
            CheckpointStore(truth),
            ContinuationStore(truth),
            storage,
            name,
            tasks,
        )
        if storage.is_remote:
            stores.nonce()  # request it now, so that the first launch has it
        return stores
