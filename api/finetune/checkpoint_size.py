"""An estimate of the size of a recipe job's checkpoints, from its config.json."""

from collections.abc import Iterator

from workers.recipes.finetune.models.config import Config
from workers.recipes.finetune.settings import MLP, Params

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
    layers = range(params.frozen_layers, config.num_hidden_layers)
    projections = [each for index in layers for each in _list_projections(config, index)]
    hidden = config.hidden_size
    if params.lora:
        unfrozen = config.vocab_size * hidden if params.lora_head else 0
        added = sum(params.lora * (hidden + width) for name, width in projections if name in params.lora_targets)
    else:
        unfrozen = sum(hidden * width for _, width in projections)
        added = 0
    dtype = config.values.get("dtype") or config.values.get("torch_dtype")
    frozen_bytes = 2 if dtype in HALF_DTYPES and execution != "graph" else 4
    return STATE_BYTES * (unfrozen + added), frozen_bytes * (parameters - unfrozen)


def _list_projections(config: Config, index: int) -> Iterator[tuple[str, int]]:
    """Yield the name of each matrix in a layer, and its size along the axis that is not the hidden size."""
    yield from _describe_attention(config, index).items()
    experts = config.experts
    if not experts or index not in experts.layers:
        widths = [config.intermediate_size]
    else:
        widths = [experts.width] * experts.count
        yield "gate", experts.count
        if experts.shared_width:
            widths.append(experts.shared_width)
            yield "shared_expert_gate", 1
    yield from ((name, width) for width in widths for name in MLP)


def _describe_attention(config: Config, index: int) -> dict[str, int]:
    sizes = config.delta_net
    if sizes and index in sizes.layers:
        values = sizes.num_value_heads * sizes.value_head_dim
        features = 2 * sizes.num_key_heads * sizes.key_head_dim + values
        gates = dict.fromkeys(("in_proj_a", "in_proj_b"), sizes.num_value_heads)
        return {"in_proj_qkv": features, "in_proj_z": values, "out_proj": values, **gates}
    queries = config.num_attention_heads * config.head_dim
    keys = config.num_key_value_heads * config.head_dim
    gated = 2 * queries if config.gates_attention else queries
    return {"q_proj": gated, "k_proj": keys, "v_proj": keys, "o_proj": queries}
