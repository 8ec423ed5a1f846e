"""Storage of the details of fingerprints in the job's folder, as immutable files that are named by their digest.

Each file has steps of one block. A block has several files if steps were redone, or reported after it was written.
"""

import hashlib
from collections.abc import Iterable, Iterator, Mapping
from itertools import groupby

import msgspec

from workers.common.storage.checkpoints.lineage import folder
from workers.common.storage.interface import Storage
from workers.common.wire.fingerprints import Fingerprint

STEPS_PER_FILE = 256
Entry = tuple[int, int, Fingerprint]
"""A step, the generation that computed it, and its fingerprint."""


def fingerprints_folder(job: str) -> str:
    """Return the key prefix of a job's fingerprint files."""
    return f"{folder(job)}/fingerprints"


def put_details(storage: Storage, job: str, block: int, entries: Iterable[Entry]) -> None:
    """Store fingerprints of one block. Several processes may do so at once."""
    data = msgspec.msgpack.encode([*entries])
    storage.put_stream(_build_key(job, block, data), [data])


def list_detail_keys(storage: Storage, job: str, first: int, last: int) -> list[str]:
    """Return the keys of the files that may have any of these steps."""
    begin = _get_block_folder(job, first // STEPS_PER_FILE)
    end = _get_block_folder(job, last // STEPS_PER_FILE + 1)
    return [key for key in storage.list(fingerprints_folder(job)) if begin <= key < end]


def load_details(storage: Storage, job: str, texts: Mapping[int, str]) -> dict[int, Fingerprint]:
    """Parse the database's fingerprints by step, and complete them from the job's files.

    A fingerprint whose file is lost or damaged stays without details.
    """
    found = {step: Fingerprint.from_text(text) for step, text in texts.items()}
    incomplete = sorted(step for step, fingerprint in found.items() if not fingerprint.has_details)
    for block, group in groupby(incomplete, lambda step: step // STEPS_PER_FILE):
        steps = set(group)
        # As in the database, the latest generation wins. A file also keeps the steps that a failed audit has discarded.
        for step, _, stored in sorted(_read_block(storage, job, block), key=lambda entry: entry[1]):
            if step in steps and stored.gradients == found[step].gradients:
                found[step] = stored
    return found


def _read_block(storage: Storage, job: str, block: int) -> Iterator[Entry]:
    for key in storage.list(_get_block_folder(job, block)):
        data = storage.read(key)
        if data is not None and key == _build_key(job, block, data):
            yield from msgspec.msgpack.decode(data, type=list[Entry])


def _get_block_folder(job: str, block: int) -> str:
    return f"{fingerprints_folder(job)}/{block:08d}"


def _build_key(job: str, block: int, data: bytes) -> str:
    return f"{_get_block_folder(job, block)}/{hashlib.sha256(data).hexdigest()[:32]}.msgpack"
