"""The Llama decoder, with tensor-parallel partitions, LoRA, and Hugging Face weight names."""

import zlib
from collections.abc import Sequence
from copy import copy
from typing import TYPE_CHECKING, Any

import numpy as np
from mindspore import Parameter, ParameterTuple, Tensor, nn, ops
from mindspore.common.initializer import Normal, initializer

from ..settings import Params, is_long_context
from .config import Config
from .layers import MLP, Attention, DotProductAttention, HeadNorm, RMSNorm, RotaryHeads, RotaryTables
from .linear import Linear, LoRA
from .operators import create_mask
from .rope_tables import create_rotary_tables

if TYPE_CHECKING:
    from muster import Context

COLUMN_PARALLEL, ROW_PARALLEL = 0, 1
"""The axis along which a weight of shape (outputs, inputs) is partitioned."""


class Decoder(nn.Cell):  # type: ignore[misc]
    """Returns the final hidden states. The loss computes the logits."""

    def __init__(self, root: "Scope", table: Sequence[Parameter], lengths: Sequence[int]) -> None:
        super().__init__()
        config = root.config
        ropes = {window: config.sliding_rope if window else config.rope for window in config.windows}
        tables = {
            window: {length: create_rotary_tables(rope, config.head_dim, length) for length in lengths}
            for window, rope in ropes.items()
        }
        scopes = [
            root.enter(f"model.layers.{index}", is_frozen=index < root.params.frozen_layers)
            for index in range(config.num_hidden_layers)
        ]
        self.embed_tokens = root.ctx.VocabEmbedding(table, padding_idx=config.pad_token_id)
        self.windows, self.scales_embeddings = config.windows, config.scales_embeddings
        create_layer = PostNormLayer if config.post_norms else DecoderLayer
        self.layers = nn.CellList(list(map(create_layer, scopes, [tables[window] for window in self.windows])))
        self.norm, self.is_blockwise = root.create_norm("model.norm"), is_long_context(lengths)

    def construct(self, ids: Tensor, positions: Tensor) -> Tensor:
        x = self.embed_tokens(ids.reshape(-1))
        if self.scales_embeddings:
            x = x * x.shape[1] ** 0.5
        masks = {window: limit_context(positions, window) for window in dict.fromkeys(self.windows)}
        if not self.is_blockwise:
            masks = {window: create_mask(each) for window, each in masks.items()}
        for layer, window in zip(self.layers, self.windows, strict=True):
            x = layer(x, masks[window])
        return self.norm(x)


def limit_context(positions: Tensor, window: int | None) -> Tensor:
    """Return the number of earlier tokens that each token attends to. The window includes the token itself."""
    return ops.minimum(positions, window - 1) if window else positions


class DecoderLayer(nn.Cell):  # type: ignore[misc]
    """Attention and an MLP, each after a norm and with a residual connection."""

    def __init__(self, scope: "Scope", rotary_tables: RotaryTables) -> None:
        super().__init__()
        self.input_layernorm = scope.create_norm("input_layernorm")
        self.self_attn = create_attention(scope.enter("self_attn"), rotary_tables)
        self.post_attention_layernorm = scope.create_norm("post_attention_layernorm")
        self.mlp = create_mlp(scope.enter("mlp"))

    def construct(self, x: Tensor, mask: Tensor) -> Tensor:
        x = x + self.self_attn(self.input_layernorm(x), mask)
        return x + self.mlp(self.post_attention_layernorm(x))


class PostNormLayer(DecoderLayer):
    """Also normalizes the outputs of the attention and the MLP. `post_attention_layernorm` is the first of these."""

    def __init__(self, scope: "Scope", rotary_tables: RotaryTables) -> None:
        super().__init__(scope, rotary_tables)
        self.pre_feedforward_layernorm = scope.create_norm("pre_feedforward_layernorm")
        self.post_feedforward_layernorm = scope.create_norm("post_feedforward_layernorm")

    def construct(self, x: Tensor, mask: Tensor) -> Tensor:
        x = x + self.post_attention_layernorm(self.self_attn(self.input_layernorm(x), mask))
        return x + self.post_feedforward_layernorm(self.mlp(self.pre_feedforward_layernorm(x)))


class TensorParallel(nn.Cell):  # type: ignore[misc]
    """The sum of partitions. Their shared weights are arguments of `ctx.Sum`, which all-reduces the gradients."""

    def __init__(self, scope: "Scope", partitions: Sequence[nn.Cell]) -> None:
        super().__init__()
        self.shared = ParameterTuple(scope.shared) if scope.shared else ()
        self.partitions = scope.ctx.Sum(partitions) if len(partitions) > 1 else partitions[0]

    def construct(self, *inputs: Tensor) -> Tensor:
        return self.partitions(*inputs, self.shared)


def create_attention(scope: "Scope", rotary_tables: RotaryTables) -> TensorParallel:
    """Return attention that is partitioned by key-value heads."""
    config = scope.config
    keys = scope.split(config.num_key_value_heads) * config.head_dim
    queries = keys * config.num_attention_heads // config.num_key_value_heads
    projections = zip(
        scope.create_linear("q_proj", queries, COLUMN_PARALLEL),
        scope.create_linear("k_proj", keys, COLUMN_PARALLEL),
        scope.create_linear("v_proj", keys, COLUMN_PARALLEL),
        scope.create_linear("o_proj", queries, ROW_PARALLEL),
        strict=True,
    )
    names = "qk" if config.qk_norm else ""
    norms = [scope.share(f"{name}_norm.weight", initialize_norm(config, config.head_dim)) for name in names]
    create_attend = scope.ctx.BlockwiseAttention if is_long_context(rotary_tables) else DotProductAttention
    partitions = [
        Attention(
            each,
            [HeadNorm(config, index) for index in norms],
            RotaryHeads(config.head_dim, rotary_tables),
            create_attend(scale=config.attention_scale),
        )
        for each in projections
    ]
    return TensorParallel(scope, partitions)


def create_mlp(scope: "Scope") -> TensorParallel:
    """Return an MLP that is partitioned by hidden units."""
    widths = scope.split(scope.config.intermediate_size)
    projections = zip(
        scope.create_linear("gate_proj", widths, COLUMN_PARALLEL),
        scope.create_linear("up_proj", widths, COLUMN_PARALLEL),
        scope.create_linear("down_proj", widths, ROW_PARALLEL),
        strict=True,
    )
    return TensorParallel(scope, [MLP(each, scope.config.activation) for each in projections])


def initialize_norm(config: Config, width: int) -> Any:
    """Return the weight with which a norm multiplies by 1."""
    return initializer("zeros" if config.zero_centered_norms else "ones", width)


def list_saved_modules(config: Config, params: Params) -> list[str]:
    """Return the modules that a LoRA job trains in full."""
    return ["lm_head", *["model.embed_tokens"] * config.tie_word_embeddings] if params.lora_head else []


class Scope:
    """Creates the parameters whose names in the weight files start with `prefix`."""

    def __init__(self, ctx: "Context", config: Config, params: Params) -> None:
        self.ctx, self.config, self.params = ctx, config, params
        self.prefix, self.is_frozen, self.is_reference = "", False, False
        self.shared: list[Parameter] = []
        self.frozen: dict[str, list[Parameter]] = {}
        """The frozen weights of all scopes, by name."""

    def enter(self, name: str, is_frozen: bool = False) -> "Scope":
        """Return the scope of a submodule."""
        scope = copy(self)
        scope.prefix, scope.is_frozen, scope.shared = f"{self.prefix}{name}.", self.is_frozen or is_frozen, []
        return scope

    def as_reference(self) -> "Scope":
        """Return the scope of a second, frozen model without adapters."""
        scope = copy(self)
        scope.is_frozen = scope.is_reference = True
        return scope

    def bind(self, name: str, parameters: list[Parameter], axis: int = 0) -> list[Parameter]:
        """Bind slices to the tensor `name` and return them. A reference gets the model's own, if those are frozen."""
        if (name := self.prefix + name) not in self.frozen:
            self.ctx.bind_weight(name, parameters, axis, is_reference=self.is_reference)
        return parameters if parameters[0].requires_grad else self.frozen.setdefault(name, parameters)

    def split(self, count: int) -> Any:
        """Return each partition's share of `count`."""
        return (count + np.arange(self.params.parts)) // self.params.parts

    def create_weight(self, name: str, slices: Sequence[Any], axis: int = 0) -> list[Parameter]:
        """Return one parameter for each slice of the tensor `name`."""
        is_trained = not self.is_frozen and (not self.params.lora or ".lora_" in name)
        parameters = [Parameter(values, requires_grad=is_trained) for values in slices]
        return self.bind(name, parameters, axis)

    def share(self, name: str, values: Any) -> int:
        """Create a parameter that all partitions use, and return its index in `shared`."""
        self.shared += self.create_weight(name, [values])
        self.shared[-1].name = name.replace(".", "_")
        return len(self.shared) - 1

    def create_table(self, name: str) -> list[Parameter]:
        """Return the partitions of an embedding or output head."""
        config, params = self.config, self.params
        init = Normal(config.initializer_range)
        table = self.ctx.vocab_table(config.vocab_size, config.hidden_size, params.parts, init)
        is_trained = name in list_saved_modules(config, params) or not (params.lora or params.frozen_layers)
        for parameter in table:
            parameter.requires_grad = is_trained and not self.is_frozen
        return self.bind(f"{name}.weight", table)

    def create_norm(self, name: str) -> RMSNorm:
        """Return a norm of the hidden states."""
        [weight] = self.create_weight(f"{name}.weight", [initialize_norm(self.config, self.config.hidden_size)])
        return RMSNorm(weight, self.config)

    def create_linear(self, name: str, widths: Any, axis: int) -> list[Linear]:
        """Return the partitions of a projection. They have `widths` along `axis`, and the hidden size otherwise."""
        hidden, std = self.config.hidden_size, self.config.initializer_range
        shapes = [(width, hidden) if axis == COLUMN_PARALLEL else (hidden, width) for width in widths.tolist()]
        weights = self.create_weight(f"{name}.weight", [initializer(Normal(std), shape) for shape in shapes], axis)
        biases: list[Parameter | None] = [None] * len(shapes)
        adapters: Sequence[LoRA | None] = [None] * len(shapes)
        if name in self.config.biased:
            count = len(shapes) if axis == COLUMN_PARALLEL else 1  # row-parallel outputs are summed
            biases[:count] = self.create_weight(f"{name}.bias", [initializer("zeros", n) for n, _ in shapes[:count]])
        if name in self.params.lora_targets and not self.is_frozen:
            adapters = self.create_lora(name, widths, axis)
        return [Linear(*each) for each in zip(weights, biases, adapters, strict=True)]

    def create_lora(self, name: str, widths: Any, axis: int) -> list[LoRA]:
        """Return the partitions of an adapter. As in peft, A is uniform within ±1/sqrt(inputs), and B is zero."""
        rank, hidden, shares_a = self.params.lora, self.config.hidden_size, axis == COLUMN_PARALLEL
        inputs, outputs = (hidden, sum(widths)) if shares_a else (sum(widths), hidden)
        rng = np.random.default_rng([self.ctx.seed, zlib.crc32((self.prefix + name).encode())])
        a = f"{name}.lora_A.weight", (rng.uniform(-1, 1, (rank, inputs)) / inputs**0.5).astype(np.float32)
        b = f"{name}.lora_B.weight", np.zeros((outputs, rank), np.float32)
        whole, (sliced, values) = (a, b) if shares_a else (b, a)
        slices = [each.copy() for each in np.split(values, np.cumsum(widths)[:-1], axis)]
        index, scale = self.share(*whole), self.params.lora_alpha / rank
        factors = self.create_weight(sliced, slices, axis)
        return [LoRA(factor, index, shares_a, scale, self.params.lora_dropout) for factor in factors]
