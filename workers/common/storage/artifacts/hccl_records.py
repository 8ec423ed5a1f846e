"""The stored results of `muster doctor`'s HCCL checks, one object per machine and scope.

They are in the installation's storage, which outlives pods and containers, and in which an isolated team can write only
its jobs' objects. A machine that is checked before it is set up keeps them in its home directory.
"""

from pathlib import Path
from typing import get_args
from urllib.parse import quote

import msgspec

from workers.common.errors import StorageError
from workers.common.storage.backends import open_storage
from workers.common.storage.config import CONFIG_FILE, Timeouts, find_root
from workers.common.storage.interface import Storage
from workers.common.wire.hccl import CheckedScope, HcclRecord, HcclStatus

JOINED_STORAGE = "storage.path"
"""In the home directory of a node that has joined: the path of the cluster's storage folder."""
TIMEOUTS = Timeouts(response=5, transfer=5, retry=2)
"""Short, because the nodes' device telemetry waits for the records."""


def read_records(home: Path, machine: str) -> HcclStatus:
    """Return a machine's latest record of each scope, or why it cannot be read."""
    records: dict[CheckedScope, HcclRecord] = {}
    errors: dict[CheckedScope, str] = {}
    for scope in get_args(CheckedScope):
        key = _locate(machine, scope)
        try:
            found = [data for root in _list_roots(home) if (data := _open(home, root).read(key)) is not None]
            if decoded := [msgspec.json.decode(data, type=HcclRecord) for data in found]:
                records[scope] = max(decoded, key=lambda record: record.at)
        except (StorageError, OSError, msgspec.DecodeError, UnicodeDecodeError) as error:
            errors[scope] = f"{key}: {error}"
    return HcclStatus(machine, records=records, errors=errors)


def write_record(home: Path, machine: str, scope: CheckedScope, record: HcclRecord) -> str:
    """Replace a machine's record, and return its location. Raises StorageError or OSError."""
    home.mkdir(parents=True, exist_ok=True, mode=0o700)
    key = _locate(machine, scope)
    root, *others = _list_roots(home)
    _open(home, root).replace(key, [msgspec.json.encode(record)])
    for other in others:  # it may be damaged
        _open(home, other).delete(key)
    return f"{root}/{key}"


def _locate(machine: str, scope: CheckedScope) -> str:
    return f"hccl/{scope}/{quote(machine, safe='')}.json"


def _list_roots(home: Path) -> list[str]:
    """Return the installation's storage if the home directory has one, and then that directory."""
    if (home / CONFIG_FILE).exists():
        return [find_root(home), str(home)]
    if (home / JOINED_STORAGE).exists():
        return [(home / JOINED_STORAGE).read_text(), str(home)]
    return [find_root(home), str(home)] if (home / "storage").exists() else [str(home)]


def _open(home: Path, root: str) -> Storage:
    return open_storage(root, home / CONFIG_FILE, TIMEOUTS)
