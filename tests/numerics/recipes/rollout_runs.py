"""GRPO runs of tiny models: the sampler's mismatch, and hashes across layouts and faults."""

import hashlib
import json
import os
import random
import signal
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.numerics.finetune.rollouts import FAMILIES, PROMPTS, describe_job
from tests.support.fork_servers import SERVERS
from tests.support.ranks.runs import train
from workers.common.local_spec import read_spec
from workers.common.storage.checkpoints.verifying import find
from workers.common.storage.folder import FolderStorage
from workers.common.wire.reports import Record, Result
from workers.local import LocalRun, run_local
from workers.recipes.finetune import FOLDER

Json = dict[str, Any]
MAX_MISMATCH = 1e-5
MAX_STEPS = 10_000
LAYOUTS: Mapping[str, tuple[int, Json]] = {
    "one rank": (1, {}),
    "three replicas": (3, {}),
    "tensor and pipeline parallelism": (4, {"tensor": 2, "stages": 2}),
    "interleaved stages with ZeRO-1": (4, {"stages": 2, "schedule": "interleaved", "optimizer": 2}),
    "ZeRO-3": (2, {"weights": 2}),
}
"""The ranks and the layout of each undisturbed run."""
SAMPLER_METRICS = ("entropy", "sampler_mismatch", "eval_entropy")


@dataclass(frozen=True)
class Hashes:
    """A run's results."""

    weights: str
    sampler: str
    """Covers the log-probabilities of all completions, and the sampler's metrics in every attempt at a step."""


def hash_run(result: Result, records: Iterable[Record], scratch: Path) -> Hashes:
    """Return the hashes of a finished run."""
    files = sorted((scratch / "storage").glob("**/rewards/*/*.json"))
    if not files:
        raise RuntimeError(f"no rewards are stored in {scratch}")
    batches = [(path.parent.name, *item) for path in files for item in json.loads(path.read_bytes()).items()]
    digests = sorted((step, f"{name}.json", record["log_probabilities"]) for step, name, record in batches)
    metrics = sorted({(each.step, each.name, each.value) for each in records if each.name in SAMPLER_METRICS})
    return Hashes(result.weights_sha256, hashlib.sha256(repr((digests, metrics)).encode()).hexdigest())


def run_undisturbed(fields: Json, ranks: int, scratch: Path) -> Hashes:
    """Train to completion."""
    run = run_local(read_spec(FOLDER) | fields, FOLDER, ranks, scratch, servers=SERVERS)
    return hash_run(run.result, run.records, scratch)


def run_disturbed(
    fields: Json, scratch: Path, kills: int, last: tuple[int, Json] = (1, {}), seed: int = 0
) -> dict[str, Hashes]:
    """Return the hashes of a job with faults, and of the same steps without any.

    One of two ranks is killed and replaced at seeded times. After the first kill, the survivor trains alone for a step.
    Then both are killed, and the job finishes with the `last` ranks and layout. Its length follows from how far it has
    come by then, so it cannot end before its faults.
    """
    fields = fields | {"params": fields["params"] | {"schedule": "constant"}, "checkpoint": {"every_steps": 2}}
    first = LocalRun(read_spec(FOLDER) | fields | {"steps": MAX_STEPS}, FOLDER, 2, scratch, SERVERS)
    try:
        _inject_faults(first, kills, random.Random(seed))
    finally:
        first.end()
    fields["steps"] = max(int(path.stem) for path in scratch.glob("storage/**/rollouts/*.json")) + 2
    second = LocalRun(read_spec(FOLDER) | fields | {"layout": last[1]}, FOLDER, last[0], scratch, SERVERS)
    second.below = find(FolderStorage(scratch / "storage"), "local", None).number + 1
    try:
        second.wait_all(("ready",))
        second.send_plan(1)
        second.wait_all(("finished",), 1)
    finally:
        second.end()
    report = second.ranks[0].report
    if report.result is None or report.restored is None or not report.restored.step:
        raise RuntimeError("the job did not restart from a checkpoint")
    records = (each for rank in first.ranks + second.ranks for each in rank.records)
    disturbed = hash_run(report.result, records, scratch)
    return {"with faults": disturbed, "undisturbed": run_undisturbed(fields, 1, scratch / "undisturbed")}


def _inject_faults(run: LocalRun, kills: int, rng: random.Random) -> None:
    hosts = [0, 1]
    generation = 1
    run.wait_all(("ready",))
    run.send_plan(generation)
    for kill in range(kills):
        _wait_within_step(run, hosts[0], rng.random() * _wait_for_step(run, hosts, generation))
        os.kill(run.ranks[hosts.pop(rng.randrange(2))].report.pid, signal.SIGKILL)
        run.wait_all(("parked",), generation, hosts)
        newcomer = run.add()
        run.wait_all(("ready",), 0, [newcomer])
        if kill == 0:
            generation += 1
            run.send_plan(generation, hosts)
            _wait_for_step(run, hosts, generation)
        hosts.append(newcomer)
        generation += 1
        run.send_plan(generation, hosts)
    _wait_for_step(run, hosts, generation)


def _wait_for_step(run: LocalRun, hosts: Sequence[int], generation: int) -> float:
    """Wait until a generation has applied a step, and return the seconds that this took."""
    run.wait_all(("training", "evaluating"), generation, hosts)
    began = time.monotonic()
    rank = run.ranks[hosts[0]]
    with run.changed:
        run.changed.wait_for(lambda: rank.report.applied > rank.report.entered or rank.report.failure or rank.exit)
    return time.monotonic() - began


def _wait_within_step(run: LocalRun, host: int, seconds: float) -> None:
    """Wait, but not beyond the present step. A generation's first step can take as long as many others."""
    rank = run.ranks[host]
    applied = rank.report.applied
    with run.changed:
        run.changed.wait_for(lambda: rank.report.applied > applied, seconds)


def measure_mismatch(folder: Path, model: str) -> list[float]:
    """Return the mean mismatch in each of two steps. Every other family trains with LoRA.

    One prompt takes two passes, and the cache grows. Sequences end at different times, and leave their batch.
    """
    prompts = [[{"role": "user", "content": "a long one? " * 25}], *PROMPTS[:3]]
    params = {"temperature": 1.3, "max_completion_length": 30, "config": {"max_position_embeddings": 512}}
    params |= {"lora": 3, "lora_targets": "all-linear"} if FAMILIES.index(model) % 2 else {}
    run = train(FOLDER, 1, folder, **describe_job(folder, model, params, prompts, steps=2))
    return [record.value for record in run.records if record.name == "sampler_mismatch"]
