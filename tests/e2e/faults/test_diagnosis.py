"""Replay, diff, verify and the recovery from a failed audit, on a real service."""

import json
import os
import subprocess
import sys
import zipfile

import pytest

from tests.numerics.training.test_diagnosis import FAULTY, sample_of
from tests.support.e2e.jobs import undisturbed
from tests.support.eventually import eventually
from tests.support.messages import has_code
from tests.support.service_fixture import invoke

pytestmark = [pytest.mark.ray, pytest.mark.mindspore]
THREE = {"initial": 3, "min": 3, "max": 3}


def test_a_bad_sample_is_named_and_its_step_replays_on_one_rank_in_pdb(muster):
    params = {"bad": [["zero", sample_of(5)]]}
    samples = f"micro-batch 4, dataset index {sample_of(5)}"
    job = muster.submit(FAULTY, execution="graph", params=params, layout={"stages": 2})
    ended = muster.client.wait(job, 300)
    assert has_code(ended["reason"], "anomaly_failed", step="5", samples=samples), ended["reason"]
    assert (ended["failure"]["step"], muster.kinds(job).count("ANOMALY")) == (5, 1)
    assert [row["step"] for row in muster.client.rows(job, "checkpoints")] == [4]
    command = [sys.executable, "-m", "api.cli", "replay", job, "--step", "5", "--local", "--pdb", "--json"]
    env = os.environ | {"MUSTER_HOME": str(muster.home)}
    typed = "p (x.asnumpy() == 0).all(1).tolist()\nc\n"
    done = subprocess.run(command, input=typed, env=env, capture_output=True, text=True, timeout=300)
    assert "[False, False, True, False]" in done.stderr, done.stderr
    report = json.loads(done.stdout)
    assert (report["outcome"], report["largest_gradient"]) == ("confirmed", samples)
    assert has_code(report["non_finite"], "replay_backward", shard="4", name="0")


def test_an_audit_undoes_a_faulty_rank_and_verify_finds_a_single_flip(muster, tmp_path):
    client = muster.client
    fault = {"kind": "gradient", "hosts": [2], "step": 11}
    saves = {"every_steps": 3, "keep": 1}
    audited = muster.submit(FAULTY, ranks=THREE, audit=0.1, checkpoint=saves, params={"fault": fault})
    ended = client.wait(audited, 300)
    assert ended["phase"] == "SUCCEEDED", ended["reason"]
    assert ended["result"]["weights_sha256"] == undisturbed(FAULTY)["weights_sha256"]
    first, second = client.rows(audited, "generations")
    assert has_code(first["cause"], "corruption_permanent", ranks="1", trusted="10")
    assert second["from_step"] == 9
    assert "DIVERGENCE" not in muster.kinds(audited)

    fault |= {"step": 15, "bits": 1 << 12, "once": True}
    flipped = muster.submit(
        FAULTY, layout={"stages": 2}, checkpoint=saves | {"keep_every": 12}, params={"fault": fault}
    )
    assert client.wait(flipped, 300)["phase"] == "SUCCEEDED"
    found = client.diff(audited, flipped)
    assert (found["step"], found["blocks"], [cause["kind"] for cause in found["causes"]]) == (15, ["3"], ["spec"])
    done = invoke(muster.home, "verify", flipped, "--layout", "stages=1", "--json")
    assert done.returncode == 1, done.stderr
    reports = [(item["outcome"], item["differs_at"], item["ranks"]) for item in json.loads(done.stdout)["items"]]
    assert reports == [("confirmed", None, []), ("differs", 15, [1])], done.stdout
    client.export(flipped, tmp_path / "job.zip")
    with zipfile.ZipFile(tmp_path / "job.zip") as archive:
        verdict = json.loads(archive.read("verification.json"))
    assert (verdict["outcome"], verdict["ranges"]) == ("differs", [[1, 12]])


def test_a_rolled_back_step_replays_as_a_job_and_a_drill_fails_an_audit(muster):
    client = muster.client
    params = {"bad": [["huge", sample_of(8)]]}
    spec = {"on_anomaly": "rollback", "anomaly": {"rollback_steps": 3, "budget": 1000}, "audit": 0.2, "steps": 5000}
    job = muster.submit(FAULTY, ranks=THREE, params=params, pace_ms=100, **spec)
    eventually(lambda: client.job(job)["step"] > 10, 120)
    client.drill(job, ["corrupt"])
    client.wait(client.replay(job, 8)["id"], 120)
    eventually(lambda: client.drills(job)[0]["ended"], 120)
    assert client.drills(job)[0]["strikes"][0]["found"] is not None
    assert has_code(client.rows(job, "generations")[0]["cause"], "corruption_permanent")
    client.cancel(job)
    client.wait(job, 120)
    for item in client.verify(job, first=7, last=10):
        client.wait(item["id"], 120)
    replay, *verified = client.replays(job)["items"]
    assert {item["outcome"] for item in [replay, *verified]} == {"confirmed"}
    assert verified
    assert has_code(replay["non_finite"], "replay_forward", shard="4", name="0")


def test_verify_names_the_rank_from_fingerprints_in_the_storage(muster):
    client = muster.client
    fault = {"kind": "gradient", "hosts": [2], "step": 2, "bits": 1 << 20, "once": True}
    batch = {"shards": 80, "shard_batch": 1, "accumulation_group_size": 16}  # the ranks have 48 and 32
    job = muster.submit(FAULTY, ranks={"initial": 2}, **batch, steps=2, params={"fault": fault})
    assert client.wait(job, 300)["phase"] == "SUCCEEDED"
    eventually(lambda: any(muster.home.glob(f"storage/jobs/{job}/fingerprints/*/*.msgpack")), 120)
    assert [len(item["losses"]) for item in client.fingerprints(job)] == [80, 80]
    [replay] = client.verify(job)
    client.wait(replay["id"], 120)
    [report] = client.replays(job)["items"]
    assert (report["outcome"], report["differs_at"], report["ranks"]) == ("differs", 2, [1])
