"""The services of the API process: databases, checkpoint storage, clock and id generator."""

from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from threading import Lock
from typing import Any, Self

from service import presence
from service.control.state.observation import Capacity, Node
from service.store.access.audit_log import AuditLogStore
from service.store.access.identity import IdentityStore
from service.store.access.secrets import SecretStore
from service.store.disks import DiskMonitor, Purpose
from service.store.engine import Engines
from service.store.job_state.cleanup import CleanupStore
from service.store.job_state.drills import DrillStore
from service.store.job_state.profiles import ProfileStore
from service.store.job_state.queries import Queries
from service.store.job_state.queue import QueueStore
from service.store.job_state.requests import RequestStore
from service.store.job_state.sweeps import SweepStore
from service.store.job_state.webhook_outbox import DeliveryOutbox
from service.store.job_state.webhooks import WebhookStore
from service.store.resources.autoscaling import AutoscalingStore
from service.store.resources.capacity import CapacityStore
from service.store.resources.cordons import CordonStore
from service.store.resources.teams import TeamStore
from service.store.resources.usage import UsageStore
from service.store.telemetry.fingerprints import FingerprintStore
from workers.common.storage.artifacts.object_uploads import ObjectUploads
from workers.common.storage.artifacts.uploads import FolderUploads, UploadStore
from workers.common.storage.folder import FolderStorage
from workers.common.storage.interface import Storage
from workers.common.wire.hub_access import HubAccess
from workers.isolation.config import NodeIsolation


@dataclass(frozen=True, slots=True)
class Backend:
    """Services shared by all requests. Tests inject `now` and `new_id`.

    The `exporting` lock allows one export at a time, because each needs several times the model's size in memory.
    """

    queries: Queries
    requests: RequestStore
    cordons: CordonStore
    autoscaling: AutoscalingStore
    drills: DrillStore
    profiles: ProfileStore
    teams: TeamStore
    queue: QueueStore
    usage: UsageStore
    identity: IdentityStore
    audit_log: AuditLogStore
    secrets: SecretStore
    webhooks: WebhookStore
    outbox: DeliveryOutbox
    cleanup: CleanupStore
    fingerprints: FingerprintStore
    capacity_history: CapacityStore
    sweeps: SweepStore
    disks: DiskMonitor
    home: Path
    storage: Storage
    now: Callable[[], datetime]
    new_id: Callable[[], str]
    has_mlflow: bool = False
    hub: HubAccess = field(default_factory=lambda: HubAccess({"HF_HUB_OFFLINE": "1"}))
    is_one_machine: bool = True
    isolation: NodeIsolation | None = None
    exporting: Lock = field(default_factory=Lock)

    @classmethod
    def open(cls, engines: Engines, home: Path, scratch: Path | None = None, **others: Any) -> Self:
        """Create the stores. `scratch` is that of the only node. `others` sets the remaining fields."""
        truth = engines[0]
        folders = _list_folders(home, others["storage"], scratch)
        is_in_home = truth.dialect.name == "sqlite" and not presence.is_launch_home(home)
        disks = DiskMonitor(folders, is_database_in_home=is_in_home)
        return cls(
            Queries(*engines, disks),
            RequestStore(truth),
            CordonStore(truth),
            AutoscalingStore(truth),
            DrillStore(truth),
            ProfileStore(truth),
            TeamStore(truth),
            QueueStore(truth),
            UsageStore(truth),
            IdentityStore(truth),
            AuditLogStore(truth),
            SecretStore(truth, home),
            WebhookStore(truth),
            DeliveryOutbox(truth),
            CleanupStore(engines),
            FingerprintStore(engines[1]),
            CapacityStore(engines[1]),
            SweepStore(*engines),
            disks,
            home,
            **others,
        )

    @property
    def uploads(self) -> UploadStore:
        """The data uploads in the storage."""
        return FolderUploads(self.storage) if isinstance(self.storage, FolderStorage) else ObjectUploads(self.storage)

    def capacity(self) -> Capacity:
        """Return the cluster capacity that the controller last reported."""
        rows = self.queries.nodes()
        names = "id", "name", "total", "is_alive", "closed", "labels"
        return Capacity(tuple(Node(**{name: row[name] for name in names}) for row in rows))


def _list_folders(home: Path, storage: Storage, scratch: Path | None) -> dict[Purpose, Path]:
    folders: dict[Purpose, Path] = {"home": home}
    if isinstance(storage, FolderStorage):
        folders["storage"] = storage.place("")
    if scratch is not None:
        folders["scratch"] = scratch
    return folders
