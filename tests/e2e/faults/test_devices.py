"""A real service on a node with emulated NPUs (tests/cann), on which MindSpore runs its Ascend plugin."""

import json
import os
import shutil
import signal
import subprocess
from pathlib import Path

import httpx
import numpy as np
import pytest

from api.client import Client, of_script
from api.doctor.training import FINETUNE_PARAMS
from api.responses import TERMINAL_PHASES
from service.settings import ROOT, load_settings, read_token
from tests.cann.node import create_node
from tests.e2e.layouts.test_resharding import PROGRAM as RESHARDED
from tests.e2e.programs.test_scripts import lines
from tests.numerics.finetune import preferences
from tests.resume.harness import SHAPES
from tests.support.datasets.tiny_chat_model import write_chats, write_model
from tests.support.e2e.jobs import AT_MOST_TWO, ONE, lived, wait_step
from tests.support.e2e.npu_jobs import GatedJob, NpuService
from tests.support.eventually import eventually
from tests.support.messages import has_code
from tests.support.service_fixture import DIGITS, cli, invoke, leftovers
from workers.recipes.finetune import FOLDER as RECIPE
from workers.tools import tiny_model

pytestmark = [pytest.mark.ray, pytest.mark.mindspore]
DEVICES = 4
MEMORY_GIB = 32
ON_CPU = {"resources": {}, "precision": {}}
SHORT_DIGITS = {"steps": 40, "shards": 2, "evaluate_every": None, "checkpoint": {"every_steps": 4}}
TOLERANCES = {"fp32": 1e-3, "fp16": 0.01, "bf16": 0.03}
"""Of each step's loss, relative to the CPU's in fp32."""
LORA = {"lora": 3, "lora_targets": "all-linear"}
FULL_BATCHES_ONLY = """
from dataclasses import replace
import digits

def build(ctx):
    return replace(digits.build(ctx), evaluate=None, drop_remainder=True)
"""


@pytest.fixture(scope="module")
def muster(tmp_path_factory):
    """A service of its own, which finds the NPUs as it would on a server."""
    folder = tmp_path_factory.mktemp("devices")
    node = create_node(folder, DEVICES, memory_gib=MEMORY_GIB)
    home = folder / "m"
    with pytest.MonkeyPatch.context() as patch:
        for name, value in (node.variables | {"HCCL_IF_IP": "::1"}).items():
            patch.setenv(name, value)
        patch.delenv("MUSTER_CONFORMANCE")
        up = cli(home, "up", "--cpus", "6")
    assert up.returncode == 0, up.stderr
    with Client.of_home(home) as client:
        yield NpuService(home, client, node)
    down = cli(home, "down")
    assert down.returncode == 0, down.stderr
    assert leftovers(home) == []


@pytest.fixture(autouse=True)
def repair_node(muster):
    """Keep a failed test's jobs and faults from the following tests."""
    yield
    for job in muster.client.jobs():
        if job["phase"] not in TERMINAL_PHASES:
            muster.client.cancel(job["id"])
    muster.node.repair()
    reopen_node(muster)


def reopen_node(muster):
    """End a quarantine once the controller has seen the repair, because it would otherwise begin again."""
    node = muster.wait_node(lambda node: {each["health"] for each in node["devices"]} == {"ok"})
    if node["closed"]:
        muster.client.wish_node(node["id"], "uncordon")


def wait_quarantine(muster):
    """Return the node once it is closed and its telemetry shows the fault, which a starting host may notice first."""
    return muster.wait_node(lambda node: node["closed"] and any(each["health"] == "failed" for each in node["devices"]))


def assert_conforms(result):
    [verdict] = result["conformance"]
    assert verdict["outcome"] == "passed", verdict["text"]


def compare_with_cpu(muster, code, spec, cpu_code=None, **changes):
    """Train on one NPU and on the CPU, compare their losses, and return the NPU's result."""
    faster = {"execution": "eager", "steps": 5} if code == RECIPE else {}
    jobs = muster.start(code, spec, **changes), muster.start(cpu_code or code, spec, **ON_CPU, **faster)
    result, _ = map(muster.finish, jobs)
    found, expected = map(muster.list_losses, jobs)
    tolerance = TOLERANCES[spec.get("precision", {}).get("compute", "fp32")]
    np.testing.assert_allclose(found[: (spec | faster)["steps"]], expected, rtol=tolerance)
    return result


def assert_identical(result, baseline):
    assert (result["weights_sha256"], result["ledger"]) == (baseline["weights_sha256"], baseline["ledger"])


@pytest.fixture(scope="module")
def digits(muster, lean_digits):
    """The result of the digits example on one NPU, in graph mode."""
    return compare_with_cpu(muster, DIGITS, SHORT_DIGITS, cpu_code=lean_digits, conformance="auto")


@pytest.fixture(scope="module")
def lean_digits(tmp_path_factory):
    """The code of digits without the evaluation and the partial batch, whose three graphs each rank would compile.

    SHORT_DIGITS ends before step 47, which has that batch, so its results are those of the example.
    """
    code = shutil.copytree(DIGITS, tmp_path_factory.mktemp("digits") / "code")
    (code / "program.py").rename(code / "digits.py")
    (code / "program.py").write_text(FULL_BATCHES_ONLY)
    return code


def test_the_node_reports_its_devices(muster):
    node = muster.wait_node(lambda node: node["devices"])
    assert (node["total"]["NPU"], node["labels"]["npu-type"], node["closed"]) == (DEVICES, "910B2", "")
    readings = [(each["index"], each["health"], each["memory_total"]) for each in node["devices"]]
    assert readings == [(index, "ok", MEMORY_GIB << 30) for index in range(DEVICES)]
    assert invoke(muster.home, "nodes").stdout.count("910B2") >= DEVICES


def test_digits_agrees_with_the_cpu_and_with_plain_mindspore(digits):
    assert_conforms(digits)


def test_device_faults_are_named_and_keep_the_hash(muster, tmp_path, digits, lean_digits):
    changes = {"audit": 1, "limits": {"step": 12}, "environment": {"CUDA_VISIBLE_DEVICES": "0"}}
    job = GatedJob(muster, tmp_path, lean_digits, SHORT_DIGITS, **changes)
    assert len(set(job.list_devices())) == 2
    for rank in job.list_ranks():
        assert rank.environ().items() >= {"CUDA_VISIBLE_DEVICES": "", "HCCL_IF_IP": "::1"}.items()
        assert "libmindspore" not in Path(f"/proc/{rank.ppid()}/maps").read_text()
    survivor, _ = job.list_ranks()

    job.hang_in_all_reduce()
    assert has_code(job.wait_failure("HANG"), "hangs_in", rank="1")
    muster.node.repair()
    job.wait_recovery()

    device = job.lose_device()
    assert has_code(wait_quarantine(muster)["closed"], "device_failed", device=f"NPU {device}")
    assert_reports_failed_device(muster, device)
    muster.node.repair()
    reopen_node(muster)
    job.wait_recovery()  # a replacement may have started on another device before the telemetry showed the fault
    assert [len(row["hosts"]) for row in lived(muster, job.id)[-3:]] == [2, 1, 2]
    assert survivor in job.list_ranks()

    job.inject("flip", kernel="aclnnMm")
    job.wait_failure("CORRUPTION")
    muster.node.repair()
    assert_identical(job.finish(), digits)


@pytest.mark.endurance
def test_the_peer_of_a_hung_device_aborts_its_hccl_transfer_or_is_replaced(muster, tmp_path, digits):
    job = GatedJob(muster, tmp_path, DIGITS, SHORT_DIGITS, transport="hccl", limits={"step": 12})
    eventually(lambda: any(has_code(text, "transport_hccl") for text in muster.list_events(job.id)), 60)
    survivor, _ = job.list_ranks()
    for has_abort in True, False:
        if not has_abort:
            muster.node.inject("abort_fails", job.list_devices()[0])
        job.inject("hang")
        if has_abort:
            job.wait_failure("HANG")
        else:  # the survivor exits before it can regroup, which replaces the generation's outcome HANG
            eventually(lambda: any(has_code(text, "hccl_device_unusable") for text in muster.list_events(job.id)), 180)
            job.wait_failure("NODE_LOST")
        muster.node.repair()
        job.wait_recovery()
        assert (survivor in job.list_ranks()) == has_abort
    assert_identical(job.finish(), digits)
    hangs = [event["text"] for event in muster.client.rows(job.id, "events") if event["kind"] == "HANG"]
    assert [bool(has_code(text, "hangs_in", rank="1")) for text in hangs] == [True, True], hangs
    assert not any(has_code(text, "transport_host") for text in muster.list_events(job.id))
    assert not muster.client.nodes()[0]["closed"]


def assert_reports_failed_device(muster, device):
    headers = {"Authorization": f"Bearer {read_token(muster.home, 'operator')}"}
    lines = httpx.get(f"{load_settings(muster.home).url}/metrics", headers=headers, trust_env=False).text.splitlines()
    (failed,) = [line for line in lines if 'health="failed"' in line and line.endswith(" 1.0")]
    assert f'index="{device}"' in failed
    assert sum(line.startswith("muster_device_temperature_celsius{") for line in lines) == DEVICES
    assert "Critical" in invoke(muster.home, "nodes").stdout


def test_the_only_rank_of_a_job_loses_its_device_and_resumes_after_the_repair(muster, tmp_path, digits, lean_digits):
    job = GatedJob(muster, tmp_path, lean_digits, SHORT_DIGITS, ranks=ONE)
    job.lose_device()
    wait_quarantine(muster)
    eventually(lambda: muster.client.job(job.id)["phase"] == "WAITING", 60)
    muster.node.repair()
    reopen_node(muster)
    assert_identical(job.finish(), digits)


@pytest.mark.endurance
def test_a_script_resumes_after_a_kill_that_leaves_its_peer_in_an_all_reduce(muster, tmp_path):
    gate = tmp_path / "gate"
    spec, folder = of_script(SHAPES / "on_hccl.py", (), 2, None)
    spec |= {"resources": {"npu": 1}, "checkpoint": {"every_steps": 2, "every_seconds": 0}}
    spec |= {"environment": {"FAULT_POINT": "1/step-4", "FAULT_GATE": str(gate)}}
    job = muster.client.submit(spec, folder)["id"]
    eventually(gate.exists, 240)
    os.kill(muster.client.rows(job, "ranks")[0]["pid"], signal.SIGKILL)
    gate.rmdir()
    eventually(gate.exists, 240)
    gate.rmdir()
    ended = muster.client.wait(job, 240)
    assert ended["phase"] == "SUCCEEDED", ended["reason"]
    generations = [(row["outcome"], row["from_step"]) for row in lived(muster, job)]
    assert generations == [("RANK_CRASH", 0), ("FINISHED", 8)]
    digests = lines(muster, job, "TRAINED")  # of the undisturbed call, the restored one and the resumed one
    assert sorted(digests) == sorted(3 * list(set(digests)))
    assert len(digests) == 6


def test_digits_keeps_its_hash_in_graph_mode_after_a_kill_and_rescales(muster, tmp_path, digits, lean_digits):
    job = GatedJob(muster, tmp_path, lean_digits, SHORT_DIGITS, layout={"optimizer": 2})
    job.kill_rank()
    job.wait_recovery(optimizer=2)
    muster.client.layout(job.id, optimizer=1)
    job.wait_recovery()
    job.scale(1)
    assert_identical(job.finish(), digits)


def test_a_full_device_is_named_as_the_cause(muster):
    for device in range(DEVICES):
        muster.node.inject("out_of_memory", device)
    failure = muster.client.wait(muster.start(DIGITS, SHORT_DIGITS), 300)["failure"]
    assert failure["kind"] == "MEMORY", failure
    assert has_code(failure["text"], "device_out_of_memory", kind="NPU")


def test_the_status_of_a_job_with_a_slow_host_has_its_mfu_and_a_hint(muster):
    spec = {"execution": "eager", "steps": 1000, "shards": 1, "evaluate_every": 0, "params": {"slow_host": True}}
    job = muster.start(ROOT / "tests" / "programs" / "sources", spec, precision={"compute": "bf16"})
    wait_step(muster, job, 1)
    eventually(lambda: muster.client.rows(job, "advice"), 120)

    def read_advising_status():
        """The hint follows the latest step, in which a busy machine may also delay the emulator."""
        status = " ".join(invoke(muster.home, "status", job).stdout.split())
        return has_code(status, "advise_host") and status

    assert "MFU 0.0%" in eventually(read_advising_status, 120)


def test_the_first_command_trains_on_an_npu_in_bf16_and_passes_the_conformance_check(muster, tmp_path):
    model = write_model(tmp_path / "base")
    data = write_chats(tmp_path / "chats.jsonl")
    done = invoke(muster.home, "finetune", str(model), str(data), "--lora", "8")
    assert done.returncode == 0, done.stdout + done.stderr
    output = " ".join((done.stdout + done.stderr).split())
    assert has_code(output, "finetune_npus_chosen", precision="bf16")
    assert has_code(output, "finetune_packs", count=1, length=4096)
    job = done.stdout.split()[0]
    assert_conforms(muster.finish(job))
    flops = muster.node.read_traces()[-1].flops
    assert max(flops, key=flops.get) == "bfloat16"


def describe_finetune(params, precision):
    """The learning rate is constant, so that a shorter job has the same first losses."""
    common = {"validation": 0, "learning_rate": 0.002, "warmup": 0, "schedule": "constant", "parts": 2}
    scale = {"loss_scale": 8} if precision == "fp16" else {}
    spec = {"params": common | params, "precision": {"compute": precision, **scale}, "eval_on_start": False}
    return spec | {"steps": 10, "shards": 2}


@pytest.mark.parametrize("size", [1, 3], ids=["packed", "joined"])
def test_fused_kernels_keep_the_hash_across_layouts_a_kill_and_rescales(muster, tmp_path, size):
    model = tiny_model.write_model(tmp_path / "model")
    data = tiny_model.write_documents(tmp_path / "documents.jsonl")
    joining = {"pack": False, "padding_free": True, "validation": 0.3} if size > 1 else {}
    inputs = {"model": str(model), "data": str(data)}
    spec = describe_finetune(FINETUNE_PARAMS | inputs | joining, "bf16") | {"steps": 24, "shard_batch": size}
    baseline = compare_with_cpu(muster, RECIPE, spec, conformance="auto" if joining else "off")
    if joining:
        assert_conforms(baseline)
    job = GatedJob(muster, tmp_path, RECIPE, spec, layout={"tensor": 2}, recompute="all")
    for layout in ({"stages": 2}, {"optimizer": 2}, {"optimizer": 1}):
        job.change_layout(**layout)
    job.kill_rank()
    job.wait_recovery()
    job.scale(1)
    assert_identical(job.finish(), baseline)
    events = muster.list_events(job.id)
    assert any(has_code(text, "fused_used", name=".*attention.*") for text in events), events
    assert not any(has_code(text, "fused_unused") for text in events), events


def compare_layouts(muster, folder, spec, *, is_checked):
    """Compare a fine-tune with the CPU and, if asked, with plain MindSpore. Then check its hash in three layouts."""
    baseline = compare_with_cpu(muster, RECIPE, spec, conformance="auto" if is_checked else "off")
    if is_checked:
        assert_conforms(baseline)
    job = GatedJob(muster, folder, RECIPE, spec, layout={"tensor": 2})
    job.change_layout(stages=2)
    job.change_layout(optimizer=2)
    assert_identical(job.finish(), baseline)


@pytest.mark.parametrize(
    ("model", "params", "precision"),
    [
        ("llama", {}, "fp32"),
        ("qwen2-sliding", LORA | {"lora_dropout": 0.1}, "bf16"),
        ("qwen3", {}, "bf16"),
        ("mistral", LORA, "fp16"),
        ("gemma3_text", LORA, "bf16"),
        ("qwen3_moe", LORA, "bf16"),
        ("qwen3_5_text", LORA, "bf16"),
        ("qwen3_5_moe", {}, "bf16"),
    ],
    ids=lambda value: ("LoRA" if value else "full") if isinstance(value, dict) else value,
)
def test_each_model_family_agrees_with_the_cpu_and_has_one_hash(muster, tmp_path, model, params, precision):
    inputs = {"model": str(preferences.FOLDER / model), "data": str(preferences.FOLDER / "few_tokens.jsonl")}
    # Rounding can route a token to another expert, which the conformance check must tolerate.
    compare_layouts(muster, tmp_path, describe_finetune(params | inputs, precision), is_checked="moe" in model)


def test_dpo_agrees_with_the_cpu_and_has_one_hash(muster, tmp_path):
    data = tmp_path / "pairs.jsonl"
    data.write_text("".join(f"{json.dumps(pair)}\n" for pair in preferences.list_pairs()))
    inputs = {"model": str(preferences.write_model("qwen3", tmp_path)), "data": str(data)}
    compare_layouts(muster, tmp_path, describe_finetune({"objective": "dpo"} | LORA | inputs, "bf16"), is_checked=True)


def test_auto_layout_changes_within_the_same_processes(muster, tmp_path):
    baseline = compare_with_cpu(muster, RESHARDED, {"steps": 120})
    (tmp_path / "slow").touch()
    changes = {"ranks": AT_MOST_TWO, "params": {"faults": str(tmp_path)}, "layout": {"choice": "auto", "tensor": 2}}
    job = muster.start(RESHARDED, changes)
    wait_step(muster, job, 1)
    ranks = [row["pid"] for row in muster.client.rows(job, "ranks")]

    def has_changed():
        wait_step(muster, job, 1)
        for code in ("not_measured", "layout_refused"):
            assert not any(has_code(text, code) for text in muster.list_events(job))
        return lived(muster, job)[-1]["layout"]["tensor"] == 1

    eventually(has_changed, 120)
    assert {row["pid"] for row in muster.client.rows(job, "ranks")} <= set(ranks)
    (tmp_path / "slow").unlink()
    assert_identical(muster.finish(job), baseline)
    assert all(generation["is_in_place"] for generation in lived(muster, job)[1:])


@pytest.mark.endurance
def test_the_demo_runs_on_emulated_npus_and_says_so():
    command = ["make", "--assume-old=setup", "demo-npu"]  # other tests are using the environment
    ended = subprocess.run(command, cwd=ROOT, env=os.environ | {"MAKEFLAGS": ""}, capture_output=True, text=True)
    assert ended.returncode == 0, ended.stdout + ended.stderr
    for text in ("an emulator, not hardware", "Each rank gets one of 3 NPUs", "The weights are bitwise identical"):
        assert text in ended.stdout
