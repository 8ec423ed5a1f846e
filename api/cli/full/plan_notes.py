"""What `muster plan --device` says below its table: the model's size, and what Muster lacks to train it."""

from collections.abc import Iterator, Sequence
from math import ceil

from api.cli.full.on_devices import usable_memory
from service.planning.accelerators import ClusterSpec
from service.planning.configs import ParsedModel
from service.planning.parallel_config import STATE, WEIGHT, count_cache_bytes, count_startup_bytes
from service.planning.transformer import Transformer
from workers.common.messages.reason import Json
from workers.recipes.finetune.models.config import PREDICTION_LAYERS


def describe_model(parsed: ParsedModel, cluster: ClusterSpec) -> Iterator[str]:
    """Yield the model's size, and the limits of that count."""
    model = parsed.model
    yield f"{model.weights:,} parameters, sequence length {model.length:,}"
    if model.inactive:
        active = model.weights - model.inactive
        yield f"{active:,} are active per token. Experts are split over the tensor-parallel ranks, with even load."
    state = (WEIGHT if model.lora else STATE) * model.weights
    if (devices := ceil(state / usable_memory(cluster))) > cluster.device.each:
        what = "frozen weights" if model.lora else "weights, gradients and optimizer state"
        yield f"One replica's {what} take {_format_size(state)}, which alone fill {devices:,} devices."
    if model.rollout_batch_size:
        size = _format_size(model.layers * count_cache_bytes(model))
        yield f"Memory includes a key-value cache of {size} per replica, but no KL reference or teacher."
        yield "Step times omit the rollouts."
    if count := parsed.omitted_predictors:
        yield f"Multi-token prediction is not counted. For `muster pretrain`, add --set {PREDICTION_LAYERS}={count}."
    if parsed.untested:
        yield f"Approximation: {parsed.untested}. Size, memory and step time may be far off."
    if parsed.is_multimodal:
        yield "Language model only: vision and audio encoders are not counted."


def list_limitations(parsed: ParsedModel, cluster: ClusterSpec, layouts: Sequence[Json]) -> Iterator[str]:
    """Yield the missing features that affect this model, or the first layout of the plan."""
    model = parsed.model
    first = layouts[0]
    if (startup := count_startup_bytes(model, first["tensor"])) > cluster.device.memory:
        yield (
            f"The job cannot start with --parts {first['tensor']}: each rank first traces a partition, which needs at "
            f"least {_format_size(startup)}, but a device has {_format_size(cluster.device.memory)}. Raise --parts."
        )
    if model.experts.layers:
        yield from _describe_experts(model, cluster, first)
    yield from _describe_buffers(model, cluster, layouts)
    activations = min(layout["needs"]["activations"] for layout in layouts)
    is_too_long = not first["fits"] and activations > usable_memory(cluster) / 2
    if is_too_long and not model.rollout_batch_size:
        yield f"No context parallelism: a device computes all {model.length:,} tokens of a sequence."
    if parsed.quantization:
        yield (
            f"No quantized weights or matmuls: the config has {parsed.quantization} weights, "
            f"but they take {_format_size(WEIGHT * model.weights)} in 16 bits."
        )


def _describe_experts(model: Transformer, cluster: ClusterSpec, first: Json) -> Iterator[str]:
    tensor = first["tensor"]
    if tensor > 1:
        yield (
            f"No all-to-all expert parallelism: each of the first layout's {tensor} tensor-parallel ranks gets all "
            "tokens, and holds the activations of all their experts."
        )
    if (nodes := ceil(tensor / cluster.device.each)) > 1:
        yield f"These ranks span {nodes} nodes, so every layer's all-reduces cross the network."
    if tensor > model.groups:
        yield f"They outnumber the {model.groups} key-value heads, so each computes all of the attention."
    if first["weights"] > 1:
        yield "Weight sharding gathers all experts for each micro-batch, although a token uses few of them."


def _describe_buffers(model: Transformer, cluster: ClusterSpec, layouts: Sequence[Json]) -> Iterator[str]:
    first = layouts[0]
    if not model.lora and (buffers := first["gradient_buffers"]) > 1:
        yield f"Adding a replica's {first['shards']} micro-batches in a fixed order takes {buffers} gradient buffers."
    if (size := first["accumulation_group_size"]) > 1:
        yield f"That assumes accumulation_group_size: {size}, which `muster finetune` and `muster pretrain` choose."
    limit = usable_memory(cluster)
    excess = (first["memory_after_loss"] or 0) - limit
    if first["fits"] and excess > 0:
        is_safe = [each["fits"] and 0 < (each["memory_after_loss"] or 0) <= limit for each in layouts]
        remedy = f"Use the layout in row {is_safe.index(True) + 1}, or set" if any(is_safe) else "Set"
        yield (
            f"After the loss of a replica, the first layout's gradient buffers exceed the usable memory by "
            f"{_format_size(excess)}. {remedy} ranks.min to the rank count, so that the job waits for a replacement."
        )


def _format_size(size: float) -> str:
    return f"{size / 1e9:,.0f} GB" if size >= 1e10 else f"{size / 1e9:.2g} GB"
