"""Trains or fine-tunes a Llama described by a Hugging Face config.json. See job.yaml for the parameters."""

import json
from pathlib import Path
from pydoc_data.topics import topics
from types import SimpleNamespace
from typing import TYPE_CHECKING

import numpy as np
from layers import MLP, Attention, Positions, RMSNorm
from mindspore import nn
from mindspore.common.initializer import Normal

if TYPE_CHECKING:
    from muster import Context

DEFAULTS = {"rope_theta": 10000.0, "rms_norm_eps": 1e-6, "initializer_range": 0.02, "tie_word_embeddings": False}
FIXED = {
    "model_type": "llama",
    "hidden_act": "silu",
    "attention_bias": False,
    "attention_dropout": 0,
    "mlp_bias": False,
    "rope_scaling": None,
    "rope_type": "default",
}
"""Settings of which this model implements one value."""


class DecoderLayer(nn.Cell):
    def __init__(self, ctx, name, config, positions, parts):
        super().__init__()
        attention = [Attention(config, groups, positions) for groups in split(config.num_key_value_heads, parts)]
        mlp = [MLP(config, width) for width in split(config.intermediate_size, parts)]
        self.input_layernorm = RMSNorm(config)
        self.self_attn = join(ctx, f"{name}.self_attn", attention, q_proj=0, k_proj=0, v_proj=0, o_proj=1)
        self.post_attention_layernorm = RMSNorm(config)
        self.mlp = join(ctx, f"{name}.mlp", mlp, gate_proj=0, up_proj=0, down_proj=1)
        for norm in ("input_layernorm", "post_attention_layernorm"):
            ctx.bind_weight(f"{name}.{norm}.weight", getattr(self, norm).weight)

    def construct(self, x):
        x = x + self.self_attn(self.input_layernorm(x))
        return x + self.mlp(self.post_attention_layernorm(x))


class Llama(nn.Cell):
    """Returns the final hidden states. The loss computes the logits."""

    def __init__(self, ctx, config, table, length, parts):
        super().__init__()
        positions = Positions(config, length)
        names = [f"model.layers.{index}" for index in range(config.num_hidden_layers)]
        self.embed_tokens = ctx.VocabEmbedding(table)
        self.layers = nn.CellList([DecoderLayer(ctx, name, config, positions, parts) for name in names])
        self.norm = RMSNorm(config)
        ctx.bind_weight("model.norm.weight", self.norm.weight)

    def construct(self, ids):
        x = self.embed_tokens(ids.reshape(-1))
        for layer in self.layers:
            x = layer(x)
        return self.norm(x)


def split(count, parts):
    return [(count + index) // parts for index in range(parts)]


def join(ctx, name, partitions, **axes):
    """Return the sum of tensor-parallel partitions, and declare the axis along which each weight is split."""
    for weight, axis in axes.items():
        ctx.bind_weight(f"{name}.{weight}.weight", [getattr(cell, weight) for cell in partitions], axis)
    return ctx.Sum(partitions) if len(partitions) > 1 else partitions[0]


def create_table(ctx, name, config, parts):
    table = ctx.vocab_table(config.vocab_size, config.hidden_size, parts, Normal(config.initializer_range))
    ctx.bind_weight(name, table)
    return table


def read_config(path, overrides):
    given = {name: value for name, value in json.loads(path.read_bytes()).items() if value is not None}
    config = DEFAULTS | given | given.get("rope_parameters", {}) | overrides
    for name, supported in FIXED.items():
        if config.get(name, supported) != supported:
            raise ValueError(f"{path}: {name} is {config[name]!r}, but this model implements only {supported!r}")
    config.setdefault("num_key_value_heads", config["num_attention_heads"])
    config.setdefault("head_dim", config["hidden_size"] // config["num_attention_heads"])
    return SimpleNamespace(**config)


def read_samples(path, length, vocab_size):
    """Return input ids and next-token labels. Without a file, the tokens are the bytes of Python's help topics."""
    text = "\n".join(topics[name] for name in sorted(topics))
    tokens = np.load(path).ravel() if path else np.frombuffer(text.encode(), np.uint8)
    if tokens.min() < 0 or tokens.max() >= vocab_size:
        raise ValueError(f"token ids range from {tokens.min()} to {tokens.max()}, but vocab_size is {vocab_size}")
    windows = tokens[: len(tokens) - len(tokens) % (length + 1)].reshape(-1, length + 1).astype(np.int32)
    return windows[:, :-1], windows[:, 1:]


def build(ctx: "Context"):
    params = ctx.params
    model, length, parts = params.get("model"), params["length"], params["parts"]
    config = read_config(Path(model, "config.json") if model else ctx.asset("config.json"), params.get("config", {}))
    if not 1 <= parts <= config.num_key_value_heads:
        raise ValueError(f"params.parts is {parts}; use 1 to {config.num_key_value_heads}, the key-value head count")

    table = create_table(ctx, "model.embed_tokens.weight", config, parts)
    head = table if config.tie_word_embeddings else create_table(ctx, "lm_head.weight", config, parts)
    loss = ctx.VocabCrossEntropy(head)
    network = Llama(ctx, config, table, length, parts)
    if frozen := list(network.layers)[: params.get("frozen_layers", 0)]:
        for parameter in (*table, *head, *(item for layer in frozen for item in layer.get_parameters())):
            parameter.requires_grad = False

    return ctx.Program(
        network=network,
        loss=loss,
        optimizer=lambda parameters: ctx.AdamW(parameters, float(params["learning_rate"])),
        dataset=read_samples(params.get("tokens"), length, config.vocab_size),
        weights=model,
    )
