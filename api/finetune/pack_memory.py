"""A cautious estimate of the NPU memory that supervised fine-tuning needs for a pack, from the planner's model.

The factors cover what the recipe saves on the emulator beyond that model; see docs/decisions/language-models.md.
"""

from dataclasses import replace

from service.planning.parallel_config import (
    ADAM,
    GRADIENT,
    MASTER_WEIGHT,
    WEIGHT,
    ParallelConfig,
    Runtime,
    StageAssignment,
    activation_bytes,
    needs,
)
from service.planning.transformer import Transformer
from workers.common.spec.model import JobFields
from workers.recipes.finetune.components import LOSS_CHUNK_SIZE
from workers.recipes.finetune.settings import Params

PACK_LENGTH = 4096
EXPERT_PACK_LENGTH = 8192
"""From about these lengths, an NPU no longer waits for the host."""
OTHER_TARGETS_FACTOR = 6
"""Adapters on all projections have about this many times the parameters of the default ones."""
UNKNOWN_RANK = 256
"""Stands for the size of a continued adapter."""
FULL_STATE_FACTOR = 1.25
"""Full training also holds casts of the weights, and fp32 gradients of whole layers."""
TRAINED_FACTOR = 1.5
DROPOUT_FACTOR = 2
DELTA_NET_FACTOR = 3
BACKWARD_LAYERS = 2
"""A layer's backward pass temporarily takes this many times its activations."""


def describe_packs(spec: JobFields, params: Params, model: Transformer) -> dict[str, float]:
    """Return the wanted pack length, a rank's peak bytes without the layers' activations, and their bytes per token."""
    layout = spec.layout
    copies = max(1, spec.computing(spec.first_ranks) // layout.model_parallel)
    parallel = ParallelConfig(layout.tensor, layout.stages, copies, 1, layout.stages, weights=layout.weights)
    has_default_adapters = bool(params.lora) and not params.lora_targets
    rank = params.lora if has_default_adapters else OTHER_TARGETS_FACTOR * params.lora
    model = replace(model, flash=True, length=LOSS_CHUNK_SIZE, lora=rank or UNKNOWN_RANK * bool(params.adapter))
    buffers = max(1, spec.micro_batch_count // copies).bit_length() + (copies > layout.weights)
    fixed = needs(
        model, parallel, StageAssignment.even(model, layout.stages, "full"), Runtime(is_npu=True, buffers=buffers)
    )
    sharded = fixed.optimizer * (1 - MASTER_WEIGHT / ADAM) * (1 - 1 / layout.optimizer)
    trains_tables = params.lora_head or params.add_tokens
    tables = 2 * model.table * (ADAM + GRADIENT * buffers) / (layout.tensor * layout.weights) if trains_tables else 0
    base = fixed.total - sharded + tables if params.uses_lora else FULL_STATE_FACTOR * (fixed.total - sharded)
    layer = _count_layer_bytes(params, model, parallel, has_default_adapters)
    saved = MASTER_WEIGHT * model.hidden if spec.recompute == "all" else layer
    width = 2 if spec.precision.compute == "fp32" else 1
    return {
        "pack_length": EXPERT_PACK_LENGTH if model.experts.layers else PACK_LENGTH,
        "pack_base": width * base,
        # A pipeline's first stage holds as many micro-batches as there are stages.
        "pack_token": width * (model.layers * saved + BACKWARD_LAYERS * layer),
    }


def _count_layer_bytes(
    params: Params, model: Transformer, parallel: ParallelConfig, has_default_adapters: bool
) -> float:
    """Return the bytes that a layer saves for each token."""
    size = activation_bytes(replace(model, length=1), parallel, "none")
    if has_default_adapters:  # frozen experts do not save their inputs
        size -= WEIGHT * model.sparse_share * model.experts.top_k * (model.hidden + model.experts.width)
    else:
        size *= TRAINED_FACTOR
    size *= DROPOUT_FACTOR if params.lora_dropout or params.adapter else 1
    return size * (DELTA_NET_FACTOR if model.linear.layers else 1)
