"""The Llama decoder, and the variants of its layers that other families use."""

from collections.abc import Mapping, Sequence
from typing import Any

from mindspore import Parameter, Tensor, nn, ops

from ..components import is_long_context
from .delta_net import create_delta_net
from .experts import MixtureOfExperts
from .latent_attention import LatentAttention
from .layers import Attention, HeadNorm, RotaryTables, get_length
from .linear import Shared
from .operators import create_mask
from .scope import Scope, TensorParallel, create_mlp, initialize_norm
from .shapes import describe_attention


class Decoder(nn.Cell):  # type: ignore[misc]
    """Returns the final hidden states. The loss computes the logits."""

    def __init__(self, root: Scope, table: Sequence[Parameter], lengths: Sequence[int]) -> None:
        super().__init__()
        config = root.config
        backend = root.backend
        ropes = {window: config.sliding_rope if window else config.rope for window in config.windows}
        tables = {window: create_tables(root, rope, lengths) for window, rope in ropes.items()}
        self.has_padding = not root.params.is_pretraining
        """Whether `pad_token_id` and documents of one token are padding. Pretraining trains on both."""
        self.embed_tokens = root.ctx.VocabEmbedding(table, config.pad_token_id if self.has_padding else None)
        self.windows = config.windows
        self.scales_embeddings = config.scales_embeddings
        layers = [create_layer(root, index, window, tables[window]) for index, window in enumerate(self.windows)]
        self.layers = nn.CellList(layers)
        backend.split_tokens(self.layers)
        self.norm = root.create_norm(f"{root.trunk}.norm")
        self.is_blockwise = is_long_context(root.params, lengths)
        self.linear_layers = config.delta_net.layers if config.delta_net else ()
        self.find_documents = backend.find_documents
        self.flag_positions = backend.mark_tokens
        self.ones_like = backend.library.ones_like
        if backend.is_eager:
            for layer in (*self.layers, self.norm):
                root.ctx.eager(layer)

    def list_blocks(self) -> list[nn.Cell]:
        """Return the cells that follow the embedding."""
        return [*self.layers, self.norm]

    def construct(self, ids: Tensor, positions: Tensor, loads: list[Tensor] | None = None) -> Tensor:
        """Each layer with experts appends its load to `loads`."""
        # Finding the documents may wait for the device, so it comes before the device has work.
        return self.run_trunk(ids, positions, self.find_documents(positions, self.has_padding), loads)

    def run_trunk(self, ids: Tensor, positions: Tensor, documents: Any, loads: list[Tensor] | None) -> Tensor:
        """Run the embedding, the layers and the final norm."""
        x = self.embed_tokens(ids.reshape(-1))
        if self.scales_embeddings:
            x = x * x.shape[1] ** 0.5
        masks = dict.fromkeys(self.windows, documents) if documents else self.create_masks(positions)
        is_token = None if loads is None else self.mark_tokens(positions)
        for index, layer in enumerate(self.layers):
            mask = positions if index in self.linear_layers else masks[self.windows[index]]
            x = self.run_layer(layer, x, mask, is_token, loads)
        return self.norm(x)

    def run_layer(self, layer: nn.Cell, x: Tensor, mask: Any, is_token: Tensor, loads: list[Tensor] | None) -> Tensor:
        """Return a layer's output, and append the load of its experts."""
        if loads is None or not isinstance(layer, SparseLayer):
            return layer(x, mask)
        x, load = layer(x, mask, is_token)
        loads.append(load)
        return x

    def mark_tokens(self, positions: Tensor) -> Tensor:
        """Return the flags of the tokens that count for the experts' load."""
        return self.flag_positions(positions if self.has_padding else self.ones_like(positions))

    def create_masks(self, positions: Tensor) -> dict[int | None, Any]:
        """Return the last argument of the attention for each window."""
        masks = {window: limit_context(positions, window) for window in dict.fromkeys(self.windows)}
        return masks if self.is_blockwise else {window: create_mask(each) for window, each in masks.items()}


def create_tables(root: Scope, rope: Mapping[str, Any], lengths: Sequence[int]) -> RotaryTables:
    """Return the tables of RoPE for each length."""
    return {length: root.backend.create_rotary_tables(root.config, rope, length) for length in lengths}


def limit_context(positions: Tensor, window: int | None) -> Tensor:
    """Return the number of earlier tokens that each token attends to. The window includes the token itself."""
    return ops.minimum(positions, window - 1) if window else positions


class DecoderLayer(nn.Cell):  # type: ignore[misc]
    """Attention and an MLP, each after a norm and with a residual connection."""

    _never_appends = True
    """To lists in attributes or globals. Muster then need not compare these around each call."""

    def __init__(self, scope: Scope, attention: nn.Cell, mlp: nn.Cell) -> None:
        super().__init__()
        is_last = scope.config.post_norms
        gain = scope.residual_scale if is_last else 1.0
        self.input_layernorm = scope.create_norm("input_layernorm", feeds_matmuls=True)
        self.self_attn = attention
        self.post_attention_layernorm = scope.create_norm(scope.config.norm_names[0], not is_last, gain)
        self.mlp = mlp

    def construct(self, x: Tensor, mask: Tensor) -> Tensor:
        x = x + self.self_attn(self.input_layernorm(x), mask)
        return x + self.mlp(self.post_attention_layernorm(x))


class PostNormLayer(DecoderLayer):
    """Also normalizes the outputs of the attention and the MLP. `post_attention_layernorm` is the first of these."""

    def __init__(self, scope: Scope, attention: nn.Cell, mlp: nn.Cell) -> None:
        super().__init__(scope, attention, mlp)
        _, before, after = scope.config.norm_names
        self.pre_feedforward_layernorm = scope.create_norm(before, feeds_matmuls=True)
        self.post_feedforward_layernorm = scope.create_norm(after, gain=scope.residual_scale)

    def construct(self, x: Tensor, mask: Tensor) -> Tensor:
        x = x + self.post_attention_layernorm(self.self_attn(self.input_layernorm(x), mask))
        return x + self.post_feedforward_layernorm(self.mlp(self.pre_feedforward_layernorm(x)))


class SparseLayer(DecoderLayer):
    """Has a mixture of experts as its MLP. With `is_token`, it also returns their load."""

    def construct(self, x: Tensor, mask: Tensor, is_token: Tensor = None) -> Any:
        x = x + self.self_attn(self.input_layernorm(x), mask)
        y, load = self.mlp(self.post_attention_layernorm(x), is_token)
        return x + y if is_token is None else (x + y, load)


class GatedAttention(Attention):
    """Multiplies each head's output by a sigmoid gate, which follows the head's query in the projection."""

    def construct(self, x: Tensor, mask: Tensor, shared: Shared) -> Tensor:
        length = get_length(mask)
        projected = self.q_proj(x, shared).reshape(x.shape[0], -1, 2 * self.size)
        queries, gates = ops.split(projected, self.size, 2)
        queries = self.rotary(self.q_norm(queries.reshape(x.shape[0], -1), shared), length)
        keys = self.key_rotary(self.k_norm(self.k_proj(x, shared), shared), length)
        values = self.swap_values(self.v_proj(x, shared).reshape(-1, length, self.groups, self.size))
        heads = self.swap_heads(self.attend(queries, keys, values, mask)).reshape(gates.shape)
        return self.o_proj((heads * ops.sigmoid(gates)).reshape(x.shape[0], -1), shared)


def create_layer(root: Scope, index: int, window: int | None, rotary_tables: RotaryTables) -> DecoderLayer:
    """Return layer number `index`."""
    config = root.config
    scope = root.enter(f"{root.trunk}.layers.{index}", index < root.params.frozen_layers)
    if config.delta_net and index in config.delta_net.layers:
        attention = create_delta_net(scope.enter("linear_attn"), config.delta_net)
    elif config.latent:
        operators = [
            scope.backend.create_head_operators(config, scope.params, rotary_tables, window)
            for _ in scope.split(config.num_attention_heads)
        ]
        attention = LatentAttention(scope.enter("self_attn"), config.latent, operators)
    else:
        attention = create_attention(scope.enter("self_attn"), rotary_tables, window)
    if config.experts and index in config.experts.layers:
        return SparseLayer(scope, attention, MixtureOfExperts(scope.enter("mlp"), config.experts))
    mlp = create_mlp(scope.enter("mlp"), config.intermediate_size)
    layer_class = PostNormLayer if config.post_norms else root.backend.layer_class
    return layer_class(scope, attention, mlp)


def create_attention(scope: Scope, rotary_tables: RotaryTables, window: int | None) -> TensorParallel:
    """Return attention that is partitioned by key-value heads."""
    config = scope.config
    groups = config.num_key_value_heads
    shapes = describe_attention(
        config.hidden_size, config.num_attention_heads, groups, config.head_dim, config.gates_attention
    )
    projections = scope.create_partitions(shapes, groups)
    names = "qk" if config.qk_norm else ""
    norms = [scope.share(f"{name}_norm.weight", initialize_norm(config, config.head_dim)) for name in names]
    if len(projections) == 1:
        scope.backend.request_casts([scope.shared[index] for index in norms])
    attention_class = scope.backend.gated_attention_class if config.gates_attention else scope.backend.attention_class
    partitions = [
        attention_class(
            each,
            [HeadNorm(config, index, scope.backend.select_norm()) for index in norms],
            *scope.backend.create_head_operators(config, scope.params, rotary_tables, window),
        )
        for each in projections
    ]
    return TensorParallel(scope, partitions)
