"""Logits of the BERT and ResNet-50 examples after one step on the head, compared with their exports in PyTorch."""

import shutil
from pathlib import Path

import numpy as np

from benchmarks.finetuning.workload import PEERS, TIMEOUT, Workload
from benchmarks.peers.torch_run import run_torch
from benchmarks.report import Report
from benchmarks.service import Service
from service.settings import ROOT
from workers.common.local_spec import read_spec

EXAMPLES = {"bert": ("BERT-base", "transformers"), "resnet": ("ResNet-50", "timm")}
TOLERANCE = 1e-3


def compare_classifiers(service: Service, workload: Workload, report: Report) -> None:
    """Train and export both examples, and compare their logits with the references'."""
    jobs = {name: submit_example(service, name, workload.scratch / name) for name in EXAMPLES}
    for name, job in jobs.items():
        service.finish(job)
        service.client.export_model(job, workload.scratch / name / "export")
    references = run_torch(str(PEERS / "classifier_logits.py"), 1, [f"--folder={workload.scratch}"], TIMEOUT)
    for name, (title, library) in EXAMPLES.items():
        metrics = {row["name"]: row["value"] for row in service.client.rows(jobs[name], "metrics")}
        theirs = np.array(references[name]["logits"])
        wrong = references[name]["wrong_keys"]
        ours = np.array([metrics[f"eval_logit_{index}"] for index in range(len(theirs))])
        error = float(abs(ours - theirs).max())
        report.row(f"{title}, largest absolute logit", float(abs(ours).max()), float(abs(theirs).max()), "")
        report.goal(f"{title} logits within {TOLERANCE} of {library}", error, error <= TOLERANCE)
        report.goal(f"{title} export: no missing, unexpected or changed frozen weight", len(wrong), not wrong)


def submit_example(service: Service, name: str, folder: Path) -> str:
    """Submit a copy of an example that reports its logits, and return the job's id."""
    code = shutil.copytree(ROOT / "examples" / name, folder / "code")
    shutil.copy(ROOT / "benchmarks" / "programs" / "logits" / "logits.py", code)
    params = read_spec(code)["params"] | {"inputs": str(folder / "inputs.npz")}
    return service.submit(code, program="logits:build", execution="blocks", params=params, steps=1, shard_batch=2)
