"""The storage keys of a job's pinned token files (workers/tokens/pinning.py), which jobs that continue it inherit."""

from workers.common.storage.interface import Storage

CATALOG_FILE = "catalog.json"
INHERITED_FILE = "inherited.json"
"""The catalog of the job that this one continues or replays."""
MAX_READ_BYTES = 128 << 20
"""The catalogs of about 300,000 pairs."""


def corpora_folder(job: str) -> str:
    """Return the key prefix of a job's corpora, each of which has a folder."""
    return f"jobs/{job}/corpora"


def find_catalogs(storage: Storage, job: str) -> dict[str, str]:
    """Return the key of each corpus's catalog by its name. A job that has not started has only its parent's."""
    keys = [key.rsplit("/", 2) for key in storage.list(corpora_folder(job))]
    wanted = (INHERITED_FILE, CATALOG_FILE)
    return {corpus: f"{root}/{corpus}/{name}" for file in wanted for root, corpus, name in keys if name == file}


def read_catalogs(storage: Storage, job: str) -> dict[str, str]:
    """Return a job's catalogs as JSON, up to MAX_READ_BYTES in all. The service only passes them on to its checks."""
    catalogs = {}
    total = 0
    for name, key in find_catalogs(storage, job).items():
        content = storage.read(key) or b""
        total += len(content)
        if total > MAX_READ_BYTES:
            break
        catalogs[name] = content.decode(errors="replace")
    return catalogs


def relocate_catalogs(storage: Storage, source: str, job: str) -> dict[str, str]:
    """Map the key that each catalog of `source` gets in `job` to its current key."""
    return {
        f"{corpora_folder(job)}/{name}/{INHERITED_FILE}": key for name, key in find_catalogs(storage, source).items()
    }
