"""What the ranks of the guide's pretraining job report and save, without their arithmetic.

The records, the reports and the manifests have the names and sizes of Qwen3-8B's. Each tensor has one element.
"""

import hashlib
import math
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import timedelta
from random import Random
from typing import Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from api.finetune.resuming import create_schedule
from workers.common.messages.reason import Json
from workers.common.storage.checkpoints.checkpoint import Save, publish_manifest, write_piece
from workers.common.storage.checkpoints.lineage import describe_pins, is_kept_step
from workers.common.storage.checkpoints.on_demand import OnDemandSnapshot
from workers.common.storage.checkpoints.shards import FrozenStore
from workers.common.storage.checkpoints.staging import LazySnapshot
from workers.common.storage.interface import Storage
from workers.common.wire.fingerprints import ITEM, Fingerprint, FingerprintSchema, RankAssignment, pack_names
from workers.common.wire.protocol import THREAD_POOL, Plan, Work
from workers.common.wire.reports import Record, StepCounts
from workers.data.mixture import Mixture
from workers.data.stream import StreamSampling
from workers.numerics.policies.anomalies import History
from workers.rank.telemetry.progress_metrics import ProgressMetrics, is_source_step
from workers.recipes.finetune.parsing import read_params
from workers.weights.index import Origin

STEP_SECONDS = 9
STEP = timedelta(seconds=STEP_SECONDS)
LAYERS = 36
LAYER_WEIGHTS = (
    *(f"self_attn.{name}" for name in ("q_proj", "k_proj", "v_proj", "o_proj", "q_norm", "k_norm")),
    *(f"mlp.{name}" for name in ("gate_proj", "up_proj", "down_proj")),
    *("input_layernorm", "post_attention_layernorm"),
)
BLOCKS = ("embed_tokens", *(f"layers.{layer}" for layer in range(LAYERS)), "norm", "lm_head")
WEIGHTS = tuple(
    f"{name}.weight"
    for block in BLOCKS
    for name in ([f"{block}.{part}" for part in LAYER_WEIGHTS] if block.startswith("layers") else [block])
)
STATE_PREFIXES = ("", "optimizer/exp_avg.", "optimizer/exp_avg_sq.")
SOURCE_SAMPLES = 300_000_000
PEAK_TOKENS_PER_SECOND = 7200.0
RANDOM_BYTES = Random(0).randbytes(1 << 20)


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()


PROBE = {name: _digest(name) for name in ("initial_weights", "sample_ids", "gradient", "result")}
NUMERIC_CLASS = {"device": "Ascend910B2", "cann": "8.5.0", "mindspore": "2.10.0", "numpy": "1.26.4", "rules": "5"}
NUMERIC_CLASS |= {"threads": "1", "mode": "blocks", THREAD_POOL: "pinned", "instructions": "asimd asimdhp asimddp sve"}
NUMERIC_CLASS |= {name: _digest(name) for name in ("code", "data", "kernels")}


def compute_loss(step: int) -> float:
    """Return the loss that the ranks report for a step."""
    return 2 + 10 / math.sqrt(step)


@dataclass(frozen=True)
class _TokenFiles:
    tokens_per_sample: int

    def __len__(self) -> int:
        return SOURCE_SAMPLES

    def __getitem__(self, index: int) -> tuple[NDArray[Any], ...]:
        return (np.zeros(1, np.int32),)

    def fingerprint(self) -> str:
        return "rehearsal"


class SimulatedJob:
    """The records and checkpoints of one pretraining job."""

    def __init__(self, work: Work, storage: Storage) -> None:
        assert work.steps is not None, "pretraining counts steps"
        params = read_params(work.params)
        sources = {name: _TokenFiles(params.length) for name in params.sources}
        mixture = Mixture(sources, weights=params.weights, phases=params.phases, batch=work.shards * work.shard_batch)
        self._sampling = StreamSampling(
            len(mixture), work.shards, work.shard_batch, work.seed, None, is_stream=True, mixture=mixture
        )
        self._progress = ProgressMetrics(mixture, self._sampling, PEAK_TOKENS_PER_SECOND)
        self._schedule = create_schedule(work.steps, params)
        self._tokens = self._progress.measure_tokens(1)["tokens"]
        self._work = work
        self._storage = storage
        self._schema_generation = 0
        self.steps = work.steps
        self.interval = math.ceil(work.checkpoint.every_seconds / STEP_SECONDS)
        """The steps between two periodic checkpoints."""
        self._unsaved: deque[list[Record]] = deque(maxlen=self.interval)
        self.metrics = self._progress.describe_budget(0, work.steps)
        """Those of the latest report."""

    def count_samples(self, step: int) -> int:
        """Return the samples of the first `step` steps."""
        return self._sampling.samples_before(step)

    def is_kept(self, step: int) -> bool:
        """Return whether the spec keeps the checkpoint of a step."""
        return is_kept_step(step, self._work.checkpoint.keep_every, self._work.checkpoint.keep_at)

    def record_step(self, step: int, plan: Plan) -> list[Record]:
        """Return the records of a step."""
        metrics = {"loss": compute_loss(step), "learning_rate": self._schedule.compute_rate(step - 1)}
        metrics |= {"gradient_norm": 0.2 + 1 / step, "tokens": self._tokens, "tokens_trained": step * self._tokens}
        rate = self._tokens / (STEP_SECONDS + step % 7 / 100)
        readings = {"tokens_per_second": rate, "mfu": rate / (PEAK_TOKENS_PER_SECOND * len(plan.members))}
        readings |= {"hccl_bytes": 8e9, "host_device_bytes": 1e5}
        self.metrics |= metrics | readings
        if is_source_step(step, 0, self.steps):
            metrics |= self._progress.measure_sources(step)
        if self._work.evaluate_every and step % self._work.evaluate_every == 0:
            metrics["eval_loss"] = compute_loss(step) + 0.1
        records = [Record("fingerprint", plan.generation, step, self._take_fingerprint(step, plan).to_text(), 0.0)]
        records += [Record("metric", plan.generation, step, name, value) for name, value in metrics.items()]
        records += [Record("reading", plan.generation, step, name, value) for name, value in readings.items()]
        self._unsaved.append(records)
        return records

    def _take_fingerprint(self, step: int, plan: Plan) -> Fingerprint:
        schema = None
        if plan.generation != self._schema_generation:
            self._schema_generation = plan.generation
            size = plan.layout.ranks
            ranks = tuple(RankAssignment(each.host, each.begin, each.end, each.rank % size) for each in plan.members)
            partitions = tuple(pack_names(WEIGHTS[position::size]) for position in range(size))
            schema = FingerprintSchema(plan.generation, BLOCKS, ranks, partitions, None)
        parts = []
        for index, count in enumerate((self._work.shards, len(BLOCKS), len(plan.members))):
            begin = (step * 7919 + index * 104_729) % (len(RANDOM_BYTES) // 2)
            parts.append(RANDOM_BYTES[begin : begin + count * ITEM.size])
        losses, blocks, contributions = parts
        gradients = int.from_bytes(blocks[:8]) >> 1
        return Fingerprint(gradients, losses, blocks, contributions, schema, is_from_device=True)

    def save(self, step: int, plan: Plan) -> int:
        """Write each rank's shard, publish the manifest, and return its number."""
        head = self._describe_state(step)
        self._unsaved.clear()
        size = plan.layout.ranks
        count = len(plan.members)
        origins = {name: msgspec.to_builtins(Origin(f"model.{name}")) for name in WEIGHTS}
        pieces = []
        for rank in range(count):
            share = rank // size, count // size
            save = Save(plan.job, step, plan.generation, rank, count, head, share=share, origins=origins)
            pieces.append(self._write_shard(save, WEIGHTS[rank % size :: size]))
        number = publish_manifest(self._storage, save, pieces)
        assert number is not None, "no later generation exists"
        return number

    def _write_shard(self, save: Save, weights: Sequence[str]) -> Json:
        sizes = {prefix + name: 4 for name in weights for prefix in STATE_PREFIXES}
        arrays = {name: np.full(1, save.step, np.float32) for name in save.select_shard(sizes)}
        snapshot = OnDemandSnapshot(LazySnapshot(arrays, (), must_stay_whole=False), {})
        return write_piece(self._storage, save, snapshot, FrozenStore(self._storage))

    def _describe_state(self, step: int) -> Json:
        window = tuple(compute_loss(step + index) for index in range(self._work.anomaly.window))
        return describe_pins([]) | {
            "samples": self.count_samples(step),
            "history": msgspec.to_builtins(History(window, window)),
            "step_counts": msgspec.to_builtins(StepCounts(step)),
            "sampling": self._sampling.to_json(),
            "mixture": self._sampling.describe_position(step),
            "class": NUMERIC_CLASS,
            "records": msgspec.to_builtins([record for records in self._unsaved for record in records]),
        }
