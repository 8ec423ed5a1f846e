"""Storage of a job's rewards, which redone steps and replays reuse, and of the completions that users see."""

from collections.abc import Iterable
from itertools import chain, takewhile

import msgspec

from workers.common.messages.reason import NOTHING, Reason
from workers.common.rewards import Scores
from workers.common.storage.interface import Storage
from workers.common.storage.lineage import Json, folder

STEP_METRIC = "truncated_fraction"
"""Every step with rollouts reports this metric, so its points tell which of the stored groups are committed."""
MAX_SHOWN_BYTES = 8 << 20
"""The limit for one stored group, and the size at which a page of groups ends."""


class RewardRecord(msgspec.Struct, frozen=True):
    """The stored form of a rollout batch."""

    scores: Scores
    log_probabilities: str
    """The digest of those of the sampler."""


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
    """Return the key of a `RewardRecord`. `name` identifies the batch and its tokens."""
    return f"{_locate_step(job, step)}/{name}.json"


def list_reward_keys(storage: Storage, job: str, first: int, last: int) -> list[str]:
    """Return the keys of the rewards of these steps. Every step with rollouts has some, so other jobs take one call."""
    listings = (storage.list(_locate_step(job, step)) for step in range(first, last + 1))
    return [*chain.from_iterable(takewhile(bool, listings))]


def read_rewards(storage: Storage, key: str) -> Scores | None:
    """Return the stored scores, if any."""
    data = storage.read(key)
    return None if data is None else msgspec.json.decode(data, type=RewardRecord).scores


def put_rewards(storage: Storage, key: str, record: RewardRecord) -> Scores:
    """Store scores, and return those that count: a rank of an earlier generation may have stored its own."""
    if storage.put(key, msgspec.json.encode(record)):
        return record.scores
    return read_rewards(storage, key) or record.scores


def locate_signal(job: str) -> str:
    """Return the key of an empty object that exists once a step has had an advantage other than zero."""
    return f"{rewards_folder(job)}/signal"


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
