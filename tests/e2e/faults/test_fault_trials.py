"""What audits, `muster verify` and `muster diff` find among many seeded faults and changes."""

import os
import shutil
import signal
from pathlib import Path
from random import Random
from typing import Any

import pytest

from service.settings import ROOT
from tests.support.messages import has_code
from tests.support.service_fixture import Json, Muster
from workers.numerics.sampling import Sampling

pytestmark = [pytest.mark.ray, pytest.mark.mindspore, pytest.mark.endurance]
FAULTY = ROOT / "tests" / "programs" / "faulty"
SAMPLING = Sampling(570, 6, 4, 0)
LAYOUTS: tuple[Json, ...] = {}, {"tensor": 2}, {"stages": 2}
TRIALS = 20
FAULTS = {"gradient": TRIALS, "activation": 2, "update": 3}
INTERVAL = 4
AUDITS = 10_000


def submit(muster: Muster, ranks: int, code: Path = FAULTY, **changes: Any) -> str:
    """Submit the test program with a fixed number of ranks."""
    fixed = {"ranks": {"initial": ranks, "min": ranks}, "conformance": "off"}
    return muster.submit(code, **fixed | changes)


def read_hash(muster: Muster, job: str) -> str | None:
    """Wait for a job, and return its weights hash if it succeeds."""
    return result["weights_sha256"] if (result := muster.client.wait(job)["result"]) else None


@pytest.fixture(scope="module")
def healthy(muster):
    """The id of a finished job without faults."""
    job = submit(muster, 1)
    assert read_hash(muster, job)
    return job


@pytest.mark.parametrize(("kind", "trial"), [(kind, trial) for kind, count in FAULTS.items() for trial in range(count)])
def test_an_audit_names_a_faulty_rank_within_three_intervals(muster, healthy, kind, trial):
    layout = LAYOUTS[1 + trial % 2 if kind == "activation" else trial % 3]
    random = Random(f"{kind} {trial}")
    rank = random.randrange(ranks := 6 if layout else 3)
    step = random.randint(2, 12)
    rank -= rank % 2 if kind == "activation" and "stages" in layout else 0  # the last stage sends no activations
    bits = 1 << random.randrange(3) if kind == "gradient" else random.getrandbits(20) | 3
    params = {"fault": {"kind": kind, "hosts": [rank + 1], "step": step, "bits": bits}}
    job = submit(muster, ranks, layout=layout, audit=1 / INTERVAL, checkpoint={"every_steps": 3}, params=params)
    assert read_hash(muster, job) == read_hash(muster, healthy)
    first = muster.client.rows(job, "generations")[0]
    assert has_code(first["cause"], "corruption_permanent", ranks=str(rank))
    assert first["cause_parts"]["values"]["what"]["values"]["step"] - step <= 3 * INTERVAL


@pytest.mark.timeout(7200)
def test_audits_raise_no_false_alarm(muster):
    """Audit every step of a healthy job that is rescaled and loses ranks. It also skips a bad sample in each epoch."""
    client = muster.client
    random = Random(0)
    spec = {"steps": AUDITS, "shards": 3, "conformance": "off", "budgets": {"RANK_CRASH": None}}
    spec |= {"on_anomaly": "skip", "anomaly": {"budget": AUDITS}, "params": {"bad": [["nan", 7]]}}
    job = muster.submit(FAULTY, **spec | {"audit": 1, "ranks": {"initial": 3, "min": 2, "max": 3}})
    for turn in range(1, 10):
        due = turn * AUDITS // 11
        if not any(each["step"] >= due and each["phase"] == "RUNNING" for each in client.watch(job)):
            break
        if turn % 3:
            os.kill(random.choice([row["pid"] for row in client.rows(job, "ranks") if row["pid"]]), signal.SIGKILL)
        else:
            client.scale(job, 3 - turn % 2)
    undisturbed = muster.submit(FAULTY, **spec | {"ranks": {"initial": 1}})
    assert read_hash(muster, job) == read_hash(muster, undisturbed) is not None
    outcomes = [row["outcome"] for row in client.rows(job, "generations")]
    assert "RANK_CRASH" in outcomes
    assert "CORRUPTION" not in outcomes


@pytest.mark.parametrize("trial", range(TRIALS))
def test_verify_finds_the_step_and_rank_of_a_single_flip(muster, healthy, trial):
    """If a sum rounds the flip away, the job is correct, and another flip is drawn."""
    random = Random(trial)
    layout = LAYOUTS[trial % 3]
    for _ in range(10):
        rank = random.randrange(2)
        step = random.randint(1, 24)
        bit = random.randrange(23)
        fault = {"kind": "gradient", "hosts": [rank + 1], "step": step, "bits": 1 << bit, "once": True}
        muster.client.wait(job := submit(muster, 2, layout=layout, params={"fault": fault}))
        is_equal = read_hash(muster, job) == read_hash(muster, healthy)
        if not is_equal or muster.client.diff(job, healthy)["step"] is not None:
            break
    muster.client.wait(muster.client.verify(job, layout={})[0]["id"])
    [found] = muster.client.replays(job)["items"]
    assert (found["differs_at"], found["ranks"]) == (step, [rank])


def list_changes() -> list[tuple[str, int, str, Json]]:
    """Return each change's name, first different step, cause, and spec fields. `edit` replaces source text."""
    sample = int(SAMPLING.ids(8, 3)[1])
    flip = '{"kind": "gradient", "hosts": [1], "step": 19, "bits": 1 << 20, "once": True}'
    return [
        ("seed", 1, "initial_weights", {"seed": 1}),
        ("micro-batch size", 1, "spec", {"shard_batch": 5}),
        ("gradient compression", 1, "spec", {"compress": {"gradients": "bf16"}}),
        ("a parameter that changes one label", 9, "spec", {"params": {"bad": [["spike", sample]]}}),
        ("learning rate", 2, "code", {"edit": ("0.01", "0.02")}),
        ("learning rate from step 13", 14, "code", {"edit": ("0.01", "[0.01] * 12 + [0.02] * 12")}),
        ("initializer", 1, "initial_weights", {"edit": ("has_bias=False", "'ones', has_bias=False")}),
        ("a file that changes one label", 9, "data", {"file": f'{{"bad": [["spike", {sample}]]}}'}),
        ("oneDNN's instruction set", 1, "numeric_class", {"environment": {"ONEDNN_MAX_CPU_ISA": "SSE41"}}),
        ("a bit flip", 19, "computation", {"outside": f'{{"fault": {flip}}}'}),
    ]


def test_diff_finds_the_step_and_cause_of_each_change(muster, tmp_path):
    """The program takes further params from a file in its folder, and from one outside."""
    code = shutil.copytree(FAULTY, tmp_path / "code")
    outside = tmp_path / "outside.txt"
    paths = f"({str(outside)!r}, __file__ + '.txt')"
    header = "def build(ctx):\n"
    reads = f"{header}    for path in {paths}:\n        ctx.params.update(eval(open(path).read()))\n"
    source = (FAULTY / "program.py").read_text().replace(header, reads)

    def run(changes: Json) -> str:
        (code / "program.py").write_text(source.replace(*changes.pop("edit", ("", ""))))
        (code / "program.py.txt").write_text(changes.pop("file", "{}"))
        outside.write_text(changes.pop("outside", "{}"))
        job = submit(muster, 1, code, **changes)
        assert read_hash(muster, job)
        return job

    original = run({})
    for name, step, cause, changes in list_changes():
        found = muster.client.diff(original, run(changes))
        assert found["step"] == step, name
        assert cause in [each["kind"] for each in found["causes"]], name
