"""An estimate of the size of a recipe job's checkpoints, from its config.json."""

from collections.abc import Iterator

from workers.recipes.finetune.models.config import Config, select_lora_targets
from workers.recipes.finetune.settings import MLP, Params

STATE_BYTES = 12
"""Per trained parameter: the weight and the two moments of AdamW, in float32."""
HALF_DTYPES = ("bfloat16", "float16")
ROUTED = "experts."
"""The prefix of a routed expert's projections."""
Shape = tuple[int, int]


def estimate_checkpoint(config: Config, params: Params, parameters: int, execution: str) -> tuple[int, int] | None:
    """Return the bytes of one checkpoint, and of the frozen weights, which a job stores once.

    Returns None for a continued adapter, whose ranks only its weights show.
    """
    if params.adapter:
        return None
    if not params.lora and not params.frozen_layers:
        return STATE_BYTES * parameters, 0
    layers = range(params.frozen_layers, config.num_hidden_layers + config.prediction_layers)
    projections = [each for index in layers for each in _list_projections(config, index)]
    hidden = config.hidden_size
    if params.lora:
        unfrozen = config.vocab_size * hidden if params.lora_head else 0
        routed = select_lora_targets(config, params, is_routed=True)
        targets = {*select_lora_targets(config, params), *(ROUTED + name for name in routed)}
        added = sum(params.lora * sum(shape) for name, shape in projections if name in targets)
    else:
        unfrozen = sum(rows * columns for _, (rows, columns) in projections) + config.prediction_layers * 2 * hidden**2
        added = 0
    dtype = config.values.get("dtype") or config.values.get("torch_dtype")
    frozen_bytes = 2 if dtype in HALF_DTYPES and execution != "graph" else 4
    return STATE_BYTES * (unfrozen + added), frozen_bytes * (parameters - unfrozen)


def _list_projections(config: Config, index: int) -> Iterator[tuple[str, Shape]]:
    """Yield the name of each matrix in a layer, and its sizes in either order."""
    if config.latent:
        yield from config.latent.describe_projections(config.hidden_size, config.num_attention_heads).items()
    else:
        yield from ((name, (config.hidden_size, width)) for name, width in _describe_attention(config, index).items())
    yield from ((name, (config.hidden_size, width)) for name, width in _list_mlp_widths(config, index))


def _list_mlp_widths(config: Config, index: int) -> Iterator[tuple[str, int]]:
    experts = config.experts
    if not experts or index not in experts.layers:
        widths = [config.intermediate_size]
    else:
        widths = [experts.shared_width] if experts.shared_width else []
        yield "gate", experts.count
        yield from ((ROUTED + name, experts.width) for name in MLP * experts.count)
        if experts.shared_width and not experts.routing:
            yield "shared_expert_gate", 1
    factors = {"gate_up_proj": 2, "down_proj": 1} if config.fuses_gate_up else dict.fromkeys(MLP, 1)
    yield from ((name, factor * width) for width in widths for name, factor in factors.items())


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
