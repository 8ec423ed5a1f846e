"""The shapes of a layer's matrices, for the cells, the FLOPs, a checkpoint's size and the planner.

`Scope.create_partitions` creates the matrices in the order of their entries, which decides their random initial values.
DeltaNet and the experts divide theirs in other ways, and compute them; test_weight_shapes.py compares both.
"""

from .config import Config, DeltaNetConfig, ExpertsConfig, LatentConfig

Shapes = dict[str, tuple[int, int]]
"""The outputs and inputs of each projection, by the last part of its module's name."""


def count_weights(shapes: Shapes) -> int:
    """Return the number of elements in these matrices."""
    return sum(outputs * inputs for outputs, inputs in shapes.values())


def describe_layer(config: Config, index: int) -> tuple[Shapes, Shapes]:
    """Return the projections of a layer that get every token, and those of one of its routed experts, if any."""
    hidden = config.hidden_size
    heads = config.num_attention_heads
    if config.delta_net and index in config.delta_net.layers:
        shapes = describe_delta_net(hidden, config.delta_net)
    elif config.latent:
        shapes = describe_latent_attention(hidden, heads, config.latent)
    else:
        shapes = describe_attention(hidden, heads, config.num_key_value_heads, config.head_dim, config.gates_attention)
    experts = config.experts
    if not experts or index not in experts.layers:
        return shapes | describe_mlp(hidden, config.intermediate_size, config.fuses_gate_up), {}
    if experts.shared_width:
        shapes |= describe_mlp(hidden, experts.shared_width, config.fuses_gate_up)
    return shapes | describe_gates(hidden, experts), describe_mlp(hidden, experts.width)


def describe_attention(hidden: int, heads: int, key_value_heads: int, head_dim: int, is_gated: bool) -> Shapes:
    """Return the projections of grouped-query attention. With `is_gated`, the queries' also returns the gates."""
    queries = heads * head_dim
    keys = key_value_heads * head_dim
    return {
        "q_proj": (2 * queries if is_gated else queries, hidden),
        "k_proj": (keys, hidden),
        "v_proj": (keys, hidden),
        "o_proj": (hidden, queries),
    }


def describe_latent_attention(hidden: int, heads: int, sizes: LatentConfig) -> Shapes:
    """Return the projections of latent attention, whose heads have no padding."""
    return describe_down_projections(hidden, sizes) | describe_latent_heads(hidden, heads, sizes)


def describe_latent_heads(hidden: int, heads: int, sizes: LatentConfig) -> Shapes:
    """Return the projections to the queries, to the keys and values, and from the heads."""
    return {
        "q_proj" if sizes.query_rank is None else "q_b_proj": (heads * sizes.key_dim, sizes.query_rank or hidden),
        "kv_b_proj": (heads * (sizes.plain_dim + sizes.value_dim), sizes.key_value_rank),
        "o_proj": (hidden, heads * sizes.value_dim),
    }


def describe_down_projections(hidden: int, sizes: LatentConfig) -> Shapes:
    """Return the projections to the latent vectors, which every tensor-parallel rank computes."""
    shapes = {"kv_a_proj_with_mqa": (sizes.key_value_rank + sizes.rotary_dim, hidden)}
    return shapes if sizes.query_rank is None else shapes | {"q_a_proj": (sizes.query_rank, hidden)}


def describe_delta_net(hidden: int, sizes: DeltaNetConfig) -> Shapes:
    """Return the projections of Gated DeltaNet."""
    values = sizes.num_value_heads * sizes.value_head_dim
    return {
        "in_proj_qkv": (sizes.channels, hidden),
        "in_proj_z": (values, hidden),
        "in_proj_a": (sizes.num_value_heads, hidden),
        "in_proj_b": (sizes.num_value_heads, hidden),
        "out_proj": (hidden, values),
    }


def describe_mlp(hidden: int, width: int, is_fused: bool = False) -> Shapes:
    """Return the projections of a gated MLP. With `is_fused`, one tensor has the gate and up projections."""
    if is_fused:
        return {"gate_up_proj": (2 * width, hidden), "down_proj": (hidden, width)}
    return {"gate_proj": (width, hidden), "up_proj": (width, hidden), "down_proj": (hidden, width)}


def describe_gates(hidden: int, sizes: ExpertsConfig) -> Shapes:
    """Return the router and the shared expert's gate, which every tensor-parallel rank computes."""
    has_shared_gate = sizes.shared_width and not sizes.routing
    return {"gate": (sizes.count, hidden)} | ({"shared_expert_gate": (1, hidden)} if has_shared_gate else {})


def describe_prediction_input(hidden: int) -> Shapes:
    """Return the projection that a layer for multi-token prediction has in addition to `describe_layer`."""
    return {"eh_proj": (hidden, 2 * hidden)}
