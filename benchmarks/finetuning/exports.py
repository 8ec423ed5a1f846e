"""The exports of every family's small test model, loaded in transformers and peft."""

import json
from pathlib import Path

from benchmarks.finetuning.workload import PEERS, PROGRAM, TIMEOUT, Workload
from benchmarks.peers.torch_run import run_torch
from benchmarks.report import Json, Report
from benchmarks.service import Service
from service.settings import ROOT

FIXTURES = ROOT / "tests" / "numerics" / "finetune"
DATA = str(FIXTURES / "tokens.jsonl")
TOLERANCE = 1e-4
MIN_CHANGE = 0.01
SPEC = {"execution": "eager", "steps": 3, "shards": 1, "shard_batch": 2}
PARAMS = {"data": DATA, "validation_data": DATA, "length": 141, "pack": True, "learning_rate": 0.02, "warmup": 0}
PARAMS |= {"lora": 3, "lora_targets": "all-linear", "lora_head": True, "parts": 2}


def compare_exports(service: Service, workload: Workload, report: Report) -> None:
    """Train each model with LoRA and its head, and compare its exports with the job's last evaluation."""
    jobs = {model: service.submit(PROGRAM, **SPEC, params=PARAMS | {"model": str(model)}) for model in list_models()}
    cases = [export_job(service, job, model, workload.scratch / "exports" / model.name) for model, job in jobs.items()]
    arguments = [f"--cases={json.dumps(cases)}", f"--data={DATA}"]
    results = run_torch(str(PEERS / "export_loading.py"), 1, arguments, TIMEOUT)["results"]
    report.figures["exports"] = {model.name: found for model, found in zip(jobs, results, strict=True)}
    for name, found in report.figures["exports"].items():
        if found["change"] < MIN_CHANGE:
            raise RuntimeError(f"training changed the logits of {name} too little to test its exports")
    subject = f"exports of {len(jobs)} small models"
    for key, goal in (("bad_keys", "no missing or unexpected key"), ("misrounded", "bf16 is rounded as in PyTorch")):
        count = sum(len(found[key]) for found in results)
        report.goal(f"{subject}: {goal}", count, not count)
    for key, goal in (("loss_error", "Muster's evaluation loss"), ("logits_error", "equal fp64 logits in peft")):
        errors = [found[key] for found in results]
        report.goal(f"{subject}: {goal}, within {TOLERANCE:g}", max(errors), all(item <= TOLERANCE for item in errors))


def list_models() -> list[Path]:
    """Return the folders of the test models."""
    return sorted(path.parent for path in FIXTURES.glob("*/config.json"))


def export_job(service: Service, job: str, model: Path, folder: Path) -> Json:
    """Wait for a job, write its exports, and return the arguments of `check_exports` in peers/export_loading.py."""
    service.finish(job)
    service.client.export_model(job, folder / "hf")
    service.client.export_model(job, folder / "bf16", dtype="bf16")
    service.client.export_model(job, folder / "peft", "peft")
    loss = service.client.rows(job, "metrics", name="eval_loss")[-1]["value"]
    return {"base": str(model), "folder": str(folder), "loss": loss}
