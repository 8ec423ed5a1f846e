"""Atomicity, write-once semantics and lookup of stored objects, lineage entries and checkpoints."""

import json
import os
import threading
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from tests.support.checkpoint_files import why_broken
from tests.support.eventually import eventually
from tests.support.messages import pattern
from workers.common.errors import ProgramError, RestoreError, StorageError
from workers.common.messages.reason import Reason
from workers.common.storage.checkpoints.checkpoint import Save, Saver, assign
from workers.common.storage.checkpoints.lineage import (
    Broken,
    Checkpoint,
    Seal,
    branch,
    key,
    number_of,
    publish,
    read_lineage,
    remove_debris,
    retire,
    save_folder,
    seal,
    select_valid_checkpoints,
)
from workers.common.storage.checkpoints.loading import load_newest
from workers.common.storage.checkpoints.verifying import find
from workers.common.storage.folder import FolderStorage, sync_path

JOB = "j1"


@pytest.fixture
def storage(tmp_path: Path) -> FolderStorage:
    return FolderStorage(tmp_path / "s")


def test_first_put_wins_a_race(storage: FolderStorage) -> None:
    won: list[int] = []
    start = threading.Barrier(8)

    def race(number: int) -> None:
        start.wait()
        if storage.put("a/b", str(number).encode()):
            won.append(number)

    threads = [threading.Thread(target=race, args=(number,)) for number in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len(won) == 1
    assert storage.read("a/b") == str(won[0]).encode()
    assert storage.list("a") == ["a/b"]


def test_a_key_cannot_leave_the_storage(storage: FolderStorage) -> None:
    for name in ("../x", "a/../../x", "/etc/passwd"):
        with pytest.raises(StorageError, match=pattern("refused_key")):
            storage.put(name, b"")


def test_what_is_deleted_leaves_no_empty_folder(storage: FolderStorage, tmp_path: Path) -> None:
    storage.put("a/b/c", b"1")
    storage.delete("a/b/c")
    storage.delete("a/b/c")
    assert storage.read("a/b/c") is None
    assert list((tmp_path / "s").iterdir()) == []


def test_staging_is_never_listed_and_can_be_removed(storage: FolderStorage, tmp_path: Path) -> None:
    storage.put("a/b", b"1")
    debris = tmp_path / "s" / "a" / ".c.123.staging"
    debris.write_bytes(b"half")
    assert storage.list("a") == ["a/b"]
    storage.remove_staging("a")
    assert not debris.exists()


def test_unreadable_folder_is_not_treated_as_empty(storage: FolderStorage, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a job whose lineage cannot be listed would restart from step 0."""
    publish(storage, JOB, manifest(4))
    assert read_lineage(storage, "other") == []

    def refuse(path: str) -> None:
        raise PermissionError(13, "Permission denied", path)

    monkeypatch.setattr("os.scandir", refuse)
    with pytest.raises(StorageError, match="cannot list jobs/j1/lineage"):
        read_lineage(storage, JOB)


def test_old_staging_files_and_unpublished_shards_are_removed(storage: FolderStorage, tmp_path: Path) -> None:
    publish(storage, JOB, manifest(10))
    whole, half = (f"{save_folder(JOB, step, 1)}/piece-0-of-2.safetensors" for step in (10, 20))
    storage.put(whole, b"whole")
    storage.put(half, b"half")
    (tmp_path / "s" / save_folder(JOB, 20, 1) / ".piece-1.123.staging").write_bytes(b"cut")
    remove_debris(storage, JOB)
    assert storage.list(f"jobs/{JOB}/saves") == [whole]
    assert not (tmp_path / "s" / save_folder(JOB, 20, 1)).exists()


def test_no_shard_is_removed_while_a_manifest_is_unreadable(storage: FolderStorage, tmp_path: Path) -> None:
    publish(storage, JOB, manifest(10))
    piece = f"{save_folder(JOB, 10, 1)}/piece-0-of-1.safetensors"
    storage.put(piece, b"whole")
    (tmp_path / "s" / key(JOB, 1)).write_bytes(b"{")
    remove_debris(storage, JOB)
    assert storage.list(f"jobs/{JOB}/saves") == [piece]


def manifest(step: int, generation: int = 1) -> dict[str, Any]:
    return {"kind": "checkpoint", "job": JOB, "step": step, "generation": generation, "head": {}, "pieces": []}


def steps(storage: FolderStorage, below: int | None = None) -> list[int]:
    return [
        item.step
        for item in select_valid_checkpoints(read_lineage(storage, JOB, below))
        if isinstance(item, Checkpoint)
    ]


def test_seal_is_idempotent_and_fences_the_lineage(storage: FolderStorage) -> None:
    publish(storage, JOB, manifest(4))
    made = seal(storage, JOB, 2, reported=6)
    assert (made.number, made.ended) == (2, 6)
    assert seal(storage, JOB, 2, reported=99) == made
    publish(storage, JOB, manifest(6, generation=1))
    publish(storage, JOB, manifest(8, generation=1))
    publish(storage, JOB, manifest(8, generation=2))
    assert steps(storage) == [4, 6, 8]
    assert steps(storage, below=2) == [4]
    assert [
        item.number for item in select_valid_checkpoints(read_lineage(storage, JOB)) if isinstance(item, Checkpoint)
    ] == [1, 3, 5]


def test_a_manifest_before_the_seal_extends_what_was_reported(storage: FolderStorage) -> None:
    publish(storage, JOB, manifest(9))
    assert seal(storage, JOB, 2, reported=6).ended == 9


def test_a_racing_save_and_seal_never_take_one_number(storage: FolderStorage) -> None:
    for turn in range(20):
        both = [
            threading.Thread(target=publish, args=(storage, JOB, manifest(turn))),
            threading.Thread(target=seal, args=(storage, JOB, turn + 2, 0)),
        ]
        for thread in both:
            thread.start()
        for thread in both:
            thread.join()
    entries = read_lineage(storage, JOB)
    assert [item.number for item in entries] == list(range(1, 41))
    assert sum(isinstance(item, Seal) for item in entries) == 20


def test_a_missing_or_torn_manifest_is_broken_and_a_retired_one_is_not(storage: FolderStorage, tmp_path: Path) -> None:
    for step in (2, 4, 6, 8):
        publish(storage, JOB, manifest(step))
    storage.delete(key(JOB, 2))
    (tmp_path / "s" / key(JOB, 3)).write_text('{"kind": ')
    retire(storage, JOB, 1)
    found = select_valid_checkpoints(read_lineage(storage, JOB))
    assert [type(item) for item in found] == [Broken, Broken, Checkpoint]
    assert publish(storage, JOB, manifest(10)) == 5


def tensors(step: int) -> dict[str, np.ndarray[Any, Any]]:
    draw = np.random.default_rng(step)
    return {f"w{index}": draw.standard_normal((index + 1, 3)).astype(np.float32) for index in range(5)}


def save(storage: FolderStorage, step: int, writers: int = 2, generation: int = 1, absent: tuple[int, ...] = ()) -> int:
    """Save a state with one thread per writer, as ranks do. Return the lineage number, or 0."""
    numbers: list[int] = []
    savers = [Saver(storage, lambda _, number: numbers.append(number)) for _ in range(writers)]
    for writer, saver in enumerate(savers):
        if writer not in absent:
            saver.begin(Save(JOB, step, generation, writer, writers, {"ledger": "00"}), tensors(step))
    if absent:
        for saver in savers:
            saver.lose(absent)
            saver.wait()
        return 0
    for saver in savers:
        saver.wait()
    return numbers[0]


@pytest.mark.parametrize("writers", [1, 2, 3, 4, 7])
def test_checkpoint_round_trips_bitwise(storage: FolderStorage, writers: int) -> None:
    number = save(storage, 8, writers)
    loaded = load_newest(storage, JOB, number + 1)
    assert (loaded.number, loaded.step, loaded.skipped) == (number, 8, ())
    assert {name: value.tobytes() for name, value in loaded.tensors.items()} == {
        name: value.tobytes() for name, value in tensors(8).items()
    }


def test_tensors_are_assigned_evenly_and_once() -> None:
    dealt = assign({"a": 100, "b": 60, "c": 50, "d": 1}, 2)
    assert sorted(name for part in dealt for name in part) == ["a", "b", "c", "d"]
    assert dealt == [["a", "d"], ["b", "c"]]


def test_incomplete_save_is_never_published(storage: FolderStorage) -> None:
    """A save without one of its writers is never published, and the next one does not mix with it."""
    assert save(storage, 4, absent=(1,)) == 0
    assert load_newest(storage, JOB, 99).number == 0
    number = save(storage, 4, generation=2)
    assert load_newest(storage, JOB, number + 1).step == 4


def test_numbering_continues_after_a_restore(storage: FolderStorage) -> None:
    """No earlier checkpoint is overwritten."""
    first = save(storage, 4)
    border = seal(storage, JOB, 2, 4).number
    second = save(storage, 4, generation=2)
    assert first < border < second


def test_save_of_a_stale_generation_is_not_published(storage: FolderStorage) -> None:
    """With the highest lineage number, it would be the checkpoint that a restart restores."""
    assert publish(storage, JOB, manifest(6, generation=1)) == 1
    assert publish(storage, JOB, manifest(10, generation=3)) == 2
    assert publish(storage, JOB, manifest(8, generation=1)) is None
    assert publish(storage, JOB, manifest(10, generation=1)) == 3, "the same step is the same state"
    assert steps(storage)[-1] == 10


def test_a_generation_that_redoes_steps_publishes_them(storage: FolderStorage) -> None:
    """It started below a corrupt checkpoint, so its own checkpoints of lower steps are needed."""
    publish(storage, JOB, manifest(8, generation=1))
    seal(storage, JOB, 2, 8)
    assert publish(storage, JOB, manifest(6, generation=2)) == 3


def test_concurrently_published_checkpoint_is_seen(tmp_path: Path) -> None:
    """Each writer takes the number after the last entry that it read, so that it cannot miss an entry."""

    others = [manifest(10, generation=3)]

    class Raced(FolderStorage):
        """A storage in which another writer publishes a checkpoint right after the first read of the lineage."""

        def list(self, prefix: str) -> list[str]:
            found = super().list(prefix)
            if others:
                publish(self, JOB, others.pop())
            return found

    assert publish(Raced(tmp_path / "save"), JOB, manifest(8, generation=1)) is None
    others.append(manifest(9))
    assert seal(Raced(tmp_path / "seal"), JOB, 2, reported=6).ended == 9


def test_save_reads_only_the_latest_manifest(tmp_path: Path) -> None:
    keys: list[str] = []

    class Told(FolderStorage):
        def read(self, key: str) -> bytes | None:
            keys.append(key)
            return super().read(key)

    storage = Told(tmp_path)
    for step in range(1, 40):
        publish(storage, JOB, manifest(step))
    keys.clear()
    assert publish(storage, JOB, manifest(40)) == number_of(storage, JOB, 40) == 40
    assert keys == [key(JOB, 39), key(JOB, 40)]


def pieces(storage: FolderStorage, root: Path, step: int) -> list[Path]:
    return sorted((root / "s").rglob(f"saves/{step:010d}-g1/*.safetensors"))


@pytest.mark.parametrize("corruption", ["truncated", "flipped", "missing piece", "missing manifest", "torn manifest"])
def test_corrupt_latest_checkpoint_is_skipped(storage: FolderStorage, tmp_path: Path, corruption: str) -> None:
    """The one before is used, and what was skipped is named with its reason."""
    save(storage, 4)
    newest = save(storage, 8)
    border = seal(storage, JOB, 2, 8).number
    piece = pieces(storage, tmp_path, 8)[0]
    entry = tmp_path / "s" / key(JOB, newest)
    match corruption:
        case "truncated":
            os.truncate(piece, 10)
        case "flipped":
            data = bytearray(piece.read_bytes())
            data[-2] ^= 4
            piece.write_bytes(data)
        case "missing piece":
            piece.unlink()
        case "missing manifest":
            entry.unlink()
        case _:
            entry.write_text(entry.read_text()[:40])
    loaded = load_newest(storage, JOB, border)
    assert loaded.step == 4
    words = {
        "truncated": "has 10 bytes",
        "flipped": Reason.of("other_checksum"),
        "missing piece": "is missing",
        "missing manifest": "is missing",
        "torn manifest": Reason.of("invalid_manifest", key=key(JOB, newest), why=""),
    }[corruption]
    assert len(loaded.skipped) == 1
    assert words in loaded.skipped[0]
    assert (piece.name if "manifest" not in corruption else entry.name) in loaded.skipped[0]


def test_a_job_whose_checkpoints_are_all_broken_never_starts_at_zero(storage: FolderStorage, tmp_path: Path) -> None:
    number = save(storage, 4)
    pieces(storage, tmp_path, 4)[0].unlink()
    with pytest.raises(RestoreError, match=pattern("refused_checkpoints")):
        load_newest(storage, JOB, number + 1)
    assert load_newest(storage, JOB, 1).step == 0, "the beginning, when nothing was ever sealed before"


def test_retiring_a_checkpoint_deletes_its_shards(storage: FolderStorage, tmp_path: Path) -> None:
    number = save(storage, 4)
    kept = save(storage, 8)
    entry = read_lineage(storage, JOB)[0]
    assert isinstance(entry, Checkpoint)
    assert why_broken(storage, entry) is None
    retire(storage, JOB, number)
    assert pieces(storage, tmp_path, 4) == []
    assert steps(storage) == [8]
    assert load_newest(storage, JOB, kept + 1).skipped == ()


def test_failed_write_is_retried_until_it_succeeds(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("workers.common.storage.checkpoints.checkpoint.RETRY_SECONDS", 0.01)
    blocked = tmp_path / "s"
    errors = list[str]()
    numbers = list[int]()
    blocked.write_text("a file, not a folder")
    saver = Saver(FolderStorage(blocked), lambda save, number: numbers.append(number), errors.append)
    saver.begin(Save(JOB, 1, 1, 0, 1, {}), tensors(1))
    eventually(lambda: errors)
    blocked.unlink()
    saver.wait()
    assert len(numbers) == 1
    assert "step 1 cannot be saved" in errors[0]
    assert errors[1:] == [""], "it says once that it waits, and once that it is over"


def test_failed_save_is_not_reported_as_finished(storage: FolderStorage) -> None:
    """Otherwise a job would silently end without a checkpoint."""
    saver = Saver(storage, lambda save, number: None)
    saver.begin(Save(JOB, 1, 1, 0, 1, {}), {"w": np.zeros(2, np.complex128)})
    with pytest.raises(ProgramError, match=pattern("checkpoint_dtype")):
        saver.wait()


def test_manifest_is_not_published_twice_after_a_spurious_error(
    storage: FolderStorage, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Two manifests would share the same shards, and deleting one would break the other."""
    monkeypatch.setattr("workers.common.storage.checkpoints.checkpoint.RETRY_SECONDS", 0.01)
    sync = sync_path
    failed = list[Path]()

    def fail_once(folder: Path) -> None:
        if folder.name == "lineage" and not failed:
            failed.append(folder)
            raise OSError("the answer was lost")
        sync(folder)

    monkeypatch.setattr("workers.common.storage.folder.sync_path", fail_once)
    assert save(storage, 4, writers=1) == 1
    assert failed
    assert steps(storage) == [4]


def test_unreadable_checkpoint_is_skipped_unless_storage_is_down(
    storage: FolderStorage, monkeypatch: pytest.MonkeyPatch
) -> None:
    save(storage, 4)
    border = save(storage, 8) + 1
    opened = Path.open
    bad = ["0000000008"]

    def refuse(path: Path, mode: str) -> Any:
        if any(part in str(path) for part in bad):
            raise OSError(5, "Input/output error")
        return opened(path, mode)

    monkeypatch.setattr(Path, "open", refuse)
    loaded = load_newest(storage, JOB, border)
    assert loaded.step == 4
    assert "cannot be read" in loaded.skipped[0]
    bad.append("jobs/")
    with pytest.raises(StorageError):
        load_newest(storage, JOB, border)


def test_the_newest_number_of_a_step_is_found(storage: FolderStorage) -> None:
    assert number_of(storage, JOB, 4) == 0
    save(storage, 4)
    assert number_of(storage, JOB, 4) == 1
    seal(storage, JOB, 2, 4)
    assert save(storage, 4, generation=2) == number_of(storage, JOB, 4) == 3


def test_done_file_describes_its_shard(storage: FolderStorage) -> None:
    save(storage, 4, writers=1)
    names = [name for name in storage.list(f"jobs/{JOB}/saves") if name.endswith(".done.json")]
    done = json.loads(storage.read(names[0]) or b"")
    assert set(done["tensors"]) == set(tensors(4))
    assert done["size"] == len(storage.read(done["key"]) or b"") > 0


def test_start_from_checkpoint_is_independent_of_the_source_job(storage: FolderStorage) -> None:
    number = save(storage, 4)
    save(storage, 8)
    start = find(storage, JOB, 4)
    assert start is not None
    branch(storage, start, "other")
    retire(storage, JOB, number)
    assert find(storage, JOB, 4) is None
    border = seal(storage, "other", 1, reported=0)
    assert border.ended == 4
    loaded = load_newest(storage, "other", border.number)
    assert (loaded.step, loaded.skipped) == (4, ())
    assert loaded.tensors["w0"].tobytes() == tensors(4)["w0"].tobytes()
