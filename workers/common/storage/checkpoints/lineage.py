"""Checkpoint lineage: a job's numbered log of checkpoints and seals, which fences off stale writers.

Before a job starts or restarts, the controller appends a seal. It invalidates earlier generations' checkpoints beyond
the seal's step. Numbers are claimed by put-if-absent, so a late writer and a seal cannot get the same one. This module
also defines a job's storage keys and stores its end record. It uses no third-party libraries.

A manifest's list of files takes megabytes for a large model. It is stored last, so that most readers stop before it.

Known lineage numbers are not reused, so files that return overwrite no newer manifest. Each plan has the highest number
that the database or a host's report knows, and seals and checkpoints are numbered above it. If the entry with that
number is missing, the next 100 numbers are skipped, because a rank 0 may have published more checkpoints than it
reported. A reported number that is over 1,000 above the previous one is reserved only if the storage has it.
"""

import json
from collections.abc import Callable, Collection, Container, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import NamedTuple

from workers.common.errors import CorruptFile, StorageError, StorageUnavailable
from workers.common.messages.reason import Json, Reason
from workers.common.storage.checkpoints.corpora import relocate_catalogs
from workers.common.storage.checkpoints.deferred import (
    MAX_IMMEDIATE_BYTES,
    complete_copies,
    copy_files,
    defer_copies,
    list_deferred,
)
from workers.common.storage.interface import Storage

DATASET_PIN_PREFIX = "dataset-"
MAX_PIN_BYTES = 64 << 20
PIECES_SEPARATOR = b',\n"pieces": '
"""Ends the summary of a manifest. JSON strings cannot contain it."""
SUMMARY_READ_BYTES = 256 << 10
KEPT_SEALS = 8
"""Each restart reads all seals, so a long job keeps only these. They still fence off every earlier generation."""
SKIPPED_NUMBERS = 100
"""Left unused after a missing entry. A rank that died before it reported may have taken some, which may return too."""
RESTORE_POINT = "restore_point"
"""A rollback may return to this step."""
BEST = "best"
REPLAY = "replay"
"""A rollback has returned to this step, and so will a replay of it."""
AUDIT = "audit"
"""A failed audit returns to this step, or to the latest checkpoint before it."""
COMPLETIONS = "answers"
"""The completions of this step are not stored yet."""
RESTART_PINS = RESTORE_POINT, BEST, COMPLETIONS
"""Retention also follows these pins of a checkpoint that is itself pinned, since a restart may fall back to it."""


class Pin(NamedTuple):
    """A checkpoint that retention must keep while it keeps the one whose manifest lists the pin."""

    step: int
    reason: str


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """A published checkpoint. The manifest lists its shards, its step and the generation that started the save.

    A *summary* is a Checkpoint whose manifest lacks `pieces`, the list of files and tensors.
    """

    number: int
    generation: int
    step: int
    manifest: Json

    @property
    def best_step(self) -> int | None:
        """The job's best step when this checkpoint was saved, if it had one."""
        best = self.manifest.get("head", {}).get("monitor", {}).get("best")
        return None if best is None else int(best["step"])

    @property
    def pins(self) -> list[Pin]:
        """The checkpoints that this one needs."""
        head = self.manifest.get("head", {})
        if "pins" in head:
            return [Pin(*each) for each in head["pins"]]
        # Release 0.3.0 stored no reasons for `pinned`. Those of audits and replays have the same effect.
        points = head.get("history", {}).get("restore_points", ())
        pins = [Pin(step, RESTORE_POINT) for step in points]
        pins += [Pin(step, AUDIT) for step in head.get("pinned", ()) if step not in points]
        return pins if self.best_step is None else [*pins, Pin(self.best_step, BEST)]


def describe_pins(pins: Sequence[Pin]) -> Json:
    """Return a manifest's fields for its pins. A controller of 0.3.0 reads `pinned`."""
    return {"pins": [list(pin) for pin in pins], "pinned": sorted({pin.step for pin in pins if pin.reason != BEST})}


@dataclass(frozen=True, slots=True)
class Seal:
    """A fence before `generation`: checkpoints of earlier generations are valid only up to step `ended`."""

    number: int
    generation: int
    ended: int
    is_rewind: bool = False
    """Whether it voids published checkpoints, after a failed audit."""


@dataclass(frozen=True, slots=True)
class Broken:
    """A number whose entry is missing or unreadable."""

    number: int
    why: str


Entry = Checkpoint | Seal | Broken


def folder(job: str) -> str:
    """Return the key prefix of a job."""
    return f"jobs/{job}"


def lineage_folder(job: str) -> str:
    """Return the key prefix of a job's manifests, seals and tombstones."""
    return f"{folder(job)}/lineage"


def key(job: str, number: int) -> str:
    """Return the key of a lineage entry."""
    return f"{lineage_folder(job)}/{number:08d}.json"


def retired_key(job: str, number: int) -> str:
    """Return the key of the tombstone that distinguishes a deleted checkpoint from a lost one."""
    return f"{lineage_folder(job)}/{number:08d}.retired.json"


def save_folder(job: str, step: int, generation: int) -> str:
    """Return the key prefix of one checkpoint's shards."""
    return f"{folder(job)}/saves/{step:010d}-g{generation}"


def frozen_folder(job: str) -> str:
    """Return the key prefix of the frozen weights, which a job's checkpoints share."""
    return f"{folder(job)}/frozen"


def checkpoint_folders(job: str) -> tuple[str, str]:
    """Return the key prefixes of all checkpoint shards."""
    return f"{folder(job)}/saves", frozen_folder(job)


def revisions_folder(job: str) -> str:
    """Return the key prefix of the hub commits that the job is pinned to."""
    return f"{folder(job)}/revisions"


def files_folder(job: str) -> str:
    """Return the prefix of a script's mutable working directory in a folder storage."""
    return f"{folder(job)}/files"


def workspace_folder(job: str) -> str:
    """Return the key prefix of a script's working directory in an object store (workspace.py)."""
    return f"{folder(job)}/workspace"


def first_run_folder(job: str) -> str:
    """Return the key prefix of what a script's first run saw outside its workspace (workers/overlay/first_run.py)."""
    return f"{workspace_folder(job)}/first-run"


def conformance_folder(job: str) -> str:
    """Return the key prefix of the conformance check's recordings and verdicts."""
    return f"{folder(job)}/conformance"


def survey_key(job: str) -> str:
    """Return the key of the job's cost profile (workers/common/wire/costs.py)."""
    return f"{folder(job)}/survey.json"


def result_key(job: str) -> str:
    """Return the key of the durable end record."""
    return f"{folder(job)}/result.json"


def is_workspace_piece(piece: Json) -> bool:
    """Return whether a manifest's file belongs to an elastic script's workspace (workspace_versions.py)."""
    return "xxh3" in piece


def _list_numbers(storage: Storage, job: str) -> dict[int, bool]:
    """Map each claimed number, in order, to whether its entry exists. Retired entries do not."""
    found: dict[int, bool] = {}
    for name in storage.list(lineage_folder(job)):
        number, _, kind = name.rpartition("/")[2].partition(".")
        if number.isdigit() and kind in ("json", "retired.json"):
            is_entry = kind == "json"
            found[int(number)] = is_entry or found.get(int(number), False)
    return found


def read_entry(storage: Storage, job: str, number: int) -> Entry | None:
    """Return a whole entry, or None if it is retired."""
    data = storage.read(key(job, number))
    if data is None:
        if storage.read(retired_key(job, number)) is not None:
            return None
        return Broken(number, f"{key(job, number)} is missing")
    return _parse_entry(job, number, data)


def _parse_entry(job: str, number: int, data: bytes) -> Entry:
    try:
        body = json.loads(data)
        if body["kind"] == "seal":
            return Seal(number, body["generation"], body["ended"], body.get("is_rewind", False))
        return Checkpoint(number, body["generation"], body["step"], body)
    except (ValueError, KeyError, TypeError) as error:
        return Broken(number, Reason.of("invalid_manifest", key=key(job, number), why=repr(error)))


def _read_summary(storage: Storage, job: str, number: int) -> Entry | None:
    """Like `read_entry`, but without `pieces`. Of a large manifest, only the beginning is read."""
    entry = _read_beginning(storage, job, number) or read_entry(storage, job, number)
    if not isinstance(entry, Checkpoint):
        return entry
    return replace(entry, manifest={name: value for name, value in entry.manifest.items() if name != "pieces"})


def _read_beginning(storage: Storage, job: str, number: int) -> Entry | None:
    """Return a small entry after one request, or a large one's summary. None if only a whole read can tell."""
    name = key(job, number)
    try:
        if not (prefix := storage.read_prefix(name, SUMMARY_READ_BYTES)):  # a store may refuse a range beyond the end
            return None
        if len(prefix) < SUMMARY_READ_BYTES:
            return _parse_entry(job, number, prefix)
        entry = _parse_entry(job, number, _read_until_pieces(storage, name, prefix))
    except StorageUnavailable:
        raise
    except StorageError:  # it may have been deleted meanwhile, or the store ignores such a range
        return None
    return entry if _is_own_checkpoint(entry, job) else None


def _read_until_pieces(storage: Storage, name: str, prefix: bytes) -> bytes:
    """Return the JSON text of a summary. A manifest of 0.4.0 or earlier has no separator, and is returned whole."""
    data = bytearray(prefix)
    size = 0 if PIECES_SEPARATOR in data else storage.size(name) or 0
    while (end := data.find(PIECES_SEPARATOR)) < 0 and len(data) < size:
        window = bytearray(min(len(data), size - len(data)))
        storage.read_into(name, len(data), memoryview(window))
        data += window
    return bytes(data) if end < 0 else bytes(data[:end]) + b"}"


def _is_own_checkpoint(entry: Entry | None, job: str) -> bool:
    """Check a summary again: the storage gateway has validated the whole manifest, where a later key overrides it."""
    if not isinstance(entry, Checkpoint):
        return False
    parsed: tuple[object, ...] = entry.step, entry.generation
    are_counts = all(isinstance(value, int) and 0 <= value < 1 << 31 for value in parsed)
    return are_counts and entry.manifest.get("job") == job and isinstance(entry.manifest.get("head"), dict)


def read_manifest(storage: Storage, job: str, summary: Checkpoint) -> Checkpoint:
    """Return the checkpoint of a summary with its `pieces`. Raise CorruptFile if it is damaged or has been deleted."""
    entry = read_entry(storage, job, summary.number)
    if isinstance(entry, Checkpoint):
        return entry
    unreadable = Reason.of("manifest_unreadable", key=key(job, summary.number))
    raise CorruptFile(entry.why if isinstance(entry, Broken) else unreadable)


def read_summaries(storage: Storage, job: str, below: int | None = None) -> list[Entry]:
    """Return the entries in order, only those below number `below`. A missing entry above the oldest one is Broken."""
    return list(_newest_first(storage, job, _list_numbers(storage, job), below))[::-1]


def read_lineage(storage: Storage, job: str, below: int | None = None) -> list[Entry]:
    """Like `read_summaries`, but with whole manifests."""
    return list(_newest_first(storage, job, _list_numbers(storage, job), below, read_entry))[::-1]


def _newest_first(
    storage: Storage,
    job: str,
    numbers: Mapping[int, bool],
    below: int | None = None,
    read: Callable[[Storage, str, int], Entry | None] = _read_summary,
) -> Iterator[Entry]:
    """Yield entries, newest first. Retired ones are skipped unread, since a long job has thousands."""
    last = max(numbers, default=0) if below is None else below - 1
    first = min(numbers, default=last + 1)
    for number in reversed(range(first, last + 1)):
        is_retired = number in numbers and not numbers[number]
        if is_retired:
            continue
        if (entry := read(storage, job, number)) is not None:
            yield entry


def select_valid_checkpoints(entries: list[Entry]) -> list[Entry]:
    """Return the valid checkpoints and the broken entries, oldest first.

    A checkpoint is invalid if a later generation's seal has a lower step.
    """
    ends = {entry.generation: entry.ended for entry in entries if isinstance(entry, Seal)}

    def is_selected(entry: Entry) -> bool:
        if not isinstance(entry, Checkpoint):
            return isinstance(entry, Broken)
        return all(entry.step <= ended for generation, ended in ends.items() if generation > entry.generation)

    return [entry for entry in entries if is_selected(entry)]


def select_obsolete_seals(entries: Sequence[Entry]) -> list[Seal]:
    """Return the seals that newer ones replace. One that voids a stored checkpoint or records a rewind stays."""
    if any(isinstance(entry, Broken) for entry in entries):
        return []  # it may return as a checkpoint that a seal voids
    checkpoints = [entry for entry in entries if isinstance(entry, Checkpoint)]

    def is_needed(fence: Seal) -> bool:
        voids_one = any(each.generation < fence.generation and each.step > fence.ended for each in checkpoints)
        return voids_one or fence.is_rewind

    seals = [entry for entry in entries if isinstance(entry, Seal)]
    return [fence for fence in seals[:-KEPT_SEALS] if not is_needed(fence)]


def publish(storage: Storage, job: str, body: Json, after: int = 0) -> int | None:
    """Publish a manifest and return its number, or None if a later generation has published a later step.

    This keeps a stalled rank's old checkpoint from becoming the latest. The call is idempotent: a checkpoint that is
    already published keeps its number. The numbers up to `after` are taken, even if the storage does not list them.
    """
    data = encode_manifest(body)
    while True:
        numbers = _list_taken(storage, job, after)
        known = _search_published(_newest_first(storage, job, numbers), body["generation"], body["step"])
        if known != 0:  # published already, or superseded
            return known
        number = max(numbers, default=0) + 1
        # If another entry took the number meanwhile, it may be such a later step: check again.
        if storage.put(key(job, number), data):
            return number
        after = number


def skip_unknown_numbers(storage: Storage, job: str, last: int) -> int:
    """Return the number above which a new entry is safe, given the `last` one that is known to be taken."""
    is_missing = last > 0 and all(storage.size(locate(job, last)) is None for locate in (key, retired_key))
    return last + SKIPPED_NUMBERS if is_missing else last


def find_last_stored(storage: Storage, job: str) -> int:
    """Return the highest number that has an entry or a tombstone, or 0."""
    return max(_list_numbers(storage, job), default=0)


def _list_taken(storage: Storage, job: str, after: int) -> dict[int, bool]:
    """Like `_list_numbers`, but with `after`. Its entry may return, or be missing only from the listing."""
    numbers = _list_numbers(storage, job)
    if not after or after in numbers:
        return numbers
    return {skip_unknown_numbers(storage, job, after): True} | numbers


def encode_manifest(body: Json) -> bytes:
    """Return a manifest as JSON, with `pieces` last."""
    summary = json.dumps({name: value for name, value in body.items() if name != "pieces"}, sort_keys=True).encode()
    return summary[:-1] + PIECES_SEPARATOR + json.dumps(body["pieces"], sort_keys=True).encode() + b"}"


def _search_published(newest_first: Iterator[Entry], generation: int, step: int) -> int | None:
    """Return a checkpoint's number if it is published, 0 if it is not, or None if it is superseded.

    The search stops at an earlier step of the same or an earlier generation, usually the newest entry. A superseding
    checkpoint below it would have blocked that entry, and each generation publishes in step order.
    """
    answer: int | None = 0
    for item in newest_first:
        if isinstance(item, Checkpoint):
            if (item.generation, item.step) == (generation, step):
                return item.number
            if item.generation <= generation and item.step < step:
                break
            if item.generation > generation and item.step > step:
                answer = None
    return answer


def number_of(storage: Storage, job: str, step: int) -> int:
    """Return the number of the newest checkpoint of a step, 0 when there is none."""
    entries = _newest_first(storage, job, _list_numbers(storage, job))
    return next((item.number for item in entries if isinstance(item, Checkpoint) and item.step == step), 0)


def find_published(storage: Storage, job: str, step: int, generation: int) -> int:
    """Return the number of a step's checkpoint from `generation` or a later one, or 0.

    Unlike `number_of`, this stops at the first earlier step, because a long job has thousands of entries.
    """
    for entry in _newest_first(storage, job, _list_numbers(storage, job)):
        if isinstance(entry, Checkpoint) and entry.step <= step:
            return entry.number if entry.step == step and entry.generation >= generation else 0
    return 0


def seal(
    storage: Storage, job: str, generation: int, reported: int, *, is_rewind: bool = False, after: int = 0
) -> Seal:
    """Add the seal before `generation` and return it, or the one that is there already.

    `reported`: the last committed step that the controller knows of. If a newer checkpoint was published before the
    seal, the seal ends at that one's step, unless `is_rewind`. `after` is as in `publish`.
    """
    while True:
        numbers = _list_taken(storage, job, after)
        entries = [*_newest_first(storage, job, numbers)][::-1]
        for entry in entries:
            if isinstance(entry, Seal) and entry.generation >= generation:
                return entry
        published = [entry.step for entry in select_valid_checkpoints(entries) if isinstance(entry, Checkpoint)]
        ended = reported if is_rewind else max([reported, *published])
        number = max(numbers, default=0) + 1
        body: Json = {"kind": "seal", "generation": generation, "ended": ended}
        if is_rewind:
            body["is_rewind"] = True
        # If a checkpoint took the number meanwhile, the seal may have to end at its step: check again.
        if storage.put(key(job, number), json.dumps(body, sort_keys=True).encode()):
            return Seal(number, generation, ended, is_rewind)
        after = number


def give_up(storage: Storage, job: str, last: int, wanted: Container[int], deleted: Container[int]) -> None:
    """Write the tombstones that the entries up to number `last` lack, so that no rank takes them for lost.

    These are the `deleted` ones, and the missing ones that are not `wanted`. An entry that returns is used again.
    """
    numbers = _list_numbers(storage, job)
    for number in range(min([last, *numbers]), last + 1):
        is_given_up = numbers[number] and number in deleted if number in numbers else number not in wanted
        if is_given_up:
            storage.put(retired_key(job, number), b"{}")


def find_rewound_step(storage: Storage, job: str) -> int:
    """Return the highest step to which a failed audit has returned the job, or 0."""
    seals = (entry for entry in read_summaries(storage, job) if isinstance(entry, Seal))
    return max((entry.ended for entry in seals if entry.is_rewind), default=0)


def is_kept_step(step: int, keep_every: int, keep_at: Container[int]) -> bool:
    """Return whether the spec's `checkpoint` section keeps the checkpoint of a step."""
    return step in keep_at or (keep_every > 0 and step % keep_every == 0)


def select_kept(
    checkpoints: Sequence[Checkpoint], recent: Container[int], keep_every: int, keep_at: Sequence[int] = ()
) -> set[int]:
    """Return the numbers of the checkpoints to keep: the `recent` ones, those that they pin, and requested ones."""
    kept = {entry.number: entry for entry in checkpoints if entry.number in recent}
    for step in {pin.step for entry in kept.values() for pin in entry.pins if pin.reason != BEST}:
        if before := [entry for entry in checkpoints if entry.step <= step]:
            latest = max(before, key=lambda entry: (entry.step, entry.number))
            kept[latest.number] = latest
    steps = {pin.step for entry in kept.values() for pin in entry.pins if pin.reason in RESTART_PINS}

    def is_requested(entry: Checkpoint) -> bool:
        is_branch = entry.generation == 0 and bool(keep_every or keep_at)
        return is_branch or is_kept_step(entry.step, keep_every, keep_at)

    return {*kept, *(entry.number for entry in checkpoints if entry.step in steps or is_requested(entry))}


def branch(storage: Storage, start: Checkpoint, job: str) -> None:
    """Begin a new job's lineage with a copy of another job's checkpoint, which may be deleted later."""
    # The source job may be deleted meanwhile. Its inputs are listed before its shards are copied, and `abandon`
    # removes them after the shards. So if all shards can be copied, no input is missing.
    manifest, files = relocate(start, job)
    copy_inputs(storage, start.manifest["job"], job)
    first_run = storage.list(first_run_folder(start.manifest["job"]))
    copy_files(storage, {f"{first_run_folder(job)}/{name.rpartition('/')[2]}": name for name in first_run})
    _copy_checkpoint(storage, start, job, files)
    # The early stopping state and the evaluations belong to the other job.
    pins = describe_pins([pin for pin in start.pins if pin.reason not in (BEST, COMPLETIONS)])
    head = manifest["head"] | pins | {"monitor": {}, "source": start.manifest["job"]}
    publish(storage, job, manifest | {"head": head})


def _copy_checkpoint(storage: Storage, start: Checkpoint, job: str, files: Mapping[str, str]) -> None:
    """Link or copy a checkpoint's files into a job. On an object store, the copy of a large one is deferred."""
    source = start.manifest["job"]
    sizes = [piece["size"] for piece in start.manifest["pieces"]]
    if not storage.is_remote or sum(sizes) <= MAX_IMMEDIATE_BYTES:
        copy_files(storage, files)
        return
    defer_copies(storage, source, job, files, max(sizes))
    if storage.size(key(source, start.number)) is None:
        raise StorageError(Reason.of("manifest_unreadable", key=key(source, start.number)))


def copy_inputs(storage: Storage, source: str, job: str) -> None:
    """Make a new job read the hub revisions and token files that `source` has pinned. Earlier copies stay."""
    copy_files(storage, relocate_inputs(storage, source, job))


def copy_datasets(storage: Storage, source: str, job: str) -> None:
    """Make a clone read the commits of the hub datasets that `source` has pinned."""
    keys = {key.rpartition("/")[2]: key for key in storage.list(revisions_folder(source))}
    pins = {name: key for name, key in keys.items() if name.startswith(DATASET_PIN_PREFIX)}
    copy_files(storage, {f"{revisions_folder(job)}/{name}": key for name, key in pins.items()})


def read_pins(storage: Storage, job: str) -> dict[str, str]:
    """Return a job's pinned hub revisions as JSON by file name, up to MAX_PIN_BYTES in all."""
    pins = {}
    total = 0
    for key in storage.list(revisions_folder(job)):
        total += storage.size(key) or 0
        if total <= MAX_PIN_BYTES and (content := storage.read(key)):
            pins[key.rpartition("/")[2]] = content.decode(errors="replace")
    return pins


def relocate_inputs(storage: Storage, source: str, job: str) -> dict[str, str]:
    """Map the key that each pinned hub revision and corpus of `source` gets in `job` to its current key."""
    revisions = storage.list(revisions_folder(source))
    keys = {f"{revisions_folder(job)}/{revision.rpartition('/')[2]}": revision for revision in revisions}
    return keys | relocate_catalogs(storage, source, job)


def relocate(start: Checkpoint, job: str) -> tuple[Json, dict[str, str]]:
    """Return a checkpoint's manifest for another job, without records, and the keys of its files by their new keys."""
    pieces = []
    files = {}
    for piece in start.manifest["pieces"]:
        source, _, file = piece["key"].rpartition("/")
        is_frozen = source == frozen_folder(start.manifest["job"])
        name = f"{frozen_folder(job) if is_frozen else save_folder(job, start.step, 0)}/{file}"
        files[name] = piece["key"]
        pieces.append(piece | {"key": name})
    head = start.manifest["head"] | {"records": []}
    return start.manifest | {"job": job, "generation": 0, "pieces": pieces, "head": head}, files


def is_at_branch(storage: Storage, job: str) -> bool:
    """Return whether the job's newest checkpoint is the copy of another job's."""
    entries = _newest_first(storage, job, _list_numbers(storage, job))
    return next(("source" in item.manifest.get("head", ()) for item in entries if isinstance(item, Checkpoint)), False)


def abandon(storage: Storage, job: str) -> None:
    """Remove all files of a job that was deleted, or could not be created. Manifests are removed before shards."""
    for record in list_deferred(storage, target=job):
        storage.delete(record)
    storage.delete_tree(lineage_folder(job))
    complete_copies(storage, source=job)
    for prefix in (*checkpoint_folders(job), folder(job)):
        storage.delete_tree(prefix)


def retire(storage: Storage, job: str, number: int) -> None:
    """Delete an entry: write its tombstone, then remove it, then a checkpoint's shards. Frozen weights stay."""
    entry = _read_summary(storage, job, number)
    storage.put(retired_key(job, number), b"{}")
    storage.delete(key(job, number))
    if isinstance(entry, Checkpoint):
        complete_copies(storage, source=job)
        storage.delete_tree(save_folder(job, entry.step, entry.generation))


def remove_debris(storage: Storage, job: str, generation: int | None = None, recorded: Collection[int] = ()) -> None:
    """Remove the files that no published checkpoint uses. Call only after all of the job's hosts have exited.

    `generation` is the one that has exited, or None if the job has ended. `recorded` has the numbers of the checkpoints
    that the database knows.
    """
    storage.remove_staging(folder(job))
    # Files are listed before the lineage is read, so that a delayed cleanup spares a checkpoint published meanwhile.
    shards = storage.list(f"{folder(job)}/saves")
    # The next generation reuses the keys of frozen weights, and an object store may execute a delete request late.
    frozen = [] if storage.is_remote else storage.list(frozen_folder(job))
    entries = read_summaries(storage, job)
    lacks_manifest = not {entry.number for entry in entries}.issuperset(recorded)
    if lacks_manifest or any(isinstance(entry, Broken) for entry in entries):
        return  # some pieces may belong to that entry, which may return or be rescued
    if generation is not None and any(isinstance(entry, Seal) and entry.generation > generation for entry in entries):
        return  # a newer controller has restarted the job, so unpublished files may belong to a save in progress
    if list_deferred(storage, source=job):
        return  # another job may need the files of a checkpoint whose deletion was interrupted
    owned = {save_folder(job, entry.step, entry.generation) for entry in entries if isinstance(entry, Checkpoint)}
    for name in shards:
        if name.rsplit("/", 1)[0] not in owned:
            storage.delete(name)
    with suppress(CorruptFile):  # as for a broken entry
        for name in _find_unused(storage, job, set(frozen), entries):
            storage.delete(name)


def _find_unused(storage: Storage, job: str, names: set[str], summaries: Sequence[Entry]) -> set[str]:
    """Return the files that no manifest lists. Usually the newest one lists all, and the others are not read."""
    for entry in reversed(summaries):
        if names and isinstance(entry, Checkpoint):
            names = names - {piece["key"] for piece in read_manifest(storage, job, entry).manifest["pieces"]}
    return names


def put_result(storage: Storage, job: str, result: Json) -> None:
    """Write the durable end record, unless there is one: all ranks write the same."""
    storage.put(result_key(job), json.dumps(result | {"job": job}, sort_keys=True).encode())


def read_result(storage: Storage, job: str) -> Json | None:
    """Return the durable end record, or None. Raise StorageError if it is not JSON."""
    data = storage.read(result_key(job))
    if data is None:
        return None
    try:
        body: Json = json.loads(data)
    except ValueError as error:
        raise StorageError(Reason.of("refused_json", key=result_key(job), why=error)) from error
    return body
