"""Content for the web UI: months of usage, jobs in every state, anomalies, sweeps, and pretraining with a branch.

The real reconciler runs the short jobs on the fake cluster. Long histories are stored directly.
"""

import math
from dataclasses import dataclass, replace
from datetime import timedelta
from random import Random

import sqlalchemy as sa

from service.control.lifecycle.draft import Decision
from service.control.state.job import GenerationState, Host, HostState, Phase
from service.control.state.observation import Node
from service.store import tables as t
from service.store.tables.accounting import usage_records
from tests.support.api.ended_jobs import execute, submit
from tests.support.builders import live
from tests.support.fakes.world import World
from workers.common.messages.reason import Reason
from workers.common.wire.reports import Record

DAYS = 120
STEPS = 300
STEP_SECONDS = 20
SKIPPED_STEP = 60
ROLLBACKS = {130: 100, 234: 200}
"""The step that each rollback returns to, by its bad step."""
SPIKE = 900.0
ONE_RANK = {"initial": 1, "min": 1, "max": 1}
ENDLESS = {"steps": 1_000_000, "checkpoint": {"every_steps": 10, "every_seconds": 0}}
PARAMS = {"learning_rate": 3e-4, "optimizer": {"name": "adamw", "weight_decay": 0.01}, "model": "<b>模型</b>/bert-base"}
ODD_SOURCE = '代码 <img src=x> "c++" & %{y}'
WEIGHTS = {
    "web/en": 40,
    ODD_SOURCE: 25,
    "中文百科": 15,
    "math": 8,
    "books": 5,
    "papers": 3,
    "law": 2,
    "news": 1.5,
    "poems": 0.5,
}
STEP_TOKENS = 4096 * 1024 * 1000
BRANCH_STEP = 200
COOLDOWN_STEPS = 40


@dataclass(frozen=True)
class Content:
    """The ids of the jobs and sweeps, by their state."""

    jobs: dict[str, str]
    sweeps: dict[str, str]


def populate(site) -> Content:
    """Fill the database of a `tests.e2e.web.test_team_pages.Site`."""
    store_usage(site.bench)
    jobs = {"rolled_back": store_rolled_back_job(site), "diverged": store_diverged_job(site)}
    jobs |= store_pretraining_jobs(site)
    site.run.world = World(site.run.world.storage, site.run.random, {"a": 4.0, "b": 4.0})
    sweeps = {"finished": run_sweep(site)}
    jobs |= start_jobs(site)
    sweeps["waiting"] = submit_sweep(site, "wide-models", {"shard_batch": [4, 8, 16]}, resources={"cpu": 64})
    site.reconcile(4)
    return Content(jobs, sweeps)


def store_usage(bench) -> None:
    """Store the reservations of jobs that were deleted long ago, and a cluster that has grown."""
    random = Random(1)
    rows = []
    for day in range(1, DAYS):
        team, owner = random.choice([("vision", "alice"), ("vision", "bob"), ("nlp", "carol")])
        started = (bench.now - timedelta(days=day)).timestamp()
        row = {"job": f"old{day}", "host": 1, "job_name": f"实验-{day}", "team": team, "owner": owner}
        row |= {"started": started, "ended": started + 3600 * random.uniform(1, 23)}
        amounts = {"CPU": random.randint(1, 4), "memory": random.randint(1, 16) << 30, "NPU": random.randint(1, 2)}
        rows += [row | {"resource": resource, "amount": amount} for resource, amount in amounts.items()]
    execute(bench, sa.insert(usage_records).values(rows))
    for days, cpus in ((DAYS, 4.0), (20, 8.0)):
        nodes = [Node("a", "node-a", {"CPU": cpus})]
        bench.backend.capacity_history.record_nodes(nodes, bench.now - timedelta(days=days))


def compute_metrics(step: int, random: Random) -> dict[str, float]:
    loss = 0.2 + 2.2 * math.exp(-step / 70)
    metrics = {"loss": loss * random.uniform(0.9, 1.1), "gradient_norm": random.uniform(0.8, 1.3)}
    if step % 50 == 0:
        metrics |= {"eval_loss": loss * 1.1, "eval_accuracy": 1 - loss / 3}
    return metrics


def list_anomalies() -> dict[int, Reason]:
    facts = {"why": Reason.of("anomaly_loss_spike", value="900", limit="12"), "samples": "train.jsonl:17"}
    skipped = {SKIPPED_STEP: Reason.of("anomaly_skipped", step=SKIPPED_STEP, **facts)}
    return skipped | {
        step: Reason.of("anomaly_rolled_back", step=step, kept=kept, first=kept + 1, **facts)
        for step, kept in ROLLBACKS.items()
    }


def store_rolled_back_job(site) -> str:
    """Store a succeeded job with a skipped step, two rollbacks, a rank failure, its replacement and a pause."""
    labels = {"study": "warmup", "keep": ""}
    fields = {"steps": STEPS, "params": PARAMS, "labels": labels, "on_anomaly": "rollback"}
    job = submit(site.bench, by=site.alice, name="bert-finetune", **fields)
    random = Random(2)
    anomalies = list_anomalies()
    metrics = {step: compute_metrics(step, random) for step in range(1, STEPS + 1)}
    for step in anomalies:
        metrics[step] |= {"loss": SPIKE, "gradient_norm": SPIKE}
    result = {"weights_sha256": "3f9a" * 16, "evaluation": {}}
    result["step_counts"] = {"applied": 235, "skipped": 3, "overflowed": 0, "rolled_back": 62}
    result["best"] = {"step": STEPS, "metric": "eval_loss", "value": metrics[STEPS]["eval_loss"]}
    extent = {"first": 1, "last": 3, "count": 12, "layout": "tensor=1"}
    verdict = Reason.all(
        [Reason.of("conformance_passed_graph", **extent), Reason.of("conformance_updates_agree", count=3)]
    )
    result["conformance"] = [{"layout": "dp", "outcome": "passed", "text": verdict, "text_parts": verdict.parts}]
    periods = [((1, 2), 80, "RANK_CRASH"), ((1,), 90, "RESCALE"), ((1, 3), 260, "PAUSED"), ((4, 5), STEPS, "FINISHED")]
    end = {"phase": Phase.SUCCEEDED, "result": result, "reason": Reason.of("done")}
    records = [Record("anomaly", 1, step, str(text), 0.0, text.parts) for step, text in anomalies.items()]
    records += [Record("checkpoint", 1, 100 * number, "", float(number)) for number in (1, 2, 3)]
    note = Reason.of("heard_note_rates", rates=400, steps=STEPS)  # stored in the words of release 0.4.0
    records.append(Record("note", 1, 0, note.replace("global_batch_size", "shards × shard_batch"), 0.0, note.parts))
    store_history(site.bench, job, periods, metrics, records, end)
    return job


def store_diverged_job(site) -> str:
    """Store a failed job of an earlier release, which sampled the gradient norm, and whose loss ends in NaN."""
    job = submit(site.bench, by=site.bob, name="bert-high-lr", steps=STEPS, params=PARAMS | {"learning_rate": 0.1})
    random = Random(3)
    metrics = {step: compute_metrics(step, random) for step in range(1, 171)}
    for step in metrics.keys() - {1, 50, 100, 150}:
        del metrics[step]["gradient_norm"]
    metrics[169]["loss"] = math.inf
    metrics[170]["loss"] = math.nan
    error = "FloatingPointError: the loss is not finite"
    frame = '  File "/work/code-0a1b/program.py", line 41, in construct\n    check(loss)'
    failure = {"kind": "USER", "text": error, "step": 170, "traceback": f"Traceback:\n{frame}\n{error}"}
    end = {"phase": Phase.FAILED, "failure": failure, "reason": error}
    store_history(site.bench, job, [((1, 2), 170, "USER")], metrics, [], end)
    return job


def compute_pretraining_metrics(step: int, cooled: float, random: Random) -> dict[str, float]:
    """`cooled` is the completed fraction of a cooldown."""
    loss = 2.4 + 4 / (1 + step / 12) - 0.4 * cooled
    metrics = {"loss": loss * random.uniform(0.98, 1.02), "learning_rate": 3e-4 * (1 - cooled)}
    metrics |= {"tokens": STEP_TOKENS, "tokens_trained": step * STEP_TOKENS}
    metrics |= {"tokens_per_second": 6.4e5 * random.uniform(0.97, 1), "mfu": 0.35 * random.uniform(0.97, 1)}
    if step % 20 == 0:
        metrics["eval_loss"] = loss
        for index, (name, weight) in enumerate(WEIGHTS.items()):
            metrics[f"eval_loss/{name}"] = loss * (0.8 + index / 20)
            metrics[f"source_share/{name}"] = weight / 100
            metrics[f"source_epochs/{name}"] = step * (1 + index) / 1000
            metrics[f"source_tokens/{name}"] = step * STEP_TOKENS * weight / 100
    return metrics


def store_pretraining_jobs(site) -> dict[str, str]:
    """Store a job with a mixture of nine sources, and a cooldown that branches from it."""
    random = Random(4)
    params = {"objective": "pretrain", "schedule": "wsd"}
    trunk = submit(site.bench, by=site.alice, name="qwen3-8b-trunk", steps=STEPS, params=params)
    branch = submit(site.bench, by=site.alice, name="qwen3-8b-cooldown", steps=STEPS, params=params)
    spec = site.alice.get(f"/v1/jobs/{branch}").json()["spec"]
    spec |= {"steps": BRANCH_STEP + COOLDOWN_STEPS, "start_from": {"job": trunk, "step": BRANCH_STEP}}
    execute(site.bench, sa.update(t.jobs).filter_by(id=branch).values(spec=spec))
    for job, start, last in ((trunk, 0, STEPS), (branch, BRANCH_STEP, spec["steps"])):
        cooled = {step: (step - start) / COOLDOWN_STEPS if start else 0 for step in range(start + 1, last + 1)}
        metrics = {step: compute_pretraining_metrics(step, fraction, random) for step, fraction in cooled.items()}
        latest = {name: value for name, value in metrics[last].items() if not name.startswith("source_")}
        end = {"phase": Phase.SUCCEEDED, "result": {"weights_sha256": "7c" * 32}, "reason": Reason.of("done")}
        end |= {"steps_total": last, "metrics": latest | {"token_budget": last * STEP_TOKENS}}
        store_history(site.bench, job, [((1, 2), last, "FINISHED")], metrics, [], end)
    return {"trunk": trunk, "branch": branch}


def store_history(bench, job, periods, metrics, records, end) -> None:
    """Store a job's end, after one generation per period of (hosts, last step, outcome). `metrics` are by step."""
    stores = bench.lead()
    stores.jobs.show_nodes([Node(name, f"node-{name}", {"CPU": 4.0}) for name in "ab"], bench.now)
    time = bench.now - timedelta(days=2)
    step = min(metrics) - 1
    previous_hosts = ()
    for number, (hosts, last, outcome) in enumerate(periods, 1):
        is_in_place = bool(set(hosts) & set(previous_hosts))
        time += timedelta(hours=0 if is_in_place else 1)
        ended = time + timedelta(seconds=STEP_SECONDS * (last - step))
        generation = live(number, hosts, planned_at=time, live_at=time, from_step=step, is_in_place=is_in_place)
        generation = replace(generation, state=GenerationState.ENDED, ended_at=ended, ended_step=last, outcome=outcome)
        known = stores.jobs.load(job)
        latest = {name: value for values in metrics.values() for name, value in values.items()}
        latest = {name: value if math.isfinite(value) else str(value) for name, value in latest.items()}
        state = replace(known.snapshot.job, generation=number, step=last, steps_total=STEPS, samples=32 * last)
        state = replace(state, **{"metrics": latest} | (end if number == len(periods) else {}))
        launched = tuple(Host(each, number, "a", HostState.GONE) for each in hosts if each not in previous_hosts)
        stores.jobs.commit(known, Decision(state, generation, (*known.snapshot.hosts, *launched)), ended)
        points = [
            Record("metric", number, at + 1, *item) for at in range(step, last) for item in metrics[at + 1].items()
        ]
        stores.bulk.keep(job, points, ended)
        time = ended
        step = last
        previous_hosts = hosts
    stores.bulk.keep(job, records, time)
    stores.bulk.take(job, 1, 1, [Record("line", 1, 1, "加载数据 <b>train.jsonl</b>", time.timestamp())], time)


def submit_sweep(site, name, space, **spec) -> str:
    base = {"name": name, "program": "program:build", "bundle": site.bench.upload(), "shard_batch": 8, "steps": 4}
    body = {"job": base | {"ranks": ONE_RANK} | spec, "space": space, "metric": "loss"}
    answer = site.alice.post("/v1/sweeps", json=body | {"method": "halving", "rungs": 2, "factor": 2})
    assert answer.status_code == 201, answer.text
    return answer.json()["id"]


def run_sweep(site) -> str:
    """Run a halving sweep to its end. One trial raises an exception."""
    sweep = submit_sweep(site, "lr-search", {"params.loss": [0.5, 2.0, 30.0], "params.optimizer": ["adamw", "sgd"]})
    site.run.world.bugs[site.alice.get(f"/v1/sweeps/{sweep}").json()["trials"][-1]["jobs"][0]] = 1
    for _ in range(60):
        site.reconcile(4)
        if site.alice.get(f"/v1/sweeps/{sweep}").json()["phase"] == "SUCCEEDED":
            copy_latest_losses(site, sweep)
            return sweep
    raise AssertionError("the sweep did not end")


def copy_latest_losses(site, sweep) -> None:
    """Put each trial's last loss into its status, which fake ranks do not report."""
    for job in site.alice.get("/v1/jobs", params={"sweep": sweep}).json()["jobs"]:
        points = site.alice.get(f"/v1/jobs/{job['id']}/metrics?name=loss").json()["items"]
        metrics = {point["name"]: point["value"] for point in points}
        execute(site.bench, sa.update(t.jobs).filter_by(id=job["id"]).values(metrics=metrics))


def start_jobs(site) -> dict[str, str]:
    """Start a job that loses a rank and trains on, one that fails, one that fits no node, and a cancelled script."""
    bench = site.bench
    script = dict.fromkeys(("program", "shards", "shard_batch", "steps")) | {"script": "program.py --rate 0.1"}
    jobs = {
        "running": submit(bench, by=site.alice, name="qwen3-lora-rank-16-warmup-cosine", params=PARAMS, **ENDLESS),
        "failed": submit(bench, by=site.carol, team="nlp", name="情感分类", ranks=ONE_RANK),
        "waiting": submit(bench, by=site.bob, name="resnet-large", resources={"cpu": 64}, priority="low"),
        "script": submit(bench, by=site.bob, name="train-script", ranks=ONE_RANK, **script),
    }
    site.run.world.bugs[jobs["failed"]] = 2
    site.bob.post(f"/v1/jobs/{jobs['script']}/cancel").raise_for_status()
    site.reconcile(12)
    site.run.world.kill_rank(max(name for name in site.run.world.hosts if name.job == jobs["running"]))
    site.reconcile(12)
    return jobs
