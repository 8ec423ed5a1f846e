"""Logits, losses and peak memory of the fine-tuning program, compared with transformers and peft."""

import multiprocessing
import shutil
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from functools import partial
from pathlib import Path

import numpy as np

from benchmarks.finetuning.single_rank import measure_job
from benchmarks.finetuning.workload import PROGRAM, SEED, Workload, call_reference
from benchmarks.report import Json, Report
from benchmarks.service import Service
from workers.common.local_spec import validate, work_of

STEPS = 20
TOLERANCE = 1e-3
MAX_MEMORY_RATIO = 0.8
SPEC = {"program": "program:build", "execution": "blocks", "seed": SEED, "steps": STEPS, "shards": 2, "shard_batch": 1}
COMMON = {"data": "chats.jsonl", "pack": True, "warmup": 2, "weight_decay": 0.01}
FULL = COMMON | {"lora": 0, "learning_rate": 1e-4}
LORA = COMMON | {"lora": 8, "learning_rate": 1e-3}
SIZES = {"vocab_size": 49152, "hidden_size": 48, "intermediate_size": 100, "num_hidden_layers": 2}
SIZES |= {"num_attention_heads": 6, "num_key_value_heads": 2}
RANDOM_MODELS: dict[str, Json] = {"Qwen2": {"tie_word_embeddings": True}, "Qwen3": {"head_dim": 16}}


def compare_parity(service: Service, workload: Workload, report: Report) -> None:
    """Train each case in both frameworks. Nothing is timed, so they run concurrently."""
    cases = create_cases(workload)
    inputs = [(params, workload.scratch / f"inputs-{index}.npz") for index, params in enumerate(cases.values())]
    with ThreadPoolExecutor(1) as pool:
        references = pool.submit(run_references, inputs)
        runs = [measure_job(service, partial(service.submit, PROGRAM, **SPEC, params=each)) for each in cases.values()]
    for name, run, reference in zip(cases, runs, references.result(), strict=True):
        loss_error = float(np.abs(np.subtract(run.losses, reference["losses"])).max())
        report.row(f"{name}: loss of step {STEPS}", f"{run.losses[-1]:.5f}", f"{reference['losses'][-1]:.5f}", "")
        for what, error in (("logits", reference["logits_error"]), (f"{STEPS} losses", loss_error)):
            report.goal(f"{name}: {what} within {TOLERANCE:g}", error, error <= TOLERANCE)
    ours = runs[0].peak / 1e9
    theirs = references.result()[0]["peak"] / 1e9
    report.row("LoRA peak memory, GB", ours, theirs, ours / theirs)
    report.compare("SmolLM2-135M with LoRA, peak memory", "GB", ours, {"peft": theirs})
    report.goal(f"peak memory at most {MAX_MEMORY_RATIO} × peft's", ours / theirs, ours <= MAX_MEMORY_RATIO * theirs)


def create_cases(workload: Workload) -> dict[str, Json]:
    """Return each case's params. The first is the one whose memory is compared, since a peak RSS never falls."""
    model = {"model": str(workload.model)}
    calls = []
    cases = {"SmolLM2, LoRA": LORA | model, "SmolLM2, full": FULL | model | {"pack": False}}
    for name, config in RANDOM_MODELS.items():
        (folder := workload.scratch / name).mkdir()
        for path in workload.model.glob("tokenizer*.json"):
            shutil.copy(path, folder)
        calls.append(("save_random_model", folder, name.lower(), SIZES | config | {"initializer_range": 0.1}, "1MB"))
        cases[f"{name}, full"] = FULL | {"model": str(folder)}
        cases[f"{name}, LoRA"] = LORA | {"model": str(folder), "lora_targets": "all-linear"}
    call_reference(*calls)
    return cases


def run_references(inputs: list[tuple[Json, Path]]) -> list[Json]:
    """Train with transformers and peft on Muster's batches."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        for params, path in inputs:
            pool.submit(save_inputs, params, path).result()
    return call_reference(*(("train_model", params, path) for params, path in inputs))


def save_inputs(params: Json, path: Path) -> None:
    """Save a job's batches, and the initial logits of its first sample. A job itself never gathers the logits."""
    from mindspore import Tensor

    from workers.collectives.tensor_parallel import TensorParallelGroup
    from workers.compute.loading.pretrained import find_file_sources, load_parameters
    from workers.rank.preparation.loading import load_program

    work = work_of(validate(SPEC | {"params": params}), PROGRAM, 0, str(path.with_suffix("")))
    loaded = load_program(work, TensorParallelGroup())
    program = loaded.program
    sampling = loaded.sampling
    load_parameters(program, find_file_sources(program))
    ids = [[sampling.ids(step, micro_batch)[0] for micro_batch in range(work.shards)] for step in range(STEPS)]
    batches = np.array([[program.dataset[index] for index in step] for step in ids])
    hidden = program.network(*map(Tensor, batches[0, 0, :2, None])).asnumpy()
    [head] = program.loss.get_parameters()
    np.savez(path, batches=batches, logits=hidden @ head.asnumpy().T)
