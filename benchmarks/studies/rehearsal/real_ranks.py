"""The Real ranks level: rank processes fine-tune a narrow model with the tensor count of Qwen3-30B-A3B.

`workers.local` takes the place of the controller and the hosts.
"""

import json
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np
import psutil

from benchmarks.studies.output import print_row
from workers.common.wire.reports import Result
from workers.host.forking import ForkServers
from workers.local import LocalRun
from workers.tools.tiny_model import write_weights

PROGRAM = Path(__file__).parents[2] / "programs" / "many_tensors"
TENSOR = 2
"""The tensor-parallel degree, and so the ranks of a replica."""
MIN_RANKS = 34
"""The fewest ranks that use the hierarchical all-reduce."""
RANK_BYTES = 350 << 20
"""The private memory of a rank with all tensors."""
STARTUP_BATCH = 6
"""The ranks that start between two checks of the free memory."""
VOCABULARY = 16
WIDTH = 8
TOKENS = 3
STEPS = 4
EVENTS = 1, 2, None
"""The hosts that are killed in the first two generations. A rescale ends the third."""


@dataclass(frozen=True)
class Size:
    """The ranks that train at once, and the model. Two further processes replace the first failure.

    The default has as many tensors as 48 layers of 128 experts. A pass takes time for each layer, however narrow.
    """

    ranks: int = MIN_RANKS
    layers: int = 12
    experts: int = 521


@dataclass(frozen=True)
class Run:
    """The result of a run, and the median costs of a rank."""

    results: list[Result]
    startup_seconds: float
    step_seconds: float
    private_bytes: float


def measure(size: Size | None = None, servers: ForkServers | None = None) -> None:
    """Train on many ranks through two kills and a rescale, and on one rank. Raises RuntimeError if they differ."""
    size = size or Size()
    with tempfile.TemporaryDirectory(prefix="muster-rehearsal-") as name:
        folder = Path(name)
        servers = servers or ForkServers(folder, timedelta(seconds=5))
        spec = write_job(folder, size)
        with training_alone(spec, folder / "alone", servers) as reference:
            many = train_with_failures(spec, size.ranks, folder / "many", servers)
            show_progress("the ranks have finished; waiting for the one-rank reference")
            alone = collect_results(reference, 1, [0])

    print_row("processes, and the model's tensors", f"{size.ranks + TENSOR}, {len(list_shapes(size)):,}")
    print_row("CPU time of a rank's startup, s", many.startup_seconds)
    print_row("CPU time of a rank's step, s", many.step_seconds)
    print_row("private memory of a rank, MB", many.private_bytes / 1e6)
    outcomes = {(result.weights_sha256, result.ledger) for result in (*many.results, *alone)}
    if len(outcomes) != 1:
        raise RuntimeError(f"the ranks and the one-rank reference have different weights or ledgers: {outcomes}")
    print_row("weights hash of all ranks and of the one-rank reference", alone[0].weights_sha256[:12])


def list_shapes(size: Size) -> dict[str, tuple[int, ...]]:
    """Return the shapes of the model's tensors, under their names in Qwen3-MoE."""
    layer: dict[str, tuple[int, ...]] = {f"self_attn.{name}_proj": (WIDTH, WIDTH) for name in "qkvo"}
    layer |= {f"self_attn.{name}_norm": (WIDTH // TENSOR,) for name in "qk"}
    layer |= {"input_layernorm": (WIDTH,), "post_attention_layernorm": (WIDTH,), "mlp.gate": (size.experts, WIDTH)}
    for expert in range(size.experts):
        layer |= {f"mlp.experts.{expert}.{name}_proj": (WIDTH, WIDTH) for name in ("gate", "up", "down")}
    shapes = {f"model.layers.{index}.{name}": shape for index in range(size.layers) for name, shape in layer.items()}
    shapes |= {"model.embed_tokens": (VOCABULARY, WIDTH), "model.norm": (WIDTH,), "lm_head": (VOCABULARY, WIDTH)}
    return {f"{name}.weight": shape for name, shape in shapes.items()}


def write_job(folder: Path, size: Size) -> dict[str, Any]:
    """Write the model and the data. Return the spec of a LoRA job with one micro-batch per replica."""
    config: dict[str, Any] = {"model_type": "qwen3_moe", "dtype": "bfloat16", "vocab_size": VOCABULARY}
    config |= dict.fromkeys(("hidden_size", "intermediate_size", "moe_intermediate_size"), WIDTH)
    config |= {"num_attention_heads": TENSOR, "num_key_value_heads": TENSOR, "head_dim": WIDTH // TENSOR}
    config |= {"num_hidden_layers": size.layers, "num_experts": size.experts, "num_experts_per_tok": 2}
    model = write_weights(folder / "model", config, list_shapes(size))
    replicas = size.ranks // TENSOR
    documents = np.random.default_rng(0).integers(VOCABULARY, size=(STEPS * replicas, TOKENS)).tolist()
    data = folder / "data.jsonl"
    data.write_text("".join(json.dumps({"input_ids": ids}) + "\n" for ids in documents))
    params = {"model": str(model), "data": str(data), "validation": 0, "length": TOKENS, "lora": 2, "parts": TENSOR}
    spec = {"program": "program:build", "execution": "eager", "conformance": "off", "params": params}
    return spec | {"steps": STEPS, "shards": replicas, "shard_batch": 1, "ranks": {"max": size.ranks}}


@contextmanager
def training_alone(spec: dict[str, Any], scratch: Path, servers: ForkServers) -> Iterator[LocalRun]:
    """Train on one rank without failures, concurrently with the enclosed code."""
    run = LocalRun(spec, PROGRAM, 1, scratch, servers)
    try:
        run.wait_all(("ready",))
        run.send_plan(1)
        yield run
    finally:
        run.end()


def train_with_failures(spec: dict[str, Any], ranks: int, scratch: Path, servers: ForkServers) -> Run:
    """Train for one step in each of four generations, and save a checkpoint after the second step."""
    changes = {"layout": {"tensor": TENSOR}, "checkpoint": {"every_steps": 2, "every_seconds": 0}}
    spec = spec | changes | {"params": spec["params"] | {"events": EVENTS}}
    run = LocalRun(spec, PROGRAM, ranks, scratch, servers, started=0)
    try:
        startup_seconds, private_bytes = start_ranks(run, ranks + TENSOR)
        train_until_kill(run, 1, range(ranks))
        # A new replica joins. Host 0 is left without its peer.
        train_until_kill(run, 2, range(2, ranks + TENSOR))
        # The peers of the killed ranks form a replica, although they have states of different steps.
        staying = range(4, ranks + TENSOR)
        send_plan(run, 3, [*staying, 0, 3])
        run.wait_all(("training",), 3, [*staying, 0, 3])
        send_plan(run, 4, staying, leaving=[0, 3])
        return Run(collect_results(run, 4, staying), startup_seconds, measure_step(run), private_bytes)
    finally:
        run.end()


def start_ranks(run: LocalRun, count: int) -> tuple[float, float]:
    """Start a few ranks at a time, while memory is left. Return a rank's CPU seconds and private bytes."""
    while len(run.ranks) < count:
        if psutil.virtual_memory().available < STARTUP_BATCH * RANK_BYTES:
            raise MemoryError(f"only {len(run.ranks)} of {count} ranks fit this machine's memory")
        for _ in range(min(STARTUP_BATCH, count - len(run.ranks))):
            run.add()
        run.wait_all(("ready",))
        show_progress(f"{len(run.ranks)} of {count} processes are ready")
    processes = [psutil.Process(rank.report.pid) for rank in run.ranks]
    seconds = median([sum(process.cpu_times()[:2]) for process in processes])
    return seconds, median([process.memory_full_info().uss for process in processes])


def send_plan(run: LocalRun, generation: int, hosts: Sequence[int], leaving: Sequence[int] = ()) -> None:
    """Start a generation."""
    show_progress(f"generation {generation} starts on {len(hosts)} of the processes")
    run.send_plan(generation, hosts, leaving)


def show_progress(text: str) -> None:
    """Print a line with the time, so that a stall can be told from a slow run."""
    print(f"{time.strftime('%X')} {text}", file=sys.stderr, flush=True)


def train_until_kill(run: LocalRun, generation: int, hosts: Sequence[int]) -> None:
    """Start a generation, and wait until all survivors have noticed the kill that ends it."""
    victim = EVENTS[generation - 1]
    send_plan(run, generation, hosts)
    run.wait_all(("parked",), generation, [host for host in hosts if host != victim])
    reports = [run.ranks[host].report for host in hosts]
    if all(report.state == "parked" for report in reports):
        raise RuntimeError(f"generation {generation} has ended before its kill: {[each.lost for each in reports]}")


def collect_results(run: LocalRun, generation: int, hosts: Sequence[int]) -> list[Result]:
    """Wait for the results of the last generation. Raises RuntimeError if it has lost a member."""
    if run.wait_all(("finished", "parked"), generation, hosts) == "parked":
        raise RuntimeError(f"the last generation has failed: {[run.ranks[host].report.lost for host in hosts]}")
    return [result for host in hosts if (result := run.ranks[host].report.result) is not None]


def measure_step(run: LocalRun) -> float:
    """Return the median CPU seconds of a rank's step."""
    return median([record.value for rank in run.ranks for record in rank.records if record.name == "cpu_seconds"])
