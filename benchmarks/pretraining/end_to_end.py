"""From real text to generated text with the `muster` commands, and the first losses compared with transformers'."""

import json
import math
import tempfile
from collections.abc import Sequence
from pathlib import Path

import numpy as np

from benchmarks.finetuning.workload import PEERS, TIMEOUT
from benchmarks.peers.torch_run import run_torch
from benchmarks.pretraining.small_qwen import Workload, prepare_workload, run_job
from benchmarks.report import Json, Report
from benchmarks.service import run_cli, running
from workers.data.mixture import create_mixture
from workers.recipes.finetune.settings import read_params
from workers.tokens.dataset import load_dataset
from workers.tokens.pinning import JobFiles

CORES = 2
OPTIONS = "--tokens", "500K", "--ranks", str(CORES)
COMPARED_STEPS = 20
TOLERANCE = 1e-4
COOLDOWN_STEPS = 6
PROMPT = "The number of"
NEW_TOKENS = 16
REPETITION_PENALTY = 100.0
"""Without it, so small a model repeats one frequent token, as a wrong export might too."""


def measure(report: Report, options: Sequence[str] = OPTIONS) -> None:
    """Tokenize, pretrain with the default options, branch a cooldown, export and generate."""
    with tempfile.TemporaryDirectory(prefix="muster-pretrain-") as name, running(CORES) as service:
        folder = Path(name)
        workload = prepare_workload(service, folder)
        job = workload.pretrain(*options)
        branch = run_job(service, "branch", job, "--cooldown", str(COOLDOWN_STEPS))
        run_cli(service.home, "export", branch, str(folder / "model"), "--format", "hf")
        answer = generate_text(workload, folder / "model")
        compare_validation(workload, job, branch, report)
        losses = [*workload.read_metric(job, "loss").values()][:COMPARED_STEPS]
        spec = service.client.job(job)["spec"]
        export_initial_weights(workload, folder / "initial")
        reference = run_reference(spec, folder)

    report.figures["end_to_end"] = {"losses": losses, "reference": reference["losses"], "completion": answer}
    report.row(f"loss of step {COMPARED_STEPS}", f"{losses[-1]:.6f}", f"{reference['losses'][-1]:.6f}", "")
    error = float(np.abs(np.subtract(losses, reference["losses"])).max())
    report.goal(f"the first {COMPARED_STEPS} losses within {TOLERANCE:g} of transformers'", error, error <= TOLERANCE)
    is_equal = bool(answer) and answer == reference["completion"]
    report.goal("muster generate continues a text as transformers does with the export", repr(answer), is_equal)


def generate_text(workload: Workload, model: Path) -> str:
    """Return the greedy continuation of PROMPT."""
    prompts = model.with_name("prompts.txt")
    prompts.write_text(f"{PROMPT}\n", encoding="utf-8")
    options = "--max-new-tokens", str(NEW_TOKENS), "--repetition-penalty", str(REPETITION_PENALTY), "--json"
    return json.loads(run_cli(workload.service.home, "generate", str(model), str(prompts), *options))["answer"]


def compare_validation(workload: Workload, job: str, branch: str, report: Report) -> None:
    """Check that the branch has learned each source."""
    gains = []
    for name in workload.sources:
        initial = workload.read_metric(job, f"eval_loss/{name}")[0]
        *_, final = workload.read_metric(branch, f"eval_loss/{name}").values()
        report.row(f"validation loss of {name}, after the branch and at the start", final, initial, final / initial)
        gains.append(initial - final)
    is_met = len(gains) >= 2 and min(gains) > 0
    report.goal("a cooldown branch lowers the validation loss of each of at least two sources", min(gains), is_met)


def export_initial_weights(workload: Workload, folder: Path) -> None:
    """Export a job of the same seed after its first step, whose learning rate is 0."""
    job = workload.pretrain("--steps", "1", "--warmup", "1", "--validation-samples", "0", "--length", "16")
    run_cli(workload.service.home, "export", job, str(folder), "--format", "hf")


def run_reference(spec: Json, folder: Path) -> Json:
    """Train with transformers on the tokens of the job's first batches, and generate with the export."""
    params = read_params(spec["params"])
    options = {"length": params.length, "validation": params.validation_samples}
    sources = {name: load_dataset(JobFiles({}), files, **options) for name, files in params.sources.items()}
    batch = spec["shards"] * spec["shard_batch"]
    stream = create_mixture(sources, params.weights, params.phases, batch=batch, seed=spec["seed"], shuffle=True).train
    samples = (stream[position] for position in range(COMPARED_STEPS * batch))
    tokens = np.array([[*ids, labels[-1]] for ids, _, labels in samples])
    np.save(folder / "batches.npy", tokens.reshape(COMPARED_STEPS, batch, -1))

    steps = spec["steps"]
    lengths = {"warmup": params.warmup, "cooldown": params.cooldown}
    schedule = {name: math.ceil(value * steps if value < 1 else value) for name, value in lengths.items()}
    job = {
        "initial": str(folder / "initial"),
        "batches": str(folder / "batches.npy"),
        "end_token": next(iter(sources.values())).end_token,
        "schedule": schedule | {"learning_rate": params.learning_rate, "steps": steps},
        "z_loss": params.z_loss,
        "completion": {
            "folder": str(folder / "model"),
            "prompt": PROMPT,
            "count": NEW_TOKENS,
            "penalty": REPETITION_PENALTY,
        },
    }
    return run_torch(str(PEERS / "pretrain_reference.py"), 1, [f"--job={json.dumps(job)}"], TIMEOUT)
