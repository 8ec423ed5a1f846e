"""An object store with outages, faked at the Storage interface."""

import pytest

from workers.common.errors import StorageUnavailable
from workers.common.storage.folder import FolderStorage
from workers.common.storage.retrying import DELAYS, RetryingStorage


class FlakyStore(FolderStorage):
    """Calls `fault` before each request and `lose_response` after each put. `client` is how ranks access it."""

    is_remote = True

    def __init__(self, root):
        super().__init__(root)
        self.is_down = False
        self.confirms_uploads = True
        self.requests = []
        self.bytes_read = 0
        self.delays = []
        self.fault = lambda key: False
        self.lose_response = self.fault
        self.client = RetryingStorage(self)

    def _request(self, key):
        self.requests.append(key)
        if self.is_down or self.fault(key):
            raise StorageUnavailable("503")

    def put_stream(self, key, chunks):
        self._request(key)
        is_new = super().put_stream(key, chunks)
        if self.lose_response(key):
            raise StorageUnavailable("connection reset")
        return is_new

    def replace(self, key, chunks):
        self._request(key)
        super().replace(key, chunks)

    def upload(self, key, chunks, size, *, overwrite):
        is_new = overwrite or not self.place(key).exists()
        super().upload(key, chunks, size, overwrite=overwrite)
        return is_new and self.confirms_uploads

    def read_prefix(self, key, size):
        data = self.read(key)
        return data and data[:size]

    def read_into(self, key, offset, buffer):
        self._request(key)
        self.bytes_read += len(buffer)
        super().read_into(key, offset, buffer)

    def _look_up(self, key, access):
        self._request(key)
        return super()._look_up(key, access)

    def list(self, prefix):
        self._request(prefix)
        return super().list(prefix)


@pytest.fixture
def store(tmp_path, monkeypatch):
    for module in ("common.storage.retrying", "common.storage.checkpoints.checkpoint", "rank.checkpoints.saving"):
        monkeypatch.setattr(f"workers.{module}.RETRY_SECONDS", 0.001)
    for module in ("common.storage.checkpoints.checkpoint", "script.saving"):
        monkeypatch.setattr(f"workers.{module}.POLL_SECONDS", 0.001)
    for module in ("checkpoints.staging", "folder"):
        monkeypatch.setattr(f"workers.common.storage.{module}.CHUNK_BYTES", 1 << 14)
    monkeypatch.setattr("workers.common.storage.checkpoints.staging.STAGING_BYTES", 100_000)
    monkeypatch.setattr("workers.common.storage.checkpoints.checkpoint.MAX_WAIT_SECONDS", 0.01)
    monkeypatch.setattr("workers.data.files.mirror.CLOCK_TICK_SECONDS", 0.0)
    monkeypatch.setattr("os.fsync", lambda _: None)
    made = FlakyStore(tmp_path / "store")
    monkeypatch.setattr(DELAYS, "handler", lambda why, request: made.delays.append(why))
    return made
