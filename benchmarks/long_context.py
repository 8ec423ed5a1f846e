"""LoRA on long sequences, compared with TRL's SFTTrainer.

The model has Qwen3-0.6B's shapes, 4 of its 28 layers, and generated weights. Both frameworks train rank-8 adapters in
fp32 on one thread, on one document in which every token has a label. The peak RSS includes startup. Each setting runs
once, or three times with `--full`.

The goals compare Muster's defaults, without activation recomputation, with TRL's lowest peak and highest throughput,
which may come from different settings. The default run is a `muster local` command of one step. Its time outside the
step is the whole command's time less the step's. TRL runs one step with recomputation, and the shorter of two without.
Only Muster runs 16,384 tokens, for one step with recomputation: on a second core during the comparison, or after it
with `--full`. The run needs 16 GB of memory. PyTorch runs with MKL's vendor check overridden.

The first rows time each of the recipe's operators against its plain form, for a forward and a backward pass.
"""

import json
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from pathlib import Path

import numpy as np
import psutil

from benchmarks.finetuning.cpu_forms import TOKENS, measure_speedups
from benchmarks.finetuning.single_rank import LOSS_TOLERANCE, POLL_SECONDS, read_memory
from benchmarks.finetuning.workload import LEARNING_RATE, PEERS, PLAIN_ADAMW, PROGRAM
from benchmarks.peers.torch_run import run_torch
from benchmarks.repeats import alternate
from benchmarks.report import Json, Report, create_parser, median
from workers.common.local_spec import read_spec
from workers.local import LocalRun

QWEN3 = {"vocab_size": 151936, "hidden_size": 1024, "intermediate_size": 3072, "num_hidden_layers": 4}
QWEN3 |= {"num_attention_heads": 16, "num_key_value_heads": 8, "head_dim": 128, "tie_word_embeddings": True}
SMALL = QWEN3 | {"vocab_size": 2000, "hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 1, "head_dim": 8}
LORA = 8
STEPS = 2
TIMEOUT = timedelta(minutes=30)
MAX_MEMORY_RATIO = 0.5
MIN_THROUGHPUT_RATIO = 1.1
MAX_LONGEST_GB = 4
MAX_OUTSIDE_STEPS = 0.75
SEARCH_SECONDS = 0.25
DEFAULTS = "Muster", "defaults"
RECOMPUTATION = {"recompute": "all", "epochs": 1}
TRL_SETTINGS: dict[str, Json] = {
    "recomputation": {"max_steps": 1},
    "no recomputation": {"gradient_checkpointing": False},
}
"""TRL 1.20 always computes its loss in chunks."""


@dataclass(frozen=True, slots=True)
class Run:
    """The measurements of one training run."""

    peak_gb: float
    step_seconds: float
    losses: list[float]
    outside_seconds: float = 0.0
    """The time before and after the steps, if a whole command was timed."""


def call_peer(*arguments: str) -> Json:
    """Run peers/trl_step.py."""
    return run_torch(str(PEERS / "trl_step.py"), 1, arguments, TIMEOUT)


def write_tokens(model: Path, length: int) -> Path:
    """Write one document of `length` inputs beside the model, and return its path."""
    vocab_size = json.loads((model / "config.json").read_bytes())["vocab_size"]
    path = model.parent / f"{length}.npy"
    np.save(path, np.random.default_rng(0).integers(0, vocab_size, length + 1, np.int32))
    return path


def train_trl(model: Path, length: int, settings: Json) -> Run:
    """Train with TRL."""
    settings = {"max_steps": STEPS, "learning_rate": LEARNING_RATE} | settings
    data = f"--model={model}", f"--tokens={write_tokens(model, length)}"
    found = call_peer(*data, f"--lora={LORA}", f"--settings={json.dumps(settings)}")
    return Run(found["peak"] / 1e9, min(found["seconds"]), found["losses"])


def train_muster(model: Path, length: int, settings: Json) -> Run:
    """Train with the recipe on one local rank."""
    params = {"model": str(model), "data": str(write_tokens(model, length)), "length": length, "lora": LORA}
    spec = {"params": PLAIN_ADAMW | params, "shards": 1, "shard_batch": 1, "epochs": STEPS, "conformance": "off"}
    with tempfile.TemporaryDirectory(dir=model.parent) as scratch:
        run = LocalRun(read_spec(PROGRAM) | spec | settings, PROGRAM, 1, Path(scratch))
        try:
            [rank] = run.ranks
            peak = 0
            run.wait_all(("ready",))
            run.send_plan(1)
            while rank.report.state != "finished" and (current := read_memory(rank.process.pid, "VmHWM")):
                peak = current
                time.sleep(POLL_SECONDS)
            run.wait_all(("finished",), 1)
        finally:
            run.end()
    losses = [record.value for record in rank.records if record.name == "loss"]
    return Run(peak / 1e9, rank.report.seconds["step_whole"], losses)


def run_command(model: Path, length: int) -> Run:
    """Train one step with `muster local`, and the recipe's defaults for all but the model, the data and the batch."""
    params = {"model": model, "data": write_tokens(model, length), "length": length, "lora": LORA}
    changes = [*(f"params.{name}={value}" for name, value in params.items()), "global_batch_size=1", "epochs=1"]
    command = [sys.executable, "-m", "api.cli", "local", str(PROGRAM), "--json", *(f"--set={each}" for each in changes)]
    began = time.monotonic()
    with tempfile.TemporaryFile() as output:
        with subprocess.Popen(command, stdout=output) as process:
            peak = watch_rank(process)
        seconds = time.monotonic() - began
        if process.returncode or not peak:
            raise RuntimeError(f"`muster local` exited with code {process.returncode}, or its rank was never observed")
        output.seek(0)
        result = json.load(output)
    step_seconds = result["rank_seconds"][0]["step_whole"]
    return Run(peak / 1e9, step_seconds, [result["metrics"]["loss"]], seconds - step_seconds)


def watch_rank(command: "subprocess.Popen[bytes]") -> int:
    """Wait for a `muster local` command, and return its rank's peak RSS in bytes."""
    title = f"muster-rank local-{command.pid}-"
    pids: list[int] = []
    peak = 0
    while command.poll() is None:
        if not pids:  # the rank is a child of the fork server, not of the command
            processes = psutil.process_iter(["cmdline"])
            pids = [each.pid for each in processes if title in " ".join(each.info["cmdline"] or ())]
        peak = max([peak, *(read_memory(pid, "VmHWM") for pid in pids)])
        time.sleep(POLL_SECONDS if pids else SEARCH_SECONDS)
    return peak


def compare_frameworks(report: Report, model: Path, length: int, rounds: int) -> None:
    """Run all settings of both frameworks in turns, and compare Muster's defaults with TRL's best."""
    sides = {
        DEFAULTS: partial(run_command, model, length),
        ("Muster", "recomputation"): partial(train_muster, model, length, RECOMPUTATION),
    }
    sides |= {("TRL", name): partial(train_trl, model, length, each) for name, each in TRL_SETTINGS.items()}
    runs = alternate(sides, rounds)
    peaks = {key: [run.peak_gb for run in each] for key, each in runs.items()}
    seconds = {key: [run.step_seconds for run in each] for key, each in runs.items()}
    for key in runs:
        report.row(", ".join(key), length, median(peaks[key]), length / median(seconds[key]), "")
    memory = compare_defaults(report, f"LoRA on {length:,} tokens, peak memory", "GB", peaks)
    speed = 1 / compare_defaults(report, f"LoRA on {length:,} tokens, step", "s", seconds)
    error = float(np.ptp([run.losses[0] for each in runs.values() for run in each]))
    outside = median([run.outside_seconds / run.step_seconds for run in runs[DEFAULTS]])
    report.goal(f"peak memory at most {MAX_MEMORY_RATIO} × TRL's", memory, memory <= MAX_MEMORY_RATIO)
    report.goal(f"throughput at least {MIN_THROUGHPUT_RATIO} × TRL's", speed, speed >= MIN_THROUGHPUT_RATIO)
    report.goal(f"first losses within {LOSS_TOLERANCE:g} of each other", error, error <= LOSS_TOLERANCE)
    report.goal(f"time outside the steps at most {MAX_OUTSIDE_STEPS} steps", outside, outside <= MAX_OUTSIDE_STEPS)


def compare_defaults(report: Report, name: str, unit: str, costs: dict[tuple[str, str], list[float]]) -> float:
    """Report the cost of Muster's defaults and TRL's lowest cost, and return their ratio."""
    theirs = min((costs[key] for key in costs if key[0] == "TRL"), key=median)
    report.compare(name, unit, costs[DEFAULTS], {"TRL": theirs})
    return median(costs[DEFAULTS]) / median(theirs)


def report_longest(report: Report, run: Run, length: int) -> None:
    """Report the run on the longest sequence."""
    report.row("Muster, recomputation", length, run.peak_gb, length / run.step_seconds, "")
    goal = f"peak memory at {length:,} tokens at most {MAX_LONGEST_GB} GB"
    report.goal(goal, run.peak_gb, run.peak_gb <= MAX_LONGEST_GB)


def main() -> int:
    """Run the benchmark and report its goals."""
    parser = create_parser(__doc__)
    parser.add_argument("--small", action="store_true", help="try a tiny model; the result is not published")
    options = parser.parse_args()
    columns = ("setting", "tokens", "peak RSS, GB", "tokens/s", "speedup over the plain form")
    report = Report("long_context" + "_small" * options.small, columns)
    config, length = (SMALL, 1100) if options.small else (QWEN3, 4096)
    for name, speedup in measure_speedups().items():
        report.row(name, TOKENS, "", "", speedup)
    with tempfile.TemporaryDirectory(prefix="muster-long-context-") as scratch, ThreadPoolExecutor(1) as pool:
        call_peer(f"--model={(model := Path(scratch, 'model'))}", f"--config={json.dumps(config)}")
        train_longest = partial(train_muster, model, 4 * length, RECOMPUTATION)
        finish_longest = train_longest if options.full else pool.submit(train_longest).result
        compare_frameworks(report, model, length, 3 if options.full else 1)
        report_longest(report, finish_longest(), 4 * length)
    return report.end(options.check)


if __name__ == "__main__":
    sys.exit(main())
