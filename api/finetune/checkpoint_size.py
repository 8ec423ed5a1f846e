"""An estimate of the size of a recipe job's checkpoints, from its config.json."""

from collections.abc import Sequence

from workers.recipes.finetune.models.config import Config, select_lora_targets
from workers.recipes.finetune.models.shapes import Shapes, count_weights, describe_layer, describe_prediction_input
from workers.recipes.finetune.settings import Params

STATE_BYTES = 12
"""Per trained parameter: the weight and the two moments of AdamW, in float32."""
HALF_DTYPES = ("bfloat16", "float16")


def estimate_checkpoint(config: Config, params: Params, parameters: int, execution: str) -> tuple[int, int] | None:
    """Return the bytes of one checkpoint, and of the frozen weights, which a job stores once.

    Returns None for a continued adapter, whose ranks only its weights show.
    """
    if params.adapter:
        return None
    if not params.lora and not params.frozen_layers:
        return STATE_BYTES * parameters, 0
    indexes = range(params.frozen_layers, config.num_hidden_layers + config.prediction_layers)
    layers = [describe_layer(config, index) for index in indexes]
    experts = config.experts.count if config.experts else 0
    if params.lora:
        unfrozen = config.vocab_size * config.hidden_size if params.lora_head else 0
        targets = select_lora_targets(config, params)
        routed = select_lora_targets(config, params, is_routed=True)
        sizes = (_sum_sizes(dense, targets) + experts * _sum_sizes(expert, routed) for dense, expert in layers)
        added = params.lora * sum(sizes)
    else:
        unfrozen = sum(count_weights(dense) + experts * count_weights(expert) for dense, expert in layers)
        unfrozen += config.prediction_layers * count_weights(describe_prediction_input(config.hidden_size))
        added = 0
    dtype = config.values.get("dtype") or config.values.get("torch_dtype")
    frozen_bytes = 2 if dtype in HALF_DTYPES and execution != "graph" else 4
    return STATE_BYTES * (unfrozen + added), frozen_bytes * (parameters - unfrozen)


def _sum_sizes(shapes: Shapes, targets: Sequence[str]) -> int:
    """Return the outputs and inputs of the targets, which is the number of their adapters' weights at rank 1."""
    return sum(sum(shape) for name, shape in shapes.items() if name in targets)
