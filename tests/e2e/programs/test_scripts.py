"""Unmodified MindSpore scripts under rank kills and rescaling, on a real service."""

import os
import re
import signal
from pathlib import Path
from typing import Any

import pytest

from api.client import of_script
from service.settings import ROOT
from tests.support.e2e.jobs import lived, wait_ranks, wait_step
from tests.support.eventually import eventually
from tests.support.messages import has_code
from tests.support.service_fixture import Muster, cli, invoke

pytestmark = [pytest.mark.ray, pytest.mark.mindspore]
SCRIPTS = ROOT / "tests" / "programs" / "scripts"
Json = dict[str, Any]
OFTEN: Json = {"every_steps": 10, "every_seconds": 0}


def run(muster: Muster, script: str, *argv: str, **fields: Any) -> str:
    spec, folder = of_script(SCRIPTS / script, argv, 2, None)
    job: str = muster.client.submit(spec | fields, folder)["id"]
    return job


def strike_last(muster: Muster, job: str, number: int = signal.SIGKILL) -> None:
    """Send the last rank a signal, and wait until the job has left that generation."""
    before = muster.client.job(job)["generation"]
    os.kill(muster.client.rows(job, "ranks")[-1]["pid"], number)
    eventually(lambda: muster.client.job(job)["generation"] > before, 60)


def lines(muster: Muster, job: str, part: str) -> list[str]:
    return [row["text"] for row in muster.client.rows(job, "logs", limit=2000) if part in row["text"]]


def losses(muster: Muster, job: str) -> list[Json]:
    return list(muster.client.rows(job, "metrics", name="loss", limit=10_000))


def test_model_train_resumes_from_the_latest_checkpoint(muster: Muster) -> None:
    job = run(muster, "callbacks/train.py", "5", "0.1", checkpoint=OFTEN)
    wait_step(muster, job, 25)
    strike_last(muster, job)
    ended = muster.client.wait(job, 240)
    assert ended["phase"] == "SUCCEEDED", ended["reason"]
    first, second = lived(muster, job)
    assert (first["outcome"], len(second["hosts"])) == ("RANK_CRASH", 2)
    assert second["from_step"] >= 20
    assert second["from_step"] % 10 == 0
    assert ended["step"] == ended["steps_total"] == 5 * 20
    assert [point["step"] for point in losses(muster, job)] == list(range(1, 101)), "a curve without a gap"
    assert {"DIVERGENCE", "RESUMABLE", "RERUN"} & set(muster.kinds(job)) == {"RESUMABLE"}
    undisturbed = muster.client.wait(run(muster, "callbacks/train.py", "5", "0"), 240)
    assert ended["result"]["weights_sha256"] == undisturbed["result"]["weights_sha256"] != "", "the script's own bits"
    (place,) = {line.split()[-1] for line in lines(muster, job, "trained ")}
    kept = Path(place) / "checkpoints"
    assert {path.parent.name for path in kept.rglob("*.ckpt")} == {"rank_0", "rank_1"}, "what it saves itself stays"


def test_custom_loop_resumes_itself_and_its_losses_are_parsed_from_logs(muster: Muster) -> None:
    job = run(muster, "functional/train.py", "--epochs", "8", "--pause", "0.1")
    wait_step(muster, job, 20)
    strike_last(muster, job, signal.SIGSTOP)
    ended = muster.client.wait(job, 240)
    assert ended["phase"] == "SUCCEEDED", ended["reason"]
    assert [row["outcome"] for row in lived(muster, job)] == ["HANG", "FINISHED"]
    assert lines(muster, job, "go on from ckpt/net-")
    assert [point["step"] for point in losses(muster, job)] == list(range(1, 8 * 8, 4))


def test_run_command_shows_only_the_script_traceback(muster: Muster, tmp_path: Path) -> None:
    (tmp_path / "wrong.py").write_text(
        "import multiprocessing, subprocess, sys, time\nprint('arguments', sys.argv[1:])\n"
        "with multiprocessing.Pool(1) as pool:\n    pool.map(abs, [1])\n"
        "subprocess.run(['python', '-c', 'import msgspec; print(1 + 1)'])\n"
        "time.sleep(1)\nraise ValueError('no such model')\n"
    )
    ended = cli(muster.home, "run", str(tmp_path / "wrong.py"), "--model", "x")
    assert ended.returncode == 1, ended.stderr
    assert "ValueError: no such model" in ended.stdout
    assert "arguments ['--model', 'x']" in ended.stdout.splitlines(), "it is heard while it runs"
    assert "2" in ended.stdout.splitlines(), "the Python that it starts is its own"
    job = muster.client.jobs(limit=1)[0]
    assert lines(muster, job["id"], "arguments") == ["arguments ['--model', 'x']"]
    traceback = muster.client.job(job["id"])["failure"]["traceback"]
    assert traceback.splitlines()[1].endswith('wrong.py", line 7, in <module>')
    assert "LEAVE" not in muster.kinds(job["id"]), "that its pool's processes are ended is no notice for the rank"


def test_a_burst_of_10_mb_before_a_crash_reaches_the_log_whole(muster: Muster, tmp_path: Path) -> None:
    (tmp_path / "burst.py").write_text(
        "import os\nprint('\\n'.join(f'burst {i:06d} ' + 'x' * 87 for i in range(100_000)), flush=True)\nos._exit(3)\n"
    )
    job = muster.client.run(tmp_path / "burst.py")["id"]
    assert muster.client.wait(job, 240)["phase"] == "FAILED"
    stored = invoke(muster.home, "logs", job, "--generation", "1", "-n", "200000").stdout
    assert re.findall(r"burst (\d+) x{87}$", stored, re.MULTILINE) == [f"{i:06d}" for i in range(100_000)]


def test_loop_with_step_hooks_is_checkpointed_on_preemption(muster: Muster) -> None:
    alone = {"ranks": {"initial": 1}, "checkpoint": {"every_seconds": 0}}
    job = run(muster, "told/train.py", "60", "0.08", **alone)
    wait_step(muster, job, 15)
    os.kill(muster.client.rows(job, "ranks")[0]["pid"], signal.SIGTERM)
    ended = muster.client.wait(job, 240)
    assert ended["phase"] == "SUCCEEDED", ended["reason"]
    first, second = [row for row in lived(muster, job) if not row["is_closing"]]
    assert first["outcome"] == "RESCALE"
    assert second["from_step"] >= 15
    assert (ended["steps_redone"], ended["faults"]) == (0, 1)
    assert [point["step"] for point in losses(muster, job)] == list(range(1, 61))
    undisturbed = muster.client.wait(run(muster, "told/train.py", "60", "0", **alone), 240)
    assert ended["result"]["weights_sha256"] == undisturbed["result"]["weights_sha256"] != ""


PREEMPTIBLE = """
import os, signal, sys, time
import mindspore as ms, mindspore.dataset as ds, numpy as np
from mindspore import nn, train
signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
wait = train.LambdaCallback(on_train_step_end=lambda _: time.sleep(0 if os.path.exists(sys.argv[1]) else 0.3))
data = ds.NumpySlicesDataset((np.ones((500, 4), np.float32), np.ones((500, 1), np.float32)), ["x", "y"]).batch(1)
network = nn.Dense(4, 1)
ms.Model(network, nn.MSELoss(), nn.SGD(network.trainable_params(), 0.01)).train(1, data, callbacks=[wait])
"""


@pytest.mark.endurance
def test_exit_after_sigterm_is_not_success_and_pause_warns_of_a_rerun(muster, tmp_path):
    (tmp_path / "train.py").write_text(PREEMPTIBLE)
    hurry = tmp_path / "hurry"
    job = muster.client.run(tmp_path / "train.py", str(hurry), resume="script", checkpoint={"every_seconds": 1})["id"]
    eventually(lambda: "RERUN" in muster.kinds(job), 60)
    strike_last(muster, job, signal.SIGTERM)
    eventually(lambda: len([row for row in lived(muster, job) if not row["is_closing"]]) > 1, 60)
    wait_step(muster, job, muster.client.job(job)["step"] + 1)
    assert "the script restarts from step 0" in cli(muster.home, "pause", job).stderr
    eventually(lambda: muster.client.job(job)["phase"] == "WAITING", 60)
    hurry.touch()
    muster.client.wish(job, "resume")
    ended = muster.client.wait(job, 240)
    assert (ended["phase"], ended["step"], ended["faults"]) == ("SUCCEEDED", 500, 1)
    assert [row["from_step"] for row in lived(muster, job) if not row["is_closing"]] == [0, 0, 0]


STUCK = """
import os, time
import mindspore as ms, mindspore.dataset as ds, numpy as np
from mindspore import nn, train
from mindspore.communication import get_rank, init
init()
class Wait(train.Callback):
    def on_train_step_end(self, context):
        if context.original_args().cur_step_num == 30 and get_rank() == 1 and not os.path.exists("once"):
            open("once", "w").close()
            time.sleep(3600)
data = ds.NumpySlicesDataset((np.ones((640, 4), np.float32), np.ones((640, 1), np.float32)), ["x", "y"]).batch(8)
network = nn.Dense(4, 1)
ms.set_auto_parallel_context(parallel_mode="data_parallel", gradients_mean=True)
ms.Model(network, nn.MSELoss(), nn.SGD(network.trainable_params(), 0.01)).train(1, data, callbacks=[Wait()])
"""


@pytest.mark.endurance
def test_deadlock_is_detected_and_reported(muster: Muster, tmp_path: Path) -> None:
    (tmp_path / "stuck.py").write_text(STUCK)
    job = muster.client.run(tmp_path / "stuck.py", ranks=2, limits={"step": 6}, checkpoint=OFTEN)["id"]
    ended = muster.client.wait(job, 240)
    assert ended["phase"] == "SUCCEEDED", ended["reason"]
    first, second = lived(muster, job)
    assert (first["outcome"], second["from_step"]) == ("HANG", 20)
    found = "".join(event["text"] for event in muster.client.rows(job, "events") if event["kind"] == "EVIDENCE")
    assert "stuck.py:11)" in found, "the line in which it sleeps"


WAYS = {
    "functional/train.py": ("--epochs", "25", "--pause", "0.05"),
    "callbacks/train.py": ("10", "0.05"),
    "reduced_loss/train.py": ("--epochs", "15", "--pause", "0.05"),
    "vision/train.py": ("--distribute", "--epoch_size", "15", "--pause", "0.05"),
    "language/run_language.py": ("--config", "tiny.yaml", "--options", "runner_config.epochs=10"),
}


@pytest.mark.endurance
@pytest.mark.parametrize("script", WAYS)
def test_each_script_kind_survives_a_kill_and_two_rescales(muster: Muster, script: str) -> None:
    job = run(muster, script, *WAYS[script], checkpoint=OFTEN, ranks={"initial": 2, "min": 1, "max": 3})
    wait_step(muster, job, 30)
    strike_last(muster, job)
    wait_step(muster, job, 60)
    muster.client.scale(job, 1)
    wait_ranks(muster, job, 1)
    wait_step(muster, job, 90)
    muster.client.scale(job, 3)
    wait_ranks(muster, job, 3)
    ended = muster.client.wait(job, 600)
    assert ended["phase"] == "SUCCEEDED", ended["reason"]
    generations = [row for row in lived(muster, job) if not row["is_closing"]]
    if script == "functional/train.py":  # only the attempt to fast-forward it shows that it resumes itself
        assert has_code(generations.pop(1)["cause"], "script_restart_as_rerun")
    assert [len(row["hosts"]) for row in generations] == [2, 2, 1, 3]
    assert [row["outcome"] for row in generations] == ["RANK_CRASH", "RESCALE", "RESCALE", "FINISHED"]
    assert len(losses(muster, job)) > 50
