"""3D parallelism configurations and the per-device memory model of a transformer.

Assumes mixed precision, Adam and a 1F1B schedule.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from math import gcd
from typing import Final, Literal, Self, get_args

from service.planning.needs import Needs
from service.planning.transformer import Transformer

Recompute = Literal["none", "selective", "full"]
"""Activation recomputation: none, only the attention scores (quadratic in sequence length), or the whole layer."""
RECOMPUTE: Final[tuple[Recompute, ...]] = get_args(Recompute)
SIZES: Final = (1, 2, 4, 8, 16)
"""Candidate micro-batch sizes."""
# Bytes per parameter.
WEIGHT = 2
GRADIENT = 4
ADAM = 12
STATE = WEIGHT + GRADIENT + ADAM
WORKSPACE_BYTES = 116 << 20
WORKSPACE_BYTES_PER_FEATURE = 288 << 10
"""The tiles and the reserve of CANN's largest kernel for attention's gradient, and what each feature of a head adds."""


@dataclass(frozen=True, slots=True)
class Spread:
    """A 3D parallelism configuration."""

    tensor: int
    """Tensor-parallel degree."""
    stages: int
    copies: int
    samples: int
    """Micro-batch size."""
    micro_batch_count: int
    """Micro-batches per data-parallel replica and step."""
    sequence: bool = False
    """Whether sequence parallelism splits the norms across the tensor-parallel group."""
    weights: int = 1
    """Weight sharding (ZeRO-3) degree, a factor of `copies`."""


@dataclass(frozen=True, slots=True)
class Cut:
    """An assignment of layers to pipeline stages."""

    layers: tuple[int, ...]
    """Layer count per stage."""
    recompute: tuple[Recompute, ...]
    """Recomputation mode per stage."""
    runs: int = 1
    """Virtual stages per rank. More than one selects interleaved 1F1B."""

    @classmethod
    def even(cls, model: Transformer, stages: int, recompute: Recompute, runs: int = 1) -> Self:
        """Split the layers as evenly as possible."""
        layers = tuple(model.layers * (at + 1) // stages - model.layers * at // stages for at in range(stages))
        return cls(layers, (recompute,) * stages, runs)


def spreads(model: Transformer, count: int, batch: int) -> Iterator[Spread]:
    """Yield the valid configurations for `count` devices and global batch size `batch`."""
    # Each tensor-parallel rank holds whole heads and whole experts.
    for tensor in _common_divisors(count, gcd(model.groups, model.linear.key_heads, model.experts.count)):
        for stages in _common_divisors(count // tensor, count // tensor):
            copies = count // tensor // stages
            for samples in SIZES:
                if stages <= model.layers and batch % (copies * samples) == 0:
                    yield Spread(tensor, stages, copies, samples, batch // copies // samples, tensor > 1)


def shard_spread(spread: Spread, node: int) -> list[Spread]:
    """Return a configuration unsharded, with its weights sharded within a node of `node` devices, and over all."""
    degrees = {1, gcd(spread.copies, max(1, node // spread.tensor)), spread.copies}
    return [replace(spread, weights=weights) for weights in sorted(degrees)]


def _common_divisors(one: int, other: int) -> list[int]:
    """Return the common divisors."""
    return [each for each in range(1, min(one, other) + 1) if one % each == other % each == 0]


def count_parameters(model: Transformer, spread: Spread, stage: int, layers: int) -> float:
    """Return the number of parameters whose state a device of a stage holds."""
    # The first stage has the embedding table, and the last one the output head.
    tables = 1 if stage in (0, spread.stages - 1) else 0
    if spread.stages == 1 and not model.tied:
        tables = 2
    return (model.of_layer * layers + model.table * tables) / spread.tensor / spread.weights


def activation_bytes(model: Transformer, spread: Spread, recompute: Recompute) -> float:
    """Return the bytes of activations saved per device, layer and micro-batch."""
    tokens = spread.samples * model.length
    sequence_parts = spread.tensor if spread.sequence else 1
    if recompute == "full":
        return 2 * tokens * model.hidden / sequence_parts
    # Replicated: both norms, both block inputs and their dropout masks. The rest is tensor-parallel.
    replicated = (8 if model.gated else 10) * model.hidden
    query_heads = 2 * model.heads if model.output_gate else model.heads
    attention = 4 * model.head * (query_heads + model.groups)
    partitioned = model.full_share * attention + (1 - model.full_share) * 2 * model.linear.activations
    partitioned += count_feed_forward_bytes(model)
    # Attention scores per token: softmax and dropout.
    scores = 0 if model.flash or recompute == "selective" else 5 * model.heads * model.length * model.full_share
    return tokens * (replicated / sequence_parts + (partitioned + scores) / spread.tensor)


def count_feed_forward_bytes(model: Transformer) -> float:
    """Return the bytes per token and layer of the hidden units, and of each active expert's input and output."""
    return (6 if model.gated else 4) * model.active_inner + 4 * model.sparse_share * model.experts.active * model.hidden


def count_workspace_bytes(model: Transformer, spread: Spread) -> float:
    """Return the largest workspace of an NPU's kernels. Attention's gradient sums its three results in float32."""
    per_token = GRADIENT * (model.head * (model.heads + 2 * model.groups) + 8 * model.heads)
    sums = spread.samples * model.length * per_token / spread.tensor
    return sums + WORKSPACE_BYTES + WORKSPACE_BYTES_PER_FEATURE * model.head


def count_in_flight(spread: Spread, stage: int, runs: int = 1) -> float:
    """Return a stage's peak number of in-flight micro-batches."""
    ahead = spread.stages - stage
    in_flight = ahead if runs == 1 else (2 * ahead - 1 + (runs - 1) * spread.stages) / runs
    return min(spread.micro_batch_count, in_flight)


def build_stage_memory(
    model: Transformer, spread: Spread, recompute: Recompute, runs: int, is_npu: bool = False
) -> Callable[[int, int], float]:
    """Return the bytes that a device needs, as a function of its stage and layer count. The search calls it often."""
    saved = activation_bytes(model, spread, recompute)
    recomputed = activation_bytes(model, spread, "none") - saved  # the layer being recomputed
    backward = recomputed + (count_workspace_bytes(model, spread) if is_npu else 0.0)
    # With weight sharding: two layers or the output head while they are gathered, and their 16-bit gradients.
    gathered = 2 * WEIGHT * max(2 * model.of_layer, model.table) / spread.tensor if spread.weights > 1 else 0.0

    def count_bytes(stage: int, layers: int) -> float:
        logits = 6 * spread.samples * model.length * model.words / spread.tensor if stage == spread.stages - 1 else 0.0
        activations = count_in_flight(spread, stage, runs) * layers * saved
        return STATE * count_parameters(model, spread, stage, layers) + activations + gathered + max(backward, logits)

    return count_bytes


def needs(model: Transformer, spread: Spread, cut: Cut, is_npu: bool = False) -> Needs:
    """Return the memory breakdown of the most loaded device."""
    stages = enumerate(zip(cut.layers, cut.recompute, strict=True))
    total, weights = max(
        (
            build_stage_memory(model, spread, mode, cut.runs, is_npu)(stage, layers),
            count_parameters(model, spread, stage, layers),
        )
        for stage, (layers, mode) in stages
    )
    return Needs(*map(round, (WEIGHT * weights, GRADIENT * weights, ADAM * weights, total - STATE * weights)))


def memory(model: Transformer, spread: Spread, cut: Cut) -> int:
    """Return the peak memory of the most loaded device, in bytes."""
    return needs(model, spread, cut).total
