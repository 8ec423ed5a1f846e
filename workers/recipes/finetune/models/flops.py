"""The floating-point operations of training on one token, from which a job reports its model FLOPs utilization.

The convention is Megatron-LM's. A multiply-add is two operations, and the backward pass costs twice the forward pass.
Only matrix products count, including the output head's and those of a token's own experts. Causal attention counts
half of its square, whatever the documents; PaLM's formula (arXiv:2204.02311) counts all of it. Recomputation, LoRA's
own factors and the gradients of frozen weights do not count.
"""

from ..settings import Params
from .config import Config
from .shapes import count_weights, describe_layer, describe_prediction_input


def count_flops_per_token(config: Config, params: Params) -> float:
    """Return the operations of the forward and backward passes, for sequences of `params.length` tokens."""
    is_head_frozen = params.frozen_layers or params.uses_lora
    head = (3 if params.lora_head or not is_head_frozen else 2) * config.vocab_size * config.hidden_size
    prediction_input = count_weights(describe_prediction_input(config.hidden_size))
    total: float = head + config.prediction_layers * (head + 3 * prediction_input)
    for index in range(config.num_hidden_layers + config.prediction_layers):
        weights = _count_active_weights(config, index)
        mixing = _count_mixing(config, index, params.length)
        is_frozen = index < params.frozen_layers  # the backward pass ends above such a layer
        total += weights + mixing if is_frozen else (2 if params.uses_lora else 3) * weights + 3 * mixing
    return 2.0 * total


def _count_active_weights(config: Config, index: int) -> int:
    """Return a token's multiply-adds with the weights of a layer."""
    dense, expert = describe_layer(config, index)
    count = count_weights(dense)
    if config.experts:
        count += config.experts.top_k * count_weights(expert)
    if config.delta_net and index in config.delta_net.layers:
        count += config.delta_net.channels * config.delta_net.conv_kernel_dim
    return count


def _count_mixing(config: Config, index: int, length: int) -> float:
    """Return a token's multiply-adds with other tokens in a layer."""
    heads = config.num_attention_heads
    delta_net = config.delta_net
    if delta_net and index in delta_net.layers:  # each token reads a head's state twice and writes it once
        return 3 * delta_net.num_value_heads * delta_net.value_head_dim * delta_net.key_head_dim
    if config.latent:  # the heads' padding does not count
        return heads * (config.latent.key_dim + config.latent.value_dim) * length / 2
    window = config.windows[index] if index < config.num_hidden_layers else None
    most = min(window or length, length)
    mean_context = most - most**2 / (2 * length)
    return 2 * heads * config.head_dim * mean_context
