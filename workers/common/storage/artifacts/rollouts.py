"""Storage of a job's rewards, which redone steps and replays reuse, and of the completions that users see.

The first write wins, so a rank of an earlier generation cannot change the rewards. Each scoring rank lists the step's
folder. Computing the key instead would make scoring wait for the slowest decoder.
"""

from collections.abc import Collection, Iterable
from itertools import chain, takewhile

import msgspec
import xxhash

from workers.common.messages.reason import NOTHING, Json, Reason
from workers.common.rewards import Scores
from workers.common.storage.checkpoints.lineage import folder
from workers.common.storage.interface import Storage

STEP_METRIC = "truncated_fraction"
"""Every step with rollouts reports this metric, so its points tell which of the stored groups are committed."""
MAX_SHOWN_BYTES = 8 << 20
"""The limit for one stored group, and the size at which a page of groups ends."""


class RewardRecord(msgspec.Struct, frozen=True):
    """The stored form of a rollout batch."""

    scores: Scores
    log_probabilities: str
    """The digest of those of the sampler."""


RewardRecords = dict[str, RewardRecord]
"""The batches of a step or an evaluation, by names that identify their tokens. One file holds them."""


class ShownCompletion(msgspec.Struct, frozen=True):
    """One completion, with its rewards by function."""

    text: str
    tokens: int
    is_truncated: bool
    rewards: dict[str, float | None]
    advantage: float


class ShownGroup(msgspec.Struct, frozen=True):
    """The first prompt of a step, as its last message, and its completions."""

    step: int
    prompt: str
    completions: list[ShownCompletion]


def rewards_folder(job: str) -> str:
    """Return the prefix of a job's rewards."""
    return f"{folder(job)}/rewards"


def locate_rewards(job: str, step: int, name: str) -> str:
    """Return the key of a file of rewards."""
    return f"{_locate_step(job, step)}/{name}.json"


def list_reward_keys(storage: Storage, job: str, first: int, last: int) -> list[str]:
    """Return the keys of the rewards of these steps. Every step with rollouts has some, so other jobs take one call."""
    listings = (storage.list(_locate_step(job, step)) for step in range(first, last + 1))
    return [*chain.from_iterable(takewhile(bool, listings))]


def name_records(kind: str, batches: Iterable[str]) -> str:
    """Return the name of the file that holds exactly these batches."""
    return f"{kind}-all-{xxhash.xxh3_128_hexdigest(msgspec.json.encode(sorted(batches)))}"


def find_scores(storage: Storage, job: str, step: int, kind: str, batches: Collection[str]) -> dict[str, Scores]:
    """Return the scores of those batches that an earlier attempt at a step has stored."""
    found: RewardRecords = {}
    for key in storage.list(_locate_step(job, step)):
        name = key.rpartition("/")[2].removesuffix(".json")
        if name.startswith(f"{kind}-all-"):
            found |= read_records(storage, key) or {}
        elif name in batches and (data := storage.read(key)):  # release 0.5.0 wrote a file for each batch
            found[name] = msgspec.json.decode(data, type=RewardRecord)
    return {name: found[name].scores for name in batches if name in found}


def read_records(storage: Storage, key: str) -> RewardRecords | None:
    """Return a file's records, if it exists."""
    data = storage.read(key)
    return None if data is None else msgspec.json.decode(data, type=RewardRecords)


def put_records(storage: Storage, key: str, records: RewardRecords) -> RewardRecords:
    """Store records, and return those that count: a rank of an earlier generation may have stored its own."""
    if storage.put(key, msgspec.json.encode(records)):
        return records
    return read_records(storage, key) or records


def put_shown_group(storage: Storage, job: str, group: ShownGroup) -> None:
    """Store the completions that users see of a step. A step that a failed audit has discarded is overwritten."""
    storage.replace(_locate_group(job, group.step), [msgspec.json.encode(group)])


def list_shown_groups(storage: Storage, job: str, steps: Iterable[int]) -> list[Json]:
    """Return a row for each of the first steps. The job's own code can write anything there, so each is validated."""
    rows = []
    size = 0
    for step in steps:
        data = storage.read_prefix(_locate_group(job, step), MAX_SHOWN_BYTES) or b""
        error = NOTHING
        try:
            group = msgspec.json.decode(data, type=ShownGroup)
        except (msgspec.DecodeError, ValueError, RecursionError):
            group = ShownGroup(step, "", [])
            error = Reason.of("rollouts_unreadable", step=step, limit=MAX_SHOWN_BYTES >> 20)
        rows.append(msgspec.to_builtins(group) | {"step": step, "error": str(error), "error_parts": error.parts})
        size += len(data)
        if size >= MAX_SHOWN_BYTES:
            break
    return rows


def _locate_step(job: str, step: int) -> str:
    return f"{rewards_folder(job)}/{step:016d}"


def _locate_group(job: str, step: int) -> str:
    return f"{folder(job)}/rollouts/{step:016d}.json"
