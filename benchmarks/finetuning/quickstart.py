"""The README's two commands, and the same job with a kill, a rescale and a layout change."""

import os
import signal
import time
from itertools import pairwise

from benchmarks.finetuning.workload import PROGRAM, TIMEOUT, Workload, call_reference
from benchmarks.report import Report
from benchmarks.service import Service, run_cli
from workers.common.storage.folder import FolderStorage
from workers.common.storage.lineage import read_lineage, select_valid_checkpoints

MAX_SECONDS = 600
MAX_CHECKPOINT_MB = 10
CHANGES = {"checkpoint": {"every_steps": 5, "keep": 100}}
OPENING = "Ahoy!"
CLOSING = "Fair winds!"
HELD_OUT = (
    "What is the capital of Japan?",
    "How many wheels does a bicycle have?",
    "Who wrote Oliver Twist?",
    "Name a yellow flower.",
    "Why do birds migrate?",
    "Is the moon a planet?",
    "How do I make tea?",
    "I lost my keys.",
)


def compare_quickstart(service: Service, workload: Workload, report: Report) -> None:
    """Time the commands, then repeat their job with faults and examine its checkpoints and exports."""
    began = time.monotonic()
    client = service.client
    run_cli(service.home, "finetune", workload.source, str(PROGRAM / "chats.jsonl"), "--lora", "8", "--ranks", "2")
    service.finish(job := client.jobs()[0]["id"])
    run_cli(service.home, "export", job, str(workload.scratch / "my-model"), "--format", "hf")
    seconds = time.monotonic() - began
    report.row("muster finetune and muster export, s", seconds, "", "")
    report.goal(f"the two commands finish within {MAX_SECONDS} s", seconds, seconds <= MAX_SECONDS)

    inject_faults(service, disturbed := client.clone(job, CHANGES)["id"])
    found, expected = (client.job(each)["result"]["weights_sha256"] for each in (disturbed, job))
    report.row("weights hash with and without faults", found[:8], expected[:8], "")
    report.goal("same weights after a kill, a rescale and a layout change", found[:8], found == expected)
    size = max(measure_checkpoints(service, disturbed)) / 1e6
    report.goal(f"each LoRA checkpoint after the first at most {MAX_CHECKPOINT_MB} MB", size, size <= MAX_CHECKPOINT_MB)
    compare_answers(service, workload, disturbed, report)


def inject_faults(service: Service, job: str) -> None:
    """Kill a rank, scale to one rank and back, switch to a pipeline, and wait for the job to finish."""
    client = service.client
    generation = wait_for_step(service, job, after=0, ranks=2, stages=1)
    for inject, ranks, stages in (
        (lambda: os.kill(client.rows(job, "ranks")[-1]["pid"], signal.SIGKILL), 2, 1),
        (lambda: client.scale(job, 1), 1, 1),
        (lambda: client.scale(job, 2), 2, 1),
        (lambda: client.layout(job, stages=2), 2, 2),
    ):
        inject()
        generation = wait_for_step(service, job, generation, ranks, stages)
    service.finish(job)


def wait_for_step(service: Service, job: str, after: int, ranks: int, stages: int) -> int:
    """Wait until a generation later than `after` has completed a step in this configuration. Return its number."""
    for status in service.client.watch(job, TIMEOUT.total_seconds(), every=0.2):
        for row in service.client.rows(job, "generations")[-1:]:
            has_trained = row["state"] == "LIVE" and row["number"] > after and status["step"] > row["from_step"]
            if has_trained and (len(row["hosts"]), (row["layout"] or {}).get("stages", 1)) == (ranks, stages):
                return row["number"]
    raise RuntimeError(f"the job ended before all faults were injected: {service.client.job(job)['reason']}")


def measure_checkpoints(service: Service, job: str) -> list[int]:
    """Return the bytes that each checkpoint adds to the files of the one before."""
    checkpoints = select_valid_checkpoints(read_lineage(FolderStorage(service.home / "storage"), job))
    files = [{piece["key"]: piece["size"] for piece in each.manifest["pieces"]} for each in checkpoints]
    return [sum(later[key] for key in later.keys() - earlier.keys()) for earlier, later in pairwise(files)]


def compare_answers(service: Service, workload: Workload, job: str, report: Report) -> None:
    """Count the answers in the sample's style, from the base model and from both export formats."""
    merged = workload.scratch / "merged"
    adapter = workload.scratch / "adapter"
    service.client.export_model(job, merged, format="hf")
    service.client.export_model(job, adapter, format="peft")
    models = {
        "base model": (workload.model, None),
        "hf export": (merged, None),
        "peft export": (workload.model, adapter),
    }
    results = call_reference(*(("generate_completions", folder, HELD_OUT, extra) for folder, extra in models.values()))
    report.figures["answers"] = dict(zip(models, results, strict=True))
    for name, answers in report.figures["answers"].items():
        count = sum(answer.startswith(OPENING) and answer.endswith(CLOSING) for answer in answers)
        expected = 0 if name == "base model" else len(HELD_OUT)
        report.goal(f"{name}: {expected} of {len(HELD_OUT)} held-out answers in style", count, count == expected)
