"""Multi-head latent attention (MLA) of DeepSeek-V2 (arXiv:2405.04434).

Keys and values are projections of one small vector per token, and the part of the keys that RoPE rotates is shared by
all heads. Here they are expanded into ordinary heads of one size, so that every form of attention applies.
"""

from collections.abc import Sequence
from typing import Any

from mindspore import Tensor, nn

from .backend import Backend, HeadOperators
from .config import LatentConfig
from .layers import get_length
from .linear import Linear, Shared
from .scope import Scope, TensorParallel, create_replicated_linear
from .shapes import describe_latent_heads

NORM_EPS = 1e-6
"""In transformers and in DeepSeek's code, `rms_norm_eps` does not apply to the norms of the latent vectors."""


class LatentAttention(nn.Cell):  # type: ignore[misc]
    """Computes the latent vectors on every rank, and the heads in partitions.

    `operators` has a result of `Backend.create_head_operators` for each partition.
    """

    def __init__(self, scope: Scope, config: LatentConfig, operators: Sequence[HeadOperators]) -> None:
        super().__init__()
        self.has_query_latent = config.query_rank is not None
        if config.query_rank is not None:
            self.q_a_proj = create_replicated_linear(scope, "q_a_proj", config.query_rank)
            self.q_a_layernorm = scope.create_norm("q_a_layernorm", True, width=config.query_rank, eps=NORM_EPS)
        self.widths = config.key_value_rank, config.rotary_dim
        self.kv_a_proj = create_replicated_linear(scope, "kv_a_proj_with_mqa", sum(self.widths))
        self.kv_a_layernorm = scope.create_norm("kv_a_layernorm", True, width=config.key_value_rank, eps=NORM_EPS)
        self.split = scope.backend.library.split
        heads = scope.config.num_attention_heads
        shapes = describe_latent_heads(scope.config.hidden_size, heads, config)
        partitions = [
            LatentHeads(projections, HeadExpansion(config, scope.backend), *each)
            for projections, each in zip(scope.create_partitions(shapes, heads), operators, strict=True)
        ]
        self.heads = TensorParallel(scope, partitions)

    def construct(self, x: Tensor, mask: Tensor) -> Tensor:
        queries = self.q_a_layernorm(self.q_a_proj(x)) if self.has_query_latent else x
        latent, rotary_key = self.split(self.kv_a_proj(x), self.widths, 1)
        return self.heads(queries, self.kv_a_layernorm(latent), rotary_key, mask)


class HeadExpansion(nn.Cell):  # type: ignore[misc]
    """Returns queries, keys and values whose heads begin with the rotated part, and are padded with zeros."""

    def __init__(self, config: LatentConfig, backend: Backend) -> None:
        super().__init__()
        self.query_widths = config.plain_dim, config.rotary_dim
        self.key_value_widths = config.plain_dim, config.value_dim
        self.key_padding = config.head_dim - config.key_dim
        self.value_padding = config.head_dim - config.value_dim
        self.split = backend.library.split
        self.cat = backend.library.cat
        self.tile = backend.functions.tile
        self.zeros = backend.library.zeros

    def construct(self, queries: Tensor, keys_and_values: Tensor, rotary_key: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        tokens = queries.shape[0]
        queries = queries.reshape(tokens, -1, self.query_widths[0] + self.query_widths[1])
        heads = queries.shape[1]
        plain_queries, rotary_queries = self.split(queries, self.query_widths, 2)
        plain_keys, values = self.split(keys_and_values.reshape(tokens, heads, -1), self.key_value_widths, 2)
        rotary_keys = self.tile(rotary_key.reshape(tokens, 1, -1), (1, heads, 1))
        return (
            self.join((rotary_queries, plain_queries), self.key_padding),
            self.join((rotary_keys, plain_keys), self.key_padding),
            self.join((values,), self.value_padding),
        )

    def join(self, pieces: tuple[Tensor, ...], padding: int) -> Tensor:
        """Concatenate the pieces of each head, and return a row for each token."""
        first = pieces[0]
        if padding:
            pieces = (*pieces, self.zeros((first.shape[0], first.shape[1], padding), dtype=first.dtype))
        return (self.cat(pieces, 2) if len(pieces) > 1 else first).reshape(first.shape[0], -1)


class LatentHeads(nn.Cell):  # type: ignore[misc]
    """Some heads of the attention. The last three arguments are those of `Attention`."""

    def __init__(
        self,
        projections: Sequence[Linear],
        expand: HeadExpansion,
        rotaries: Sequence[nn.Cell],
        attend: nn.Cell,
        swaps: Sequence[Any],
    ) -> None:
        super().__init__()
        self.q_proj, self.kv_proj, self.o_proj = projections
        self.expand = expand
        self.rotary, self.key_rotary = rotaries
        self.attend = attend
        self.swap_values, self.swap_heads = swaps
        self.size = self.rotary.size
        self.value_size = self.size - expand.value_padding
        self.groups = self.o_proj.weight.shape[1] // self.value_size

    def construct(self, queries: Tensor, latent: Tensor, rotary_key: Tensor, mask: Tensor, shared: Shared) -> Tensor:
        length = get_length(mask)
        queries, keys, values = self.expand(self.q_proj(queries, shared), self.kv_proj(latent, shared), rotary_key)
        values = self.swap_values(values.reshape(-1, length, self.groups, self.size))
        heads = self.attend(self.rotary(queries, length), self.key_rotary(keys, length), values, mask)
        return self.project_heads(self.swap_heads(heads), shared)

    def project_heads(self, heads: Tensor, shared: Shared) -> Tensor:
        """Remove the padding of the values, and apply the output projection."""
        if self.value_size < self.size:
            heads = heads.reshape(-1, self.size)[..., : self.value_size]
        return self.o_proj(heads.reshape(-1, self.groups * self.value_size), shared)
