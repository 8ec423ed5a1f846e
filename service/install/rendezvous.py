"""A rendezvous through files in the shared home directory, by which workers learn the head's address and exit code.

Each worker announces a random name, and believes only a head that repeats it. A file of an earlier allocation thus
misleads no worker, even if the platform reuses its ids. No port is fixed, and no other user can enter the directory.
"""

import hashlib
import json
import secrets
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path

from service.install.allocation import Allocation
from service.install.lifetime import answers
from service.settings import write_private

FOLDER = "rendezvous"
POLL_SECONDS = 0.5
PROBE_SECONDS = 10.0
"""After this long without a heartbeat, which needs disk space, a worker checks whether the Ray head answers."""


@dataclass(slots=True)
class Announcement:
    """The content of a head's file."""

    workers: list[str] = field(default_factory=list)
    ray_address: str = ""
    exit_code: int | None = None
    outcome: str = ""
    is_stopping: bool = False
    """Whether the exit code follows once the job has saved."""
    heartbeat: int = 0


def locate_rendezvous(home: Path, allocation: Allocation, words: Sequence[str]) -> Path:
    """Create and return the directory of the nodes that have the same allocation and command."""
    digest = hashlib.sha256(json.dumps([allocation.nodes, allocation.identity, words]).encode()).hexdigest()
    folder = home / FOLDER / digest[:16]
    folder.mkdir(parents=True, exist_ok=True)
    return folder


@contextmanager
def announcing(folder: Path) -> Iterator[Announcement]:
    """Yield the head's announcement, which a thread publishes until the block ends. The last version stays."""
    announcement = Announcement()
    path = folder / f"head-{secrets.token_hex(8)}"
    is_done = threading.Event()

    def publish() -> None:
        announcement.workers += sorted({*_take_requests(folder)}.difference(announcement.workers))
        announcement.heartbeat += 1
        write_private(path, json.dumps(asdict(announcement)))

    def keep_publishing() -> None:
        while not is_done.wait(POLL_SECONDS):
            with suppress(OSError):  # as on a full disk; workers then stay while the Ray head answers
                publish()

    _take_requests(folder)  # a dead worker must not count, and a live one repeats its request
    thread = threading.Thread(target=keep_publishing, name="rendezvous", daemon=True)
    thread.start()
    try:
        yield announcement
    finally:
        is_done.set()
        thread.join()
        with suppress(OSError):  # the workers then notice that the Ray head has gone
            publish()


def _take_requests(folder: Path) -> list[str]:
    requests = list(folder.glob("worker-*"))
    for request in requests:
        request.unlink(missing_ok=True)
    return [request.name for request in requests]


class HeadWatcher:
    """A worker's view of its head."""

    def __init__(self, folder: Path) -> None:
        self._request = folder / f"worker-{secrets.token_hex(8)}"
        self._pattern = "head-*"
        self._changed_at = time.monotonic()
        self.latest = Announcement()

    @property
    def silence(self) -> float:
        """The seconds since the head's last sign of life, or since the start if it has not answered."""
        return time.monotonic() - self._changed_at

    def refresh(self) -> Announcement:
        """Read and return the announcement. Listing the directory bypasses the lookup cache of NFS."""
        with suppress(OSError, ValueError):  # as during a replacement of the file; `silence` reveals a lasting error
            for path in self._request.parent.glob(self._pattern):
                found = Announcement(**json.loads(path.read_text()))
                if self._request.name in found.workers and found != self.latest:
                    self._pattern = path.name
                    self._changed_at = time.monotonic()
                    self.latest = found
                    break
            if not self.latest.workers:
                self._request.touch()
        host, _, port = self.latest.ray_address.rpartition(":")
        if port and self.silence > PROBE_SECONDS and answers((host.strip("[]"), int(port))):
            self._changed_at = time.monotonic()
        return self.latest
