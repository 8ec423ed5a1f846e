"""The seeded faults and changes of the `diagnosis` benchmark."""

import os
import shutil
import signal
import tempfile
from concurrent.futures import ThreadPoolExecutor
from functools import cache, partial
from pathlib import Path
from random import Random
from typing import Any

from benchmarks.report import Report
from benchmarks.service import Json, Service
from service.settings import ROOT
from tests.messages import has_code
from workers.common.local_spec import read_spec
from workers.numerics.sampling import Sampling

FAULTY = ROOT / "tests" / "programs" / "faulty"
SAMPLING = Sampling(570, 6, 4, 0)
LAYOUTS: tuple[Json, ...] = {}, {"tensor": 2}, {"stages": 2}
TRIALS = 20
INTERVAL = 4
AUDITS = 10_000


def submit(service: Service, ranks: int, code: Path = FAULTY, **changes: Any) -> str:
    """Submit the test program with a fixed number of ranks."""
    fixed = {"ranks": {"initial": ranks, "min": ranks}, "conformance": "off"}
    return service.submit(code, **read_spec(FAULTY) | fixed | changes)


def read_hash(service: Service, job: str) -> str | None:
    """Wait for a job, and return its weights hash if it succeeds."""
    return result["weights_sha256"] if (result := service.client.wait(job)["result"]) else None


@cache
def run_undisturbed(service: Service) -> str:
    """Return the id of a finished job without faults."""
    service.finish(job := submit(service, 1))
    return job


def count_passes(report: Report, goal: str, passes: list[bool]) -> None:
    """Record a goal that all trials must meet."""
    report.goal(goal, f"{sum(passes)} of {len(passes)}", all(passes))


def try_fault(service: Service, report: Report, kind: str, seed: int) -> bool:
    """Let a rank become faulty. Return whether it is named in time, and the job ends with the right weights."""
    layout = LAYOUTS[1 + seed % 2 if kind == "activation" else seed % 3]
    random = Random(f"{kind} {seed}")
    rank = random.randrange(ranks := 6 if layout else 3)
    step = random.randint(2, 12)
    rank -= rank % 2 if kind == "activation" and "stages" in layout else 0  # the last stage sends no activations
    bits = 1 << random.randrange(3) if kind == "gradient" else random.getrandbits(20) | 3
    params = {"fault": {"kind": kind, "hosts": [rank + 1], "step": step, "bits": bits}}
    job = submit(service, ranks, layout=layout, audit=1 / INTERVAL, checkpoint={"every_steps": 3}, params=params)
    is_equal = read_hash(service, job) == read_hash(service, run_undisturbed(service))
    first: Json = service.client.rows(job, "generations")[0]
    is_named = has_code(first["cause"], "corruption_permanent", ranks=str(rank))
    delay = first["cause_parts"]["values"]["what"]["values"]["step"] - step if is_named else None
    found = f"named after {delay} steps" if is_named else first["cause"]
    report.row(f"{kind} bits {bits:#x} on rank {rank} from step {step}, {', '.join(layout) or 'data'}", found)
    return is_equal and delay is not None and delay <= 3 * INTERVAL


def inject_faults(service: Service, report: Report) -> None:
    """Inject lasting faults into audited jobs."""
    run_undisturbed(service)
    with ThreadPoolExecutor(2) as pool:
        for kind, count in {"gradient": TRIALS, "activation": 2, "update": 3}.items():
            passes = [*pool.map(partial(try_fault, service, report, kind), range(count))]
            count_passes(report, f"{kind} faults: rank named within three audit intervals, undisturbed hash", passes)


def count_false_alarms(service: Service, report: Report) -> None:
    """Audit every step of a healthy job that is rescaled and loses ranks. It also skips a bad sample in each epoch."""
    client = service.client
    random = Random(0)
    spec = read_spec(FAULTY) | {"steps": AUDITS, "shards": 3, "conformance": "off", "budgets": {"RANK_CRASH": None}}
    spec |= {"on_anomaly": "skip", "anomaly": {"budget": AUDITS}, "params": {"bad": [["nan", 7]]}}
    job = service.submit(FAULTY, **spec | {"audit": 1, "ranks": {"initial": 3, "min": 2, "max": 3}})
    for turn in range(1, 10):
        due = turn * AUDITS // 11
        if not any(each["step"] >= due and each["phase"] == "RUNNING" for each in client.watch(job)):
            break
        if turn % 3:
            os.kill(random.choice([row["pid"] for row in client.rows(job, "ranks") if row["pid"]]), signal.SIGKILL)
        else:
            client.scale(job, 3 - turn % 2)
    undisturbed = service.submit(FAULTY, **spec | {"ranks": {"initial": 1}})
    is_equal = read_hash(service, job) == read_hash(service, undisturbed) is not None
    outcomes = [row["outcome"] for row in client.rows(job, "generations")]
    report.row("healthy job: generations, killed ranks", f"{len(outcomes)}, {outcomes.count('RANK_CRASH')}")
    alarms = outcomes.count("CORRUPTION")
    report.goal(f"no false alarm in {AUDITS:,} audited steps, undisturbed hash", alarms, is_equal and not alarms)


def wait_for_replay(service: Service, job: str, replay: Json) -> Json:
    """Return the report of a job's only replay."""
    service.client.wait(replay["id"])
    return service.client.replays(job)["items"][0]


def try_flip(service: Service, report: Report, seed: int) -> bool:
    """Flip one bit once. Return whether a verification on one rank finds its step and rank."""
    random = Random(seed)
    layout = LAYOUTS[seed % 3]
    for _ in range(10):
        rank = random.randrange(2)
        step = random.randint(1, 24)
        bit = random.randrange(23)
        fault = {"kind": "gradient", "hosts": [rank + 1], "step": step, "bits": 1 << bit, "once": True}
        service.client.wait(job := submit(service, 2, layout=layout, params={"fault": fault}))
        name = f"bit {bit} on rank {rank} in step {step}, {', '.join(layout) or 'data'}"
        is_equal = read_hash(service, job) == read_hash(service, run_undisturbed(service))
        if is_equal and service.client.diff(job, run_undisturbed(service))["step"] is None:
            report.row(name, "rounded away")
            continue
        found = wait_for_replay(service, job, service.client.verify(job, layout={})[0])
        report.row(name, f"step {found['differs_at']}, ranks {found['ranks']}")
        return (found["differs_at"], found["ranks"]) == (step, [rank])
    return False


def verify_flips(service: Service, report: Report) -> None:
    """Verify jobs with a single flip, and replay a step of a pipeline."""
    service.finish(job := submit(service, 4, layout={"stages": 4}, checkpoint={"keep_every": 10}))
    outcome = wait_for_replay(service, job, service.client.replay(job, 17, layout={}))["outcome"]
    report.goal(
        "a step of a four-rank pipeline replays bitwise identically on one rank", outcome, outcome == "confirmed"
    )
    run_undisturbed(service)
    with ThreadPoolExecutor(2) as pool:
        passes = [*pool.map(partial(try_flip, service, report), range(TRIALS))]
    count_passes(report, "verify finds the step and rank of a single flip", passes)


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


def compare_changes(service: Service, report: Report) -> None:
    """Compare changed jobs with an unchanged one. The program takes further params from its folder and from outside."""
    with tempfile.TemporaryDirectory() as scratch:
        code = shutil.copytree(FAULTY, Path(scratch, "code"))
        outside = Path(scratch, "outside.txt")
        paths = f"({str(outside)!r}, __file__ + '.txt')"
        header = "def build(ctx):\n"
        reads = f"{header}    for path in {paths}:\n        ctx.params.update(eval(open(path).read()))\n"
        source = (FAULTY / "program.py").read_text().replace(header, reads)
        passes = []

        def run(changes: Json) -> str:
            (code / "program.py").write_text(source.replace(*changes.pop("edit", ("", ""))))
            (code / "program.py.txt").write_text(changes.pop("file", "{}"))
            outside.write_text(changes.pop("outside", "{}"))
            service.finish(job := submit(service, 1, code, **changes))
            return job

        original = run({})
        for name, step, cause, changes in list_changes():
            found = service.client.diff(original, run(changes))
            causes = [each["kind"] for each in found["causes"]]
            report.row(f"changed: {name}", f"step {found['step']}: {', '.join(causes)}")
            passes.append(found["step"] == step and cause in causes)
    count_passes(report, "diff finds the step and cause of a change", passes)


SECTIONS = {"diff": compare_changes, "verify": verify_flips, "faults": inject_faults, "alarms": count_false_alarms}
