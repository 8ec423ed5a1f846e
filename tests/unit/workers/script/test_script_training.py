"""Coordinated checkpointing of scripts, and restore with the same or a different rank count."""

import time
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import msgspec
import numpy as np
import pytest

from tests.support.messages import pattern
from tests.unit.workers.script.test_scripts import among
from workers.common.errors import StorageError
from workers.common.storage.checkpoints.checkpoint import Save, Saver
from workers.common.storage.checkpoints.lineage import Checkpoint, read_lineage, select_valid_checkpoints
from workers.common.storage.checkpoints.loading import load_newest
from workers.common.storage.folder import FolderStorage
from workers.common.wire.activity import ActivityPage
from workers.common.wire.protocol import Cadence, Member, Plan, Work
from workers.common.wire.reports import RankReport, Record
from workers.numerics.epochs import Place
from workers.numerics.state import Array
from workers.rank.host_channel import HostChannel
from workers.script.attempt import Attempt
from workers.script.training import Stopped, Training
from workers.snapshot.calls import Call
from workers.snapshot.files import FileTracker

NO_RANDOMNESS = SimpleNamespace(digest_rngs=dict, find_randomness=str, find_rounding=str)


class Cells:
    """What a rank trains: `weight` is trained, `mean` only changes."""

    bindings = SimpleNamespace(find_problem=str, list_signatures=dict)

    def __init__(self, **arrays: float) -> None:
        self.arrays: dict[str, Array] = {name: np.full(4, value) for name, value in arrays.items()}

    def add(self, *cells: Any, are_networks: bool = False) -> None:
        """Do nothing, because there is only one rank."""

    def read(self, *, initialize: bool = False) -> dict[str, Array]:
        return self.arrays

    def write(self, tensors: Mapping[str, Array], moved: Mapping[str, str]) -> None:
        self.arrays = {name: tensors[name] for name in self.arrays}

    def trained(self) -> frozenset[str]:
        return frozenset({"weight"})

    def bind_graphs(self, signatures):
        assert not signatures

    def list_moved(self):
        return {}

    def identities(self):
        return set()

    def digest(self):
        return ""

    def list_renamed(self):
        return {}

    def rename(self, names):
        assert not names

    def networks(self):
        return [{name: name for name in self.arrays}], 0


class NoState:
    """A script without Python state."""

    inputs = ""
    is_seekable = True
    strings = frozenset[str]()

    def streams(self):
        return []

    def capture(self):
        return b"", ""

    def prepare(self, data, *, is_own, is_over, is_exact):
        return lambda skipped_rngs: None, ""


def enter(mine, batches=5):
    """Start a call of 9 epochs; return how it resumed."""
    resumption = mine.enter(Call((), 9, Place(0, 0, batches), lambda _: NoState()))
    if resumption is not None:
        resumption.restore(())
    return resumption


def end_step(mine, step, batch="same"):
    mine.end_step(Place(*divmod(step, 5), 5), step, lambda: 1.0, lambda: batch)


class Channel:
    """A rank's channel to its host. `plan` is the latest plan received."""

    def __init__(self, plan: int = 1) -> None:
        self.report = RankReport()
        self.wanted_save = -1
        self.plan = plan
        self.reported = dict[str, Any]()

    def update_report(self, **changes: Any) -> None:
        self.reported |= changes

    def record(self, *records: Any) -> None:
        """Discard the record."""

    def flush(self):
        """Nothing is buffered."""

    def report_checkpoint(self, generation: int, step: int, number: int) -> None:
        self.update_report(saved=number)

    def report_storage_error(self, why: str, source: object = None) -> None:
        self.update_report(trouble=why)

    def newest_plan(self) -> int:
        return self.plan

    def wait_plan(self, after: int) -> Any:
        return SimpleNamespace(generation=after + 1)


def training(
    folder: Path,
    rank: int,
    ranks: int,
    gather: Any,
    cells: Cells,
    channel: Channel | None = None,
    every: int = 2,
    generation: int = 1,
    resume: Any = "auto",
) -> Training:
    members = tuple(Member(each, each + 1, f"a:{each}", each, each + 1) for each in range(ranks))
    work = Work(
        job="j",
        host=rank + 1,
        code="",
        entry="",
        params={},
        seed=0,
        shards=ranks,
        shard_batch=1,
        steps=None,
        epochs=None,
        threads=1,
        checkpoint=Cadence(every, 0),
        evaluate_every=0,
        pace_seconds=0,
        storage="",
        listen="",
        environment={},
        resume=resume,
    )
    storage = FolderStorage(folder)
    place = folder / f"page-{rank}"
    attempt = Attempt(
        work,
        Plan("j", generation, 1, members, "", None),
        rank,
        cast(HostChannel, channel or Channel()),
        storage,
        ActivityPage(place),
        load_newest(storage, "j", 100),
    )
    return Training(
        attempt, cells, FileTracker(folder / "files", folder / "kept", rank), gather, lambda: ranks, NO_RANDOMNESS
    )


def train(folder: Path, ranks: int, steps: int, cells: list[Cells], batches: int = 5) -> None:
    def act(rank: int, gather: Any) -> None:
        mine = training(folder, rank, ranks, gather, cells[rank])
        enter(mine, batches)
        for step in range(1, steps + 1):
            end_step(mine, step)
        mine._saver.wait()
        mine._proof.wait()

    among(ranks, act)


def values(cells: list[Cells], name: str) -> list[float]:
    return [float(each.arrays[name][0]) for each in cells]


def test_a_script_publishes_above_the_last_number_of_its_plan(tmp_path, monkeypatch):
    monkeypatch.setattr(f"{__name__}.Plan", partial(Plan, last_number=7))
    train(tmp_path, 1, 2, [Cells(weight=5)])
    assert [entry.number for entry in read_lineage(FolderStorage(tmp_path), "j")] == [108]


def test_checkpoints_carry_non_finite_metrics(tmp_path: Path) -> None:
    def act(rank: int, gather: Any) -> None:
        mine = training(tmp_path, rank, 1, gather, Cells(weight=5))
        enter(mine, 5)
        end_step(mine, 1)
        mine._attempt.report_step(1, 0, {"up": float("inf"), "gap": float("nan")})
        end_step(mine, 2)
        mine._saver.wait()

    among(1, act)
    records = load_newest(FolderStorage(tmp_path), "j", 100).head["records"]
    carried = {record.name: str(record.value) for record in msgspec.convert(records, list[Record])}
    assert (carried["up"], carried["gap"]) == ("inf", "nan")


def test_ranks_restore_their_own_state_and_new_ranks_that_of_rank_0(tmp_path: Path) -> None:
    train(tmp_path, 2, 2, [Cells(weight=5, mean=1), Cells(weight=5, mean=2)])
    saved = load_newest(FolderStorage(tmp_path), "j", 100)
    names = sorted(name for name in saved.tensors if "resume/" not in name)
    assert (saved.step, names) == (2, ["mean", "rank-1/mean", "weight"]), "what all hold is there once"
    later = [Cells(weight=0, mean=0) for _ in range(3)]
    train(tmp_path, 3, 0, later)
    assert (values(later, "weight"), values(later, "mean")) == ([5, 5, 5], [1, 2, 1])


def test_checkpoints_embed_the_losses_of_a_lost_host(tmp_path: Path) -> None:
    train(tmp_path, 2, 4, [Cells(weight=5), Cells(weight=5)])
    saved = select_valid_checkpoints(read_lineage(FolderStorage(tmp_path), "j"))
    carried = [entry.manifest["head"]["records"] for entry in saved if isinstance(entry, Checkpoint)]
    assert [[(row["name"], row["step"]) for row in rows] for rows in carried] == [
        [("loss", 1), ("loss", 2)],
        [("loss", 3), ("loss", 4)],
    ]


def test_optimizer_step_is_converted_by_sample_count(tmp_path: Path) -> None:
    train(tmp_path, 2, 4, [Cells(weight=5, global_step=4), Cells(weight=5, global_step=4)])
    alone = [Cells(weight=0, global_step=0)]
    train(tmp_path, 1, 0, alone, batches=10)
    assert values(alone, "global_step") == [8]


def test_ranks_with_different_weights_resume_only_at_the_same_count(tmp_path: Path) -> None:
    train(tmp_path, 2, 2, [Cells(weight=5), Cells(weight=6)])
    same = [Cells(weight=0), Cells(weight=0)]
    train(tmp_path, 2, 0, same)
    assert values(same, "weight") == [5, 6]
    other = training(tmp_path, 0, 1, lambda mine: mine[None], Cells(weight=0))
    with pytest.raises(StorageError, match=pattern("refused_apart", ranks=2, now=1, again=2)):
        enter(other)


def test_all_ranks_stop_at_the_same_step_after_it_is_saved(tmp_path: Path) -> None:
    def act(rank: int, gather: Any) -> int:
        channel = Channel()
        mine = training(tmp_path, rank, 2, gather, Cells(weight=5), channel, every=0)
        enter(mine)
        for step in range(1, 5000):
            channel.plan = 2 if step > 10 * (rank + 1) else 1  # one rank receives the request before the other
            time.sleep(0.002)
            try:
                end_step(mine, step)
            except Stopped:
                assert (channel.reported["state"], channel.reported["lived"]) == ("stopped", 2)
                return step
        raise AssertionError("it was told to stop")

    first, second = among(2, act)
    assert first == second
    assert load_newest(FolderStorage(tmp_path), "j", 1000).step == first


def test_a_script_that_makes_no_step_ends(tmp_path: Path) -> None:
    idle = training(tmp_path, 0, 1, None, Cells(weight=5))
    assert idle.resume() == 0
    weights, checkpoint = idle.finish()
    assert (len(weights), checkpoint) == (64, 0)


@pytest.mark.slow
def test_requested_checkpoint_is_saved_once_while_steps_are_redone(tmp_path: Path) -> None:
    """The request names the highest step seen so far, which is far ahead while steps are redone."""
    channel = Channel()
    mine = training(tmp_path, 0, 1, lambda mine: mine[None], Cells(weight=5), channel, every=0)
    enter(mine)
    channel.wanted_save = 2479
    for step in range(1, 1501):
        time.sleep(0.001)
        end_step(mine, step)
    mine._saver.wait()
    assert len([*select_valid_checkpoints(read_lineage(FolderStorage(tmp_path), "j"))]) == 1


@pytest.mark.parametrize("is_damaged", [False, True])
def test_ranks_skip_a_completed_call_only_if_all_can_read_its_state(tmp_path, is_damaged):
    def complete(rank, gather):
        mine = training(tmp_path, rank, 2, gather, Cells(weight=5, mean=rank + 1))
        enter(mine)
        end_step(mine, 1)
        mine.leave(is_complete=True)

    among(2, complete)
    if is_damaged:
        (path,) = tmp_path.glob("jobs/j/resume/calls/0/*-1")
        path.write_bytes(path.read_bytes()[:-1] + b"?")
    cells = [Cells(weight=0, mean=0), Cells(weight=0, mean=0)]
    among(2, lambda rank, gather: enter(training(tmp_path, rank, 2, gather, cells[rank])))
    assert values(cells, "weight") + values(cells, "mean") == ([0, 0, 0, 0] if is_damaged else [5, 5, 1, 2])


def test_custom_loop_ignores_a_checkpoint_taken_inside_model_train(tmp_path):
    train(tmp_path, 1, 2, [Cells(weight=5)])
    cells = Cells(weight=0)
    assert (training(tmp_path, 0, 1, None, cells).resume(), values([cells], "weight")) == (0, [0])


@pytest.mark.parametrize("job", ["j", "source"])
def test_no_hook_restores_the_checkpoint_of_an_own_loop(tmp_path, job):
    head = {"fast_forward": True, "resume": {"job": job}, "trainings": [], "ranks": 1, "is_apart": False}
    saver = Saver(FolderStorage(tmp_path), lambda save, number: None)
    saver.begin(Save("j", 2, 0, 0, 1, head), Cells(weight=5).arrays)
    saver.wait()
    cells = Cells(weight=0)
    takeovers = []
    mine = training(tmp_path, 0, 1, lambda own: own[None], cells)
    mine.on_takeover = lambda: takeovers.append(mine._attempt.has_hooks)
    assert (mine.resume(), enter(mine), values([cells], "weight"), takeovers) == (0, None, [0], [False, True])


@pytest.mark.parametrize("steps", [2, 3])
def test_a_step_that_an_own_loop_has_saved_is_not_saved_again_in_its_generation(tmp_path, steps):
    storage = FolderStorage(tmp_path)
    mine = training(tmp_path, 0, 1, lambda own: own[None], Cells(weight=6))
    saver = Saver(storage, lambda save, number: None)
    saver.begin(Save("j", 2, 1, 0, 1, {"fast_forward": True}), Cells(weight=5).arrays)
    mine.on_takeover = saver.wait
    mine.resume()
    for _ in range(steps):
        mine.note(0, {})
    number = mine.finish()[1] if steps == 2 else mine._saver.wait()
    newest = load_newest(storage, "j", 100)
    assert (newest.number, newest.step, newest.tensors["weight"][0]) == (number, steps, 6)


@pytest.mark.parametrize("is_sink", [True, False])
@pytest.mark.parametrize(("module", "advises_elastic"), [("train", True), ("mindformers.wrapper.wrapper", False)])
def test_a_rerun_of_mindformers_is_not_advised_to_use_elastic_mode(tmp_path, is_sink, module, advises_elastic):
    channel = Channel()
    records = list[Record]()
    channel.record = records.append
    mine = training(tmp_path, 0, 1, lambda values: values[None], Cells(weight=1.0), channel)
    cell = type("TrainOneStep", (), {"__module__": module})()
    mine.enter(Call((cell,), 9, Place(0, 0, 5), lambda _: 1 / 0, is_sink))
    [event] = [each.name for each in records if each.kind == "rerun"]
    assert ("--elastic" in event) == advises_elastic
