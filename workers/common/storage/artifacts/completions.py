"""Storage of the completions that a job generates at its evaluations, as one JSON object per step."""

import json
from collections.abc import Sequence

from workers.common.messages.reason import Json, Reason
from workers.common.storage.checkpoints.lineage import folder
from workers.common.storage.interface import Storage


def _get_key(job: str, step: int) -> str:
    return f"{folder(job)}/answers/{step:016d}.json"


def has_completions(storage: Storage, job: str, step: int) -> bool:
    """Return whether a step's completions are stored."""
    return storage.size(_get_key(job, step)) is not None


def put_completions(storage: Storage, job: str, step: int, completions: Sequence[Json], error: Reason) -> None:
    """Store a step's completions, and the reason why any are missing."""
    record = {"step": step, "answers": completions, "error": str(error), "error_parts": error.parts}
    storage.put(_get_key(job, step), json.dumps(record).encode())


def list_completions(storage: Storage, job: str, after: int, limit: int) -> list[Json]:
    """Return the first records after step `after`."""
    return [json.loads(data) for data in map(storage.read, _list_keys(storage, job, after)[:limit]) if data]


def delete_completions(storage: Storage, job: str, after: int) -> None:
    """Delete the records after a step."""
    for key in _list_keys(storage, job, after):
        storage.delete(key)


def _list_keys(storage: Storage, job: str, after: int) -> list[str]:
    return [key for key in storage.list(f"{folder(job)}/answers") if key >= _get_key(job, after + 1)]
