"""3D parallelism configurations and the per-device memory model of a transformer.

Assumes mixed precision, Adam and a 1F1B schedule. A mixture of experts is modeled as Muster's recipe runs it, because
frameworks differ most there: every tensor-parallel rank gets all tokens, and gradients are added in a fixed order.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import lru_cache
from math import gcd
from typing import Final, Literal, Self, get_args

from service.planning.needs import Needs
from service.planning.transformer import Transformer, divide_heads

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
MASTER_WEIGHT = 4
"""The float32 weight, which ADAM includes."""
WORKSPACE_BYTES = 116 << 20
WORKSPACE_BYTES_PER_FEATURE = 288 << 10
"""The tiles and the reserve of CANN's largest kernel for attention's gradient, and what each feature of a head adds."""


@dataclass(frozen=True, slots=True)
class ParallelConfig:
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
class StageAssignment:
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


def enumerate_configs(model: Transformer, count: int, batch: int) -> Iterator[ParallelConfig]:
    """Yield the valid configurations for `count` devices and global batch size `batch`."""
    # Each tensor-parallel rank holds whole experts, or else whole heads.
    for tensor in _common_divisors(count, model.experts.count or gcd(model.groups, model.linear.num_key_heads)):
        sequence = tensor > 1 and not model.experts.layers
        for stages in _common_divisors(count // tensor, count // tensor):
            copies = count // tensor // stages
            for samples in SIZES:
                if stages <= model.layers and batch % (copies * samples) == 0:
                    yield ParallelConfig(tensor, stages, copies, samples, batch // copies // samples, sequence)


def list_sharded_configs(parallel: ParallelConfig, node: int) -> list[ParallelConfig]:
    """Return a configuration unsharded, with its weights sharded within a node of `node` devices, and over all."""
    degrees = {1, gcd(parallel.copies, max(1, node // parallel.tensor)), parallel.copies}
    return [replace(parallel, weights=weights) for weights in sorted(degrees)]


def _common_divisors(one: int, other: int) -> list[int]:
    """Return the common divisors."""
    return [each for each in range(1, min(one, other) + 1) if one % each == other % each == 0]


_count_held = lru_cache(maxsize=64)(Transformer.count_held)  # the search asks for each stage


def count_parameters(model: Transformer, parallel: ParallelConfig, stage: int, layers: int) -> float:
    """Return the number of parameters whose state a device of a stage holds."""
    return (_count_held(model, parallel.tensor) * layers + _count_tables(model, parallel, stage)) / parallel.weights


def count_trained(model: Transformer, parallel: ParallelConfig, stage: int, layers: int) -> float:
    """Return the number of parameters that such a device trains."""
    if model.lora:
        return model.full_share * model.adapter * layers / parallel.tensor / parallel.weights
    return count_parameters(model, parallel, stage, layers)


def _count_tables(model: Transformer, parallel: ParallelConfig, stage: int) -> float:
    """Return a device's parameters of the embedding and the output head. Predictors also read the embedding."""
    has_head = stage == parallel.stages - 1
    has_embedding = stage == 0 or (has_head and model.predictors > 0)
    tables = (has_head or has_embedding) if model.tied else has_head + has_embedding
    return tables * model.table / parallel.tensor


def activation_bytes(model: Transformer, parallel: ParallelConfig, recompute: Recompute) -> float:
    """Return the bytes of activations saved per device, layer and micro-batch."""
    tokens = parallel.samples * model.length
    sequence_parts = parallel.tensor if parallel.sequence else 1
    if recompute == "full":
        return 2 * tokens * model.hidden / sequence_parts
    # Replicated: both norms, both block inputs and their dropout masks. The rest is tensor-parallel.
    replicated = (8 if model.gated else 10) * model.hidden
    query_heads = 2 * model.heads if model.output_gate else model.heads
    attention = 4 * model.head * (query_heads + model.groups)
    if model.latent:  # the inputs and outputs of the latents' norms, and the heads without their padding
        replicated += 4 * model.compressed
        attention += 2 * model.heads * model.latent.value_dim
    if not model.flash and recompute != "selective":  # attention scores per token: softmax and dropout
        attention += 5 * model.heads * model.length
    mixing = model.full_share * attention * divide_heads(model.groups, parallel.tensor)
    mixing += (
        (1 - model.full_share)
        * 2
        * model.linear_activations
        * divide_heads(model.linear.num_key_heads, parallel.tensor)
    )
    return tokens * (replicated / sequence_parts + mixing + count_feed_forward_bytes(model, parallel.tensor))


def count_feed_forward_bytes(model: Transformer, tensor: int) -> float:
    """Return a device's bytes per token and layer of the hidden units, and of each active expert's input and output.

    Every device has a row for each of a token's experts, including those of other devices.
    """
    choices = model.sparse_share * model.experts.top_k
    routed = choices * model.experts.width
    return (6 if model.gated else 4) * (routed + (model.active_inner - routed) / tensor) + 4 * choices * model.hidden


def count_cache_bytes(model: Transformer, tensor: int = 1) -> float:
    """Return a device's bytes per layer for a rollout batch: the key-value cache, and linear attention's states."""
    cache = 2 * WEIGHT * model.length * model.groups * model.head * divide_heads(model.groups, tensor)
    if model.latent:  # every tensor-parallel rank has the whole latent vectors
        cache = WEIGHT * model.length * model.latent.cache_dim
    state = 4 * model.linear_state * divide_heads(model.linear.num_key_heads, tensor)
    return model.rollout_batch_size * (model.full_share * cache + (1 - model.full_share) * state)


def count_startup_bytes(model: Transformer, parts: int) -> float:
    """Return a lower bound of the memory of a program's startup trace, which runs each partition in any layout."""
    return (WEIGHT if model.lora else MASTER_WEIGHT + GRADIENT) * model.count_traced(parts)


def count_workspace_bytes(model: Transformer, parallel: ParallelConfig) -> float:
    """Return the largest workspace of an NPU's kernels. Attention's gradient sums its three results in float32."""
    per_token = GRADIENT * (model.head * (model.heads + 2 * model.groups) + 8 * model.heads)
    sums = parallel.samples * model.length * per_token * divide_heads(model.groups, parallel.tensor)
    return sums + WORKSPACE_BYTES + WORKSPACE_BYTES_PER_FEATURE * model.head


def count_in_flight(parallel: ParallelConfig, stage: int, runs: int = 1) -> float:
    """Return a stage's peak number of in-flight micro-batches."""
    ahead = parallel.stages - stage
    in_flight = ahead if runs == 1 else (2 * ahead - 1 + (runs - 1) * parallel.stages) / runs
    return min(parallel.micro_batch_count, in_flight)


def count_gathered_bytes(model: Transformer, parallel: ParallelConfig) -> float:
    """Return weight sharding's buffers: two layers or the output head while they are gathered, and their gradients."""
    if parallel.weights == 1:
        return 0.0
    return (1 if model.lora else 2) * WEIGHT * max(2 * model.count_held(parallel.tensor), model.table / parallel.tensor)


@dataclass(frozen=True, slots=True)
class Runtime:
    """What the memory depends on besides the model and its layout."""

    is_npu: bool = False
    buffers: int = 1
    """The copies of the gradients."""
    casts_weights: bool = False
    """Whether each pass casts the float32 weights and returns float32 gradients, as Muster's recipe does on NPUs."""


GENERIC = Runtime()


def build_stage_memory(
    model: Transformer, parallel: ParallelConfig, recompute: Recompute, runs: int, runtime: Runtime = GENERIC
) -> Callable[[int], list[tuple[float, float]]]:
    """Return a function from a stage to a device's fixed bytes and its bytes per layer, in each phase of a step.

    The search calls the function often.
    """
    saved = activation_bytes(model, parallel, recompute)
    recomputed = activation_bytes(model, parallel, "none") - saved  # the layer being recomputed
    backward = recomputed + (count_workspace_bytes(model, parallel) if runtime.is_npu else 0.0)
    all_logits = 6 * (1 + model.predictors) * parallel.samples * model.length * model.words / parallel.tensor
    held = model.count_held(parallel.tensor)
    # A block's gradients exist beside their sums until they are added.
    unadded = GRADIENT * max(held, model.table / parallel.tensor) if runtime.casts_weights else 0.0
    # Each micro-batch in flight keeps its own 16-bit casts of the weights. `weight` counts those of the first.
    keeps_casts = runtime.casts_weights and parallel.weights == 1 and recompute != "full"
    casts = WEIGHT * held if keeps_casts else 0.0
    weight = WEIGHT / parallel.weights
    gradient = GRADIENT * runtime.buffers
    trained_share = 0.0 if model.lora else 1 / parallel.weights
    trained = count_trained(model, parallel, 0, 1) if model.lora else held / parallel.weights
    layer_state = weight * held + ADAM * trained
    table_state = weight + ADAM * trained_share
    cache = count_cache_bytes(model, parallel.tensor)
    gathered = count_gathered_bytes(model, parallel)
    # With weight sharding, a rollout gathers the whole stage, and joins trained experts in a second copy.
    copies = 2 if model.experts.layers and not model.lora else 1
    rollout_gather = copies * WEIGHT if parallel.weights > 1 else 0
    last = parallel.stages - 1

    def count_bytes(stage: int) -> list[tuple[float, float]]:
        tables = _count_tables(model, parallel, stage) if stage in (0, last) else 0.0
        temporary = max(backward, all_logits) if stage == last else backward
        fixed = (table_state + gradient * trained_share) * tables + gathered + temporary + unadded
        in_flight = count_in_flight(parallel, stage, runs)
        phases = [(fixed, layer_state + gradient * trained + in_flight * saved + (in_flight - 1) * casts)]
        if cache:  # removing finished sequences copies one layer's cache at a time
            phases.append(
                ((table_state + rollout_gather) * tables + cache, layer_state + rollout_gather * held + cache)
            )
        return phases

    return count_bytes


def needs(
    model: Transformer, parallel: ParallelConfig, assignment: StageAssignment, runtime: Runtime = GENERIC
) -> Needs:
    """Return the memory breakdown of the most loaded device."""
    modes = {
        mode: build_stage_memory(model, parallel, mode, assignment.runs, runtime) for mode in set(assignment.recompute)
    }
    total, stage = max(
        (fixed + assignment.layers[stage] * per_layer, stage)
        for stage, mode in enumerate(assignment.recompute)
        for fixed, per_layer in modes[mode](stage)
    )
    weights = count_parameters(model, parallel, stage, assignment.layers[stage])
    trained = count_trained(model, parallel, stage, assignment.layers[stage])
    state = WEIGHT * weights, GRADIENT * runtime.buffers * trained, ADAM * trained
    gathered = count_gathered_bytes(model, parallel)
    return Needs(*map(round, (*state, total - sum(state) - gathered, gathered)))


def memory(model: Transformer, parallel: ParallelConfig, assignment: StageAssignment) -> int:
    """Return the peak memory of the most loaded device, in bytes."""
    return needs(model, parallel, assignment).total
