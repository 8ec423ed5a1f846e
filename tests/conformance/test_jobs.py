"""The conformance check beside real ranks."""

import json
import os
import re
import shutil
import signal

import msgspec
import pytest
from typer.testing import CliRunner

from api.cli.__main__ import app
from service.settings import ROOT
from tests.support.eventually import eventually
from tests.support.fork_servers import SERVERS
from tests.support.messages import pattern
from tests.support.ranks.runs import SPREAD, train
from workers.common.local_spec import LocalFailed, read_spec, validate, work_of
from workers.common.messages.reason import kinds_in
from workers.common.wire.protocol import Layout
from workers.common.wire.reports import Verdict
from workers.conformance.checker import VERIFIED, find_exemption
from workers.local import LocalRun

pytestmark = [pytest.mark.mindspore]
NOISY, TWO_FACED, FAULTS = (ROOT / "tests" / "programs" / name for name in ("noisy", "two_faced", "faults"))


ORDINARY = NOISY.with_name("ordinary")
SEMANTICS = NOISY.with_name("python_semantics")
DATA_AND_UPDATES = {"all", "conformance_data_agrees", "conformance_training_set", "conformance_updates_agree"}
EVALUATION = {"conformance_evaluation_agrees", "conformance_evaluation_set"}
PACE_MS = 200
"""Keeps an endless job from taking the CPU from its reference process, which has a lower priority."""
ENDLESS = pytest.mark.sample(1, group="a mismatch ends an endless job")
DEFAULT_MODE = pytest.mark.sample(1, group="the default mode differs from PyNative mode")


def list_codes(result):
    return [(verdict.layout, *sorted(kinds_in(verdict.reason) - DATA_AND_UPDATES)) for verdict in result.conformance]


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("data", "optimizer", "ranks", "fields"),
    [
        ("augmented_split", "adamw", 2, {"execution": "blocks", "layout": {"optimizer": 2}}),
        ("mixup", "momentum", 1, {}),
        ("balanced_sampler", "adam", 1, {"precision": {"compute": "fp16"}, "steps": 12}),
        ("arrays", "in_place", 1, {"execution": "eager"}),
        ("arrays", "rmsprop", 1, {}),
    ],
)
def test_every_part_of_a_correct_program_agrees(data, optimizer, ranks, fields, tmp_path):
    params = {"data": data, "optimizer": optimizer}
    [verdict] = train(ORDINARY, ranks, tmp_path, params=params, **fields).result.conformance
    assert kinds_in(verdict.reason) == {"conformance_passed_pynative", *DATA_AND_UPDATES, *EVALUATION}, verdict.text


@pytest.mark.sample(1)
@pytest.mark.parametrize(("form", "compares_sums"), [("dict", True), ("detector", False)])
def test_the_verdict_names_the_metrics_that_it_has_not_compared(tmp_path, form, compares_sums):
    spec = {"program": "scored:build", "steps": 2, "conformance": "on", "params": {"form": form}}
    [verdict] = train(NOISY.with_name("monitored"), 1, tmp_path, **spec).result.conformance
    assert verdict.outcome == "passed"
    assert re.search(pattern("conformance_host_metrics", names="f1, precision, accuracy, auc, seen"), verdict.reason)
    assert ("conformance_evaluation_agrees" in kinds_in(verdict.reason)) == compares_sums


def test_a_wrong_evaluation_fails_the_job(tmp_path):
    with pytest.raises(LocalFailed, match=pattern("conformance_metric")):
        train(TWO_FACED, 1, tmp_path, steps=1, params={"job": "evaluation", "evaluates": True})


def test_random_numbers_are_reproduced_in_a_pipeline_and_the_weights_do_not_change(tmp_path):
    checked = train(NOISY, 2, tmp_path / "on", layout={"stages": 2}, recompute="all").result
    assert list_codes(checked) == [("tensor=1,stages=2,schedule=1f1b", "conformance_passed_pynative")]
    unchecked = train(NOISY, 1, tmp_path / "off", conformance="off").result
    assert list_codes(unchecked) == [("", "conformance_off", "conformance_skipped")]
    assert checked.weights_sha256 == unchecked.weights_sha256
    assert not list((tmp_path / "on" / "storage" / "jobs" / "local" / "conformance").rglob("*.weights"))


def test_a_dropout_after_a_tensor_parallel_sum_is_reproduced(tmp_path):
    checked = train(SPREAD, 2, tmp_path, layout={"tensor": 2}, steps=1, epochs=None, conformance="on").result
    assert list_codes(checked) == [("tensor=2,stages=1", "conformance_passed_pynative")]


def test_mixed_precision_and_compression_raise_no_alarm(tmp_path):
    reduced = {"precision": {"compute": "fp16"}, "compress": {"activations": "fp16", "gradients": "1bit"}, "steps": 8}
    assert list_codes(train(NOISY, 1, tmp_path, **reduced).result)[0][1:] == ("conformance_passed_pynative",)


def test_graph_mode_decides_for_a_graph_job_and_warns_about_pynative_mode(tmp_path):
    fields = {"execution": "graph", "conformance": "on", "steps": 1, "params": {"case": "in_place_alias"}}
    [verdict] = train(FAULTS, 1, tmp_path, **fields).result.conformance
    assert {"conformance_passed_graph", "conformance_modes_differ"} <= kinds_in(verdict.reason)
    assert verdict.outcome == "skipped"


def test_a_counter_whose_effect_begins_after_the_checked_steps_does_not_pass(tmp_path):
    fields = {"execution": "graph", "conformance": "on", "params": {"case": "BufferCounter"}}
    [verdict] = train(SEMANTICS, 1, tmp_path, **fields).result.conformance
    assert {"conformance_passed_pynative", "graph_carried_state"} <= kinds_in(verdict.reason)
    assert verdict.outcome == "skipped"


@DEFAULT_MODE
def test_a_wrong_gradient_of_pynative_mode_does_not_fail_a_job_in_the_default_mode(tmp_path):
    [verdict] = train(SEMANTICS, 1, tmp_path, conformance="on", params={"case": "WideAndDeep"}).result.conformance
    assert (verdict.outcome, "conformance_job_right" in kinds_in(verdict.reason)) == ("passed", True), verdict.text


@DEFAULT_MODE
@pytest.mark.parametrize(
    ("case", "code"), [("AliasedGradient", "conformance_gradient"), ("ShiftedStep", "conformance_update")]
)
def test_a_difference_from_pynative_mode_alone_fails_a_job_that_did_not_choose_graph_mode(case, code, tmp_path):
    with pytest.raises(LocalFailed, match=pattern("conformance_default_graph")) as raised:
        train(SEMANTICS, 1, tmp_path, conformance="on", params={"case": case})
    assert re.search(pattern(code), str(raised.value))


@ENDLESS
def test_a_mismatch_ends_a_long_job_by_default(tmp_path):
    fields = {"conformance": "auto", "environment": {"MUSTER_CONFORMANCE": ""}, "params": {"job": "output"}}
    with pytest.raises(LocalFailed, match=pattern("conformance_mismatch")) as raised:
        train(TWO_FACED, 1, tmp_path, steps=10**9, pace_ms=PACE_MS, **fields)
    assert "layers.1," in str(raised.value)


def test_a_job_waits_for_the_verdict_and_a_new_leader_finishes_the_check(tmp_path):
    gate = tmp_path / "gate"
    run = LocalRun(
        read_spec(TWO_FACED) | {"params": {"job": "output", "gate": str(gate)}}, TWO_FACED, 2, tmp_path, SERVERS
    )
    try:
        run.wait_all(("ready",))
        run.send_plan(1)
        eventually(lambda: list(tmp_path.glob("gate.*")) and run.ranks[1].report.state == "saving", 120)
        assert not (tmp_path / "storage" / "jobs" / "local" / "result.json").exists()
        os.kill(run.ranks[0].process.pid, signal.SIGKILL)
        run.wait_all(("parked",), 1, hosts=[1])
        gate.touch()
        run.send_plan(2, hosts=[1])
        with pytest.raises(LocalFailed, match=pattern("conformance_mismatch")):
            run.wait_all(("finished",), 2, hosts=[1])
    finally:
        run.end()


def test_each_layout_is_checked_once(tmp_path):
    run = LocalRun(read_spec(TWO_FACED) | {"steps": 40, "pace_ms": 100}, TWO_FACED, 1, tmp_path, SERVERS)
    try:
        pipeline = [run.add(Layout(stages=2)) for _ in range(2)]
        run.wait_all(("ready",))
        run.send_plan(1, hosts=[0])
        eventually(lambda: run.ranks[0].report.step > 0, 60)
        run.send_plan(2, hosts=pipeline, leaving=[0], givers=[0])
        eventually(
            lambda: run.ranks[1].report.lived == 2 and run.ranks[1].report.step > run.ranks[1].report.entered, 60
        )
        run.send_plan(3, hosts=pipeline)
        run.wait_all(("finished",), 2, hosts=pipeline)
    finally:
        run.end()
    verdicts = run.ranks[1].report.result.conformance
    assert sorted((item.layout, item.outcome) for item in verdicts) == [
        ("tensor=1,stages=1", "passed"),
        ("tensor=1,stages=2,schedule=1f1b", "passed"),
    ]
    assert all("conformance_updates_agree" in kinds_in(item.reason) for item in verdicts), verdicts
    events = [record.name_parts for record in run.ranks[1].records if record.kind == "conformance"]
    started = [parts["values"]["layout"] for parts in events if parts["kind"] == "conformance_running"]
    assert started.count("tensor=1,stages=2,schedule=1f1b") == 1


@ENDLESS
def test_muster_check_stops_at_the_verdict():
    changes = ["--set", "steps=1000000000", "--set", "conformance=off", "--set", "params.job=gradient"]
    changes += ["--set", f"pace_ms={PACE_MS}"]
    ended = CliRunner().invoke(app, ["check", str(TWO_FACED), "--json", *changes])
    verdict = json.loads(ended.stdout)
    assert (ended.exit_code, verdict["outcome"], verdict["text_parts"]["kind"]) == (1, "failed", "conformance_mismatch")


def test_muster_check_prints_a_verdict_if_the_program_raises(tmp_path):
    (tmp_path / "job.yaml").write_text("{name: raises, program: 'program:build', steps: 1, shards: 1, shard_batch: 1}")
    (tmp_path / "program.py").write_text("def build(ctx):\n    raise KeyError('no such layer')\n")
    ended = CliRunner().invoke(app, ["check", str(tmp_path), "--json"])
    verdict = msgspec.json.decode(ended.stdout, type=Verdict)
    assert (ended.exit_code, verdict.outcome, "no such layer" in verdict.text) == (1, "failed", True)


@pytest.mark.sample(1)
@pytest.mark.parametrize("folder", VERIFIED, ids=lambda folder: folder.name)
def test_a_verified_example_is_exempt_until_its_code_changes(folder, tmp_path, monkeypatch):
    monkeypatch.delenv("MUSTER_CONFORMANCE")
    code = shutil.copytree(folder, tmp_path / folder.name)
    (code / "my-data.csv").write_text("text,label")
    work = work_of(validate(read_spec(code)), code, 0, "")
    assert "conformance_verified" in kinds_in(find_exemption(work).reason)
    pretraining = find_exemption(msgspec.structs.replace(work, params={"objective": "pretrain"}))
    assert ("conformance_verified_pretraining" in kinds_in(pretraining.reason)) == (folder.name == "finetune")
    assert find_exemption(msgspec.structs.replace(work, conformance="on")) is None
    if folder.name == "finetune":
        rewarded = shutil.copytree(code, tmp_path / "rewarded")
        shutil.copytree(NOISY, rewarded / "reward-code")
        params = {"model": "m", "data": "d", "objective": "grpo", "reward": "exact,reward-code/program.py:f"}
        grpo = find_exemption(msgspec.structs.replace(work, code=str(rewarded), params=params))
        assert "conformance_verified_rollouts" in kinds_in(grpo.reason)
    with monkeypatch.context() as on_accelerator:
        on_accelerator.setattr(type(work), "device", "npu")
        assert find_exemption(work) is None
    with (code / "program.py").open("a") as file:
        file.write("SCALE = 2\n")
    assert find_exemption(work) is None
