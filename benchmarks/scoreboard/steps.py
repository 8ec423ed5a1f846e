"""Steps of SmolLM2-135M on two cores, with LoRA and with all weights, beside a bare loop of transformers and peft.

Muster runs two local ranks, without a service, and chooses its own micro-batch size. The peer has its fastest known
setting: two threads, micro-batches of four, a heap of huge pages, and no `torch.compile`. It is faster than TRL.

In bf16, the peer uses autocast and stores its frozen weights in bf16. It runs with and without `torch.compile`, and the
faster setting counts. On a CPU without AVX512-BF16, Muster runs the portable form of its bf16 product, and the peer
runs in fp32, which is its fastest setting there. The details say which form ran.

A LoRA step has four records with the size of the README's chats: 44 to 60 tokens, of which the last 16 are trained.
All begin with different tokens. A full step has 8 × 256 tokens.
"""

from collections.abc import Iterator
from pathlib import Path

import numpy as np

from benchmarks import recipe_jobs as jobs
from benchmarks.peers.torch_run import PEERS, call_torch
from benchmarks.repeats import alternate
from benchmarks.report import Json
from benchmarks.scoreboard.model import Request, Result
from workers.kernels.bf16 import select_arithmetic
from workers.kernels.bindings import Arithmetic
from workers.kernels.library import load_library

ROUNDS = 2
BF16_SUFFIX = "-bf16"
BF16_TOLERANCE = 0.02
"""Of a loss, relative to the peer's. With LoRA, PyTorch's own two settings differ by up to 0.7 %."""
PEER_MICRO_BATCH = 4
RECORD_LENGTHS = 44, 60, 49, 55
TRAINED_TOKENS = 16
LORA_STEPS = 12
FULL_STEPS = 3
FULL_BATCH = 8
FULL_LENGTH = 256


def cut_records(tokens: list[int]) -> list[Json]:
    """Return the records of the LoRA steps."""
    longest = max(RECORD_LENGTHS)
    by_first_token = {tokens[begin]: begin for begin in range(0, len(tokens) - longest, longest)}
    spans = zip(by_first_token.values(), RECORD_LENGTHS * LORA_STEPS, strict=False)
    rows = [tokens[begin : begin + length] for begin, length in spans]
    return [{"input_ids": ids, "labels": [-100] * (len(ids) - TRAINED_TOKENS) + ids[-TRAINED_TOKENS:]} for ids in rows]


def compare_runs(row: str, params: Json, records: list[Json], steps: int, scratch: Path) -> Result:
    """Run the peer and Muster in turns. `records` are those of the params' data file."""
    is_bf16 = row.endswith(BF16_SUFFIX)
    is_native = is_bf16 and select_arithmetic(load_library()) == Arithmetic.PAIRED
    settings = ("bf16", "compiled bf16") if is_native else ("fp32",)
    peer = "peft" if params["lora"] else "PyTorch"
    names = [f"{peer}, {setting}" if is_bf16 else peer for setting in settings]
    batch_size = len(records) // steps
    call = "train_model", params, jobs.write_batches(scratch, records, batch_size), PEER_MICRO_BATCH
    spec = jobs.choose_spec(params, batch_size, steps, jobs.CORES, *["--precision=bf16"] * is_bf16)

    def run_peer() -> list[jobs.Training]:
        calls = [(*call, setting) for setting in settings]
        found = call_torch(PEERS / "transformers_step.py", *calls, threads=jobs.CORES, heap="huge pages")
        return [jobs.Training(**each) for each in found]

    theirs, ours = alternate({peer: run_peer, "Muster": lambda: [jobs.train_recipe(spec, scratch)]}, ROUNDS).values()
    results = [jobs.compare_steps(row, one, names[0], other) for [one], [other, *_] in zip(ours, theirs, strict=True)]
    problems = [result.wrong for result in results]
    details = dict(results[0].details)
    if is_bf16:
        # In full training, bf16 hides most of the first updates, so fp32's later losses are no reference.
        compared = steps if is_native or params["lora"] else 1
        problems = [check_bf16_losses(run, other, compared) for [run] in ours for other in theirs[0]]
        details["AVX512-BF16 ran (1), or the portable form (0)"] = int(is_native)
    references = {name: [runs[index].step_seconds for runs in theirs] for index, name in enumerate(names)}
    wrong = "; ".join(dict.fromkeys(filter(None, problems)))
    return Result(row, [run.step_seconds for [run] in ours], references, wrong, details)


def check_bf16_losses(ours: jobs.Training, theirs: jobs.Training, steps: int) -> str:
    """Describe the losses of the first steps if they differ by more than rounding explains."""
    found, expected = (run.metrics["loss"][:steps] for run in (ours, theirs))
    is_close = np.allclose(found, expected, rtol=BF16_TOLERANCE, atol=0)
    return "" if is_close else f"Muster has the losses {found}, and the peer has {expected}"


def measure_lora(row: str, model: Path, scratch: Path) -> Result:
    """Train an adapter on short records."""
    records = cut_records(jobs.tokenize_text(model))
    data = jobs.write_records(scratch / "records.jsonl", records)
    params = jobs.PLAIN_ADAMW | {"model": str(model), "data": str(data), "lora": jobs.LORA_RANK}
    return compare_runs(row, params, records, LORA_STEPS, scratch)


def measure_full(row: str, model: Path, scratch: Path) -> Result:
    """Train all weights on windows of a text."""
    tokens = np.array(jobs.tokenize_text(model)[: FULL_STEPS * FULL_BATCH * (FULL_LENGTH + 1)], np.int32)
    np.save(data := scratch / "tokens.npy", tokens)
    records = [{"input_ids": ids} for ids in tokens.reshape(-1, FULL_LENGTH + 1).tolist()]
    params = jobs.PLAIN_ADAMW | {"model": str(model), "data": str(data), "lora": 0, "length": FULL_LENGTH}
    return compare_runs(row, params, records, FULL_STEPS, scratch)


def measure(request: Request) -> Iterator[Result]:
    """Run the selected workloads."""
    jobs.confine_to_cores()
    model = jobs.fetch_model()
    for row in request.rows:
        workload = {"lora-step": measure_lora, "full-step": measure_full}[row.removesuffix(BF16_SUFFIX)]
        yield workload(row, model, request.scratch)
