"""Faults change neither the step at which a job stops nor its best checkpoint."""

import secrets
from contextlib import contextmanager

import msgspec
import pytest
from safetensors.numpy import load

from tests.numerics.layouts.test_resharding import list_members
from tests.numerics.training.test_training_metrics import (
    MONITORED,
    SAMPLING,
    collect_metrics,
    compute_reference,
    endurance,
)
from tests.support.eventually import eventually
from tests.support.fork_servers import SERVERS
from tests.support.messages import pattern
from tests.support.ranks.runs import train
from workers.common.local_spec import LocalFailed, read_spec
from workers.common.storage.checkpoints.lineage import read_lineage, seal
from workers.common.storage.checkpoints.verifying import find
from workers.common.storage.folder import FolderStorage
from workers.common.wire.frames import send_frame
from workers.common.wire.protocol import Layout, Plan, Restore, encode
from workers.local import LocalRun, run_local
from workers.numerics.ledger import expected_ledger
from workers.numerics.state import sha256_of

pytestmark = [pytest.mark.mindspore]
STOPPING = {"early_stopping": {"patience": 3}}
LOSSES = compute_reference()["eval_loss"]
BEST = min(LOSSES, key=LOSSES.get)
STOP = BEST + 6
INTERRUPTED = pytest.mark.sample(1, group="early stopping after an interruption")


@pytest.fixture(scope="module")
def baseline(tmp_path_factory):
    return train(MONITORED, 1, tmp_path_factory.mktemp("baseline"), **STOPPING).result


def assert_same(result, baseline, scratch):
    assert msgspec.structs.replace(result, checkpoint=baseline.checkpoint) == baseline
    storage = FolderStorage(scratch / "storage")
    pieces = find(storage, "local", "best").manifest["pieces"]
    tensors = {name: item for piece in pieces for name, item in load(storage.read(piece["key"])).items()}
    assert sha256_of({name: item for name, item in tensors.items() if "/" not in name}) == baseline.best.weights_sha256


WATCHED_PROGRAM = """
from pathlib import Path
import numpy as np
from mindspore import nn
from workers.common.wire.activity import Activity, read_page

def build(ctx):
    def read(item, rng):
        activity, step, _ = read_page(Path("phase"))
        assert activity is not Activity.IDLE or not step, "a read that hangs must have a timeout"
        return item

    data = (np.ones((100, 1), np.float32),) * 2
    optimizer = lambda weights: nn.SGD(weights, 1e-6)
    return ctx.Program(nn.Dense(1, 1), optimizer, data, nn.MSELoss(), transform=read, evaluate=ctx.Evaluation(data))
"""


def test_the_data_check_after_an_early_stop_has_a_timeout(tmp_path):
    (code := tmp_path / "code").mkdir()
    (code / "program.py").write_text(WATCHED_PROGRAM)
    spec = {"name": "watched", "program": "program:build", "execution": "eager", "steps": 20, "evaluate_every": 1}
    spec |= {"shards": 1, "shard_batch": 50, "early_stopping": {"patience": 1, "min_delta": 1}}
    assert run_local(spec, code, 1, tmp_path / "run", servers=SERVERS).result.stopped_early


@contextmanager
def start(scratch, ranks, *faults, **changes):
    spec = read_spec(MONITORED) | STOPPING | {"params": {"faults": [*faults]}} | changes
    run = LocalRun(spec, MONITORED, ranks, scratch, SERVERS)
    try:
        run.wait_all(("ready",))
        yield run
    finally:
        run.end()


def send_plan(run, generation, restore=None, layout=Layout(), **fields):  # noqa: B008 - immutable
    plan = Plan(
        "local", generation, 1, list_members(run, layout), secrets.token_hex(32), restore, layout=layout, **fields
    )
    for rank in run.ranks:
        send_frame(rank.process.channel, encode(plan))


def finish(run, generation, *hosts):
    run.wait_all(("finished",), generation, hosts)
    return run.ranks[hosts[0]].report.result


def restart(scratch):
    with start(scratch, 1) as run:
        send_plan(run, 9, Restore(seal(FolderStorage(scratch / "storage"), "local", 9, 0).number))
        return finish(run, 9, 0)


def wait_held(run, step):
    eventually(lambda: any(run.scratch.glob(f"rank-*/held-{step}")), 60)


def test_the_job_stops_where_the_reference_does(baseline):
    assert BEST > 4
    assert (baseline.stopped_early, baseline.steps, baseline.best.step) == (True, STOP, BEST)
    assert [baseline.best.value, baseline.evaluation["eval_loss"]] == pytest.approx([LOSSES[BEST], LOSSES[STOP]], 1e-4)
    assert baseline.ledger == expected_ledger(SAMPLING, STOP)


def test_keep_best_alone_evaluates_each_epoch_and_trains_to_the_end(tmp_path):
    spec = {"keep_best": {"metric": "loss"}, "checkpoint": {"keep": 1}}
    ended = train(MONITORED, 1, tmp_path, evaluate_every=0, steps=20, **spec)
    losses = collect_metrics(ended.records)["eval_loss"]
    assert [*losses] == [*range(3, 20, 3), 20]
    assert not ended.result.stopped_early
    assert ended.result.best.step == ended.reports[0].metrics["best_step"] == min(losses, key=losses.get)
    kept = read_lineage(FolderStorage(tmp_path / "storage"), "local")
    assert [entry.step for entry in kept] == [ended.result.best.step, 20]


def test_an_evaluation_that_only_some_ranks_completed_counts_once(tmp_path, baseline):
    points = [("evaluate", BEST), ("observe", BEST), ("save", BEST), ("observe", BEST + 2), ("observe", STOP)]
    faults = [["abort", point, step, [1]] for point, step in points]
    ended = train(MONITORED, 2, tmp_path, layout={"stages": 2}, params={"faults": faults}, **STOPPING)
    assert ended.generations == len(faults) + 1
    assert_same(ended.result, baseline, tmp_path)


@pytest.mark.parametrize(("point", "host"), [("write", 1), endurance("publish", 0), endurance("evaluate", 0)])
@INTERRUPTED
def test_a_survivor_saves_the_best_step_and_passes_its_patience_on(tmp_path, baseline, point, host):
    survivor = 1 - host
    with start(
        tmp_path,
        3,
        ["kill", point, BEST, [host]],
        ["kill", "evaluate", STOP, [survivor]],
        ["hold", "step", BEST + 2, [survivor]],
    ) as run:
        run.send_plan(1, [0, 1])
        run.wait_all(("parked",), 1, [survivor])
        run.send_plan(2, [survivor])
        wait_held(run, BEST + 2)
        run.send_plan(3, [2, survivor])
        run.wait_all(("parked",), 3, [2])
        run.send_plan(4, [2])
        assert_same(finish(run, 4, 2), baseline, tmp_path)


@pytest.mark.parametrize(("point", "step"), [("evaluate", STOP), endurance("publish", BEST), endurance("write", STOP)])
@INTERRUPTED
def test_a_restart_after_the_loss_of_all_ranks(tmp_path, baseline, point, step):
    with start(tmp_path, 1, ["kill", point, step, [0]], checkpoint={"every_steps": BEST + 3}) as run:
        run.send_plan(1)
        eventually(lambda: run.ranks[0].exit, 60)
        assert run.ranks[0].report.result is None
    assert_same(restart(tmp_path), baseline, tmp_path)


@pytest.mark.parametrize("step", [BEST, endurance(STOP)])
@INTERRUPTED
def test_a_pause_between_a_step_and_its_evaluation(tmp_path, baseline, step):
    with start(tmp_path, 1, ["hold", "step", step - 1, [0]]) as run:
        run.send_plan(1)
        wait_held(run, step - 1)
        send_plan(run, 2, is_closing=True)
        run.wait_all(("stopped",), 2)
        assert run.ranks[0].report.step == step
    with start(tmp_path, 1, ["kill", "step", BEST, [0]]) as run:
        send_plan(run, 3, Restore(seal(storage := FolderStorage(tmp_path / "storage"), "local", 3, 0).number))
        eventually(lambda: run.ranks[0].exit or run.ranks[0].report.result, 60)
        assert find(storage, "local", "best").step == BEST
    assert_same(restart(tmp_path), baseline, tmp_path)


@pytest.mark.endurance
def test_layout_changes_within_the_processes(tmp_path, baseline):
    layouts = [Layout(), Layout(stages=2), Layout(tensor=2), Layout(optimizer=2)]
    steps = [BEST, BEST + 2, STOP]
    with start(tmp_path, 2, *(["hold", "step", step - 1, [0, 1]] for step in steps)) as run:
        run.send_plan(1)
        for index, step in enumerate(steps):
            wait_held(run, step - 1)
            before = layouts[index]
            send_plan(run, index + 2, None, layouts[index + 1], givers=list_members(run, before), given_in=before)
        assert_same(finish(run, 4, 0, 1), baseline, tmp_path)


@pytest.mark.endurance
def test_a_step_that_is_completed_during_a_layout_change_is_clipped_by_the_global_norm(tmp_path):
    params = {"clip": 0.1, "faults": [["abort", "apply", 2, [2, 3]]]}
    stages = Layout(stages=2)
    baseline = train(MONITORED, 1, tmp_path / "baseline", params={"clip": 0.1}, steps=6, **STOPPING).result
    with start(tmp_path, 4, layout={"stages": 2}, params=params, steps=6) as run:
        run.send_plan(1)
        run.wait_all(("parked",), 1)
        send_plan(run, 2, givers=list_members(run, stages)[:2], given_in=stages)
        assert_same(finish(run, 2, 0, 1, 2, 3), baseline, tmp_path)


@pytest.mark.endurance
def test_a_layout_change_to_new_processes_in_graph_mode(tmp_path):
    baseline = train(MONITORED, 1, tmp_path / "baseline", execution="graph", **STOPPING).result
    with start(tmp_path, 1, ["hold", "step", BEST + 3, [0]], execution="graph") as run:
        stages = [run.add(Layout(stages=2)) for _ in range(2)]
        run.wait_all(("ready",))
        run.send_plan(1, [0])
        wait_held(run, BEST + 3)
        run.send_plan(2, stages, [0], [0])
        assert_same(finish(run, 2, *stages), baseline, tmp_path)


@pytest.mark.parametrize(
    ("changes", "code"),
    [
        ({"keep_best": {"metric": "val_loss"}}, "monitor_unknown_metric"),
        ({"params": {"evaluate": False}}, "monitor_no_evaluation"),
    ],
)
def test_a_missing_metric_is_refused_before_training(tmp_path, changes, code):
    with pytest.raises(LocalFailed, match=f"step 0.*{pattern(code)}"):
        train(MONITORED, 1, tmp_path, **STOPPING, **changes)
