"""The floating-point operations of training on one token, from which a job reports its model FLOPs utilization.

The convention is Megatron-LM's. A multiply-add is two operations, and the backward pass costs twice the forward pass.
Only matrix products count, including the output head's and those of a token's own experts. Causal attention counts
half of its square, whatever the documents; PaLM's formula (arXiv:2204.02311) counts all of it. Recomputation, LoRA's
own factors and the gradients of frozen weights do not count.
"""

from ..settings import Params
from .config import Config, DeltaNetConfig, ExpertsConfig, LatentConfig


def count_flops_per_token(config: Config, params: Params) -> float:
    """Return the operations of the forward and backward passes, for sequences of `params.length` tokens."""
    is_head_frozen = params.frozen_layers or params.uses_lora
    head = (3 if params.lora_head or not is_head_frozen else 2) * config.vocab_size * config.hidden_size
    total: float = head + config.prediction_layers * (head + 3 * 2 * config.hidden_size**2)
    for index in range(config.num_hidden_layers + config.prediction_layers):
        if config.delta_net and index in config.delta_net.layers:
            weights, mixing = _count_delta_net(config, config.delta_net)
        elif config.latent:
            weights, mixing = _count_latent_attention(config, config.latent, params.length)
        else:
            window = config.windows[index] if index < config.num_hidden_layers else None
            weights, mixing = _count_attention(config, window, params.length)
        weights += _count_mlp(config, index)
        is_frozen = index < params.frozen_layers  # the backward pass ends above such a layer
        total += weights + mixing if is_frozen else (2 if params.uses_lora else 3) * weights + 3 * mixing
    return 2.0 * total


def _count_attention(config: Config, window: int | None, length: int) -> tuple[int, float]:
    """Return a token's multiply-adds with weights, and those with other tokens."""
    queries = config.num_attention_heads * config.head_dim
    keys = config.num_key_value_heads * config.head_dim
    widths = (3 if config.gates_attention else 2) * queries + 2 * keys
    most = min(window or length, length)
    mean_context = most - most**2 / (2 * length)
    return config.hidden_size * widths, 2 * queries * mean_context


def _count_latent_attention(config: Config, sizes: LatentConfig, length: int) -> tuple[int, float]:
    """Count the heads without their padding."""
    heads = config.num_attention_heads
    weights = sum(rows * columns for rows, columns in sizes.describe_projections(config.hidden_size, heads).values())
    return weights, heads * (sizes.key_dim + sizes.value_dim) * length / 2


def _count_delta_net(config: Config, sizes: DeltaNetConfig) -> tuple[int, float]:
    """Count the recurrence, in which each token reads a head's state twice and writes it once."""
    values = sizes.num_value_heads * sizes.value_head_dim
    features = 2 * sizes.num_key_heads * sizes.key_head_dim + values
    widths = features + 2 * values + 2 * sizes.num_value_heads
    return config.hidden_size * widths + features * sizes.conv_kernel_dim, 3 * values * sizes.key_head_dim


def _count_mlp(config: Config, index: int) -> int:
    experts = config.experts
    if not experts or index not in experts.layers:
        return 3 * config.hidden_size * config.intermediate_size
    return config.hidden_size * _sum_active_widths(experts)


def _sum_active_widths(config: ExpertsConfig) -> int:
    gates = config.count + bool(config.shared_width and not config.routing)
    return 3 * (config.top_k * config.width + config.shared_width) + gates
