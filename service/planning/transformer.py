"""Shape and parameter count of a decoder-only transformer."""

from dataclasses import dataclass
from math import ceil

CHUNK_TOKENS = 64
"""The chunk size of linear attention in transformers."""


def divide_heads(heads: int, tensor: int) -> float:
    """Return the largest fraction of the heads on one of `tensor` ranks. With too few heads, each rank has all."""
    return ceil(heads / tensor) / heads if tensor <= heads else 1.0


@dataclass(frozen=True, slots=True)
class Experts:
    """The mixture of gated experts that replaces the feed-forward block in `layers` layers."""

    layers: int = 0
    count: int = 0
    active: int = 0
    """Number of experts that each token is routed to."""
    inner: int = 0
    shared_inner: int = 0
    """The width of an expert that all tokens use; 0: none."""
    has_shared_gate: bool = False

    @property
    def gates(self) -> int:
        """Outputs of the router and of the shared expert's gate, which every tensor-parallel rank computes."""
        return self.count + self.has_shared_gate

    @property
    def active_inner(self) -> int:
        """Number of feed-forward units per token."""
        return self.active * self.inner + self.shared_inner

    @property
    def projected(self) -> int:
        """Matmul parameters per layer and hidden unit, including the gates."""
        return 3 * (self.count * self.inner + self.shared_inner) + self.gates


@dataclass(frozen=True, slots=True)
class LatentAttention:
    """The low-rank projections of multi-head latent attention. The heads are then expanded, and padded to one width."""

    query_rank: int
    """0: the queries are projected directly."""
    rank: int
    """That of the keys and values."""
    plain_dim: int
    """The features of a query or key head that RoPE does not rotate."""
    rotary_dim: int
    value_dim: int

    @property
    def compressed(self) -> int:
        """Outputs of the down-projections, which every tensor-parallel rank computes."""
        return self.query_rank + self.rank + self.rotary_dim

    def count_per_head(self, hidden: int) -> int:
        """Return one head's parameters in the up-projections and the output projection."""
        queries = (self.query_rank or hidden) * (self.plain_dim + self.rotary_dim)
        return queries + self.rank * (self.plain_dim + self.value_dim) + self.value_dim * hidden


@dataclass(frozen=True, slots=True)
class LinearAttention:
    """The Gated DeltaNet that replaces softmax attention in `layers` layers."""

    layers: int = 0
    key_heads: int = 0
    value_heads: int = 0
    key_dim: int = 0
    value_dim: int = 0
    kernel: int = 0
    """The length of the depthwise convolution, in tokens."""

    @property
    def channels(self) -> int:
        """The total width of the queries, keys and values."""
        return 2 * self.key_heads * self.key_dim + self.value_heads * self.value_dim

    @property
    def projected(self) -> int:
        """Matmul parameters per layer and hidden unit: the channels, the output, its gate, and two gates per head."""
        return self.channels + 2 * self.value_heads * (self.value_dim + 1)

    @property
    def vectors(self) -> int:
        """Parameters per layer of the convolution, the decay and the output norm."""
        return self.channels * self.kernel + 2 * self.value_heads + self.value_dim

    @property
    def operations(self) -> int:
        """FLOPs per token and layer: three products with the state, and five within a chunk."""
        within = CHUNK_TOKENS * (3 * self.key_dim + 2 * self.value_dim)
        return 2 * self.value_heads * (3 * self.key_dim * self.value_dim + within)

    @property
    def activations(self) -> float:
        """Elements saved per token and layer: the projections, the convolution's output and one state per chunk."""
        return self.projected + self.channels + self.value_heads * self.key_dim * self.value_dim / CHUNK_TOKENS

    @property
    def state(self) -> int:
        """Elements that decoding keeps per sequence and layer: the convolution's inputs, and the heads' matrices."""
        return self.channels * self.kernel + self.value_heads * self.key_dim * self.value_dim


@dataclass(frozen=True, slots=True)
class Transformer:
    """A language model whose layers have attention and a feed-forward block. Costs are those of the mean layer."""

    layers: int
    hidden: int
    heads: int
    words: int
    """Vocabulary size."""
    length: int
    """Sequence length."""
    inner: int = 0
    """The width of the feed-forward block; 0: four times `hidden`."""
    groups: int = 0
    """Number of key-value heads (grouped-query attention); 0: same as `heads`."""
    head: int = 0
    """The width of a head; 0: `hidden` / `heads`."""
    gated: bool = False
    """Llama-style architecture: gated feed-forward block, no biases and no learned positions."""
    tied: bool = True
    """Whether the embedding and the output head share weights."""
    flash: bool = False
    """Whether attention is fused (FlashAttention), recomputing the scores instead of saving them."""
    vectors: int | None = None
    """Bias, norm and convolution parameters of all layers. None: as in Llama if `gated`, otherwise as in GPT-2."""
    outer_parameters: int | None = None
    """Norm and position-embedding parameters outside the layers. None: likewise."""
    output_gate: bool = False
    """Whether softmax attention also projects a gate for its output."""
    experts: Experts = Experts()
    linear: LinearAttention = LinearAttention()
    latent: LatentAttention | None = None
    predictors: int = 0
    """How many of the `layers` predict further tokens. Each also has a projection, three norms and its own logits."""
    lora: int = 0
    """The rank of adapters on the default targets, which are all that is trained; 0: full training."""
    rollout_batch_size: int = 0
    """Sequences that a replica generates together, in on-policy training."""

    def __post_init__(self) -> None:
        """Derive the default sizes."""
        usual = {"inner": 4 * self.hidden, "groups": self.heads, "head": self.hidden // self.heads}
        for name, value in usual.items():
            object.__setattr__(self, name, getattr(self, name) or value)

    @property
    def full_share(self) -> float:
        """The fraction of layers with softmax attention."""
        return 1 - self.linear.layers / self.layers

    @property
    def sparse_share(self) -> float:
        """The fraction of layers with experts."""
        return self.experts.layers / self.layers

    @property
    def active_inner(self) -> float:
        """Mean number of feed-forward units that a token passes through in a layer."""
        return (1 - self.sparse_share) * self.inner + self.sparse_share * self.experts.active_inner

    @property
    def inactive(self) -> int:
        """Number of parameters in the experts that a token is not routed to."""
        experts = self.experts
        return experts.layers * (experts.count - experts.active) * 3 * self.hidden * experts.inner

    @property
    def products(self) -> float:
        """Mean number of matmul parameters that a token uses in a layer."""
        return (self._count_matrices() - self.inactive) / self.layers

    @property
    def of_layer(self) -> float:
        """Mean number of parameters per layer."""
        return (self._count_matrices() + self._count_vectors()) / self.layers

    @property
    def largest_layer(self) -> int:
        """Number of matmul parameters in the largest layer."""
        experts = self.experts.projected if self.experts.layers else 0
        dense = self._count_dense_rows() if self.experts.layers < self.layers else 0
        return self._count_attention() + self.hidden * max(experts, dense)

    @property
    def adapter(self) -> float:
        """Mean number of LoRA parameters in a layer with softmax attention."""
        if self.latent:  # the targets are two projections of the dense MLP or the shared expert
            inner = (1 - self.sparse_share) * self.inner + self.sparse_share * self.experts.shared_inner
            return 2 * self.lora * (self.hidden + inner)
        queries = 2 * self.heads if self.output_gate else self.heads
        return self.lora * (2 * self.hidden + self.head * (queries + self.groups))

    @property
    def table(self) -> int:
        """Number of embedding parameters."""
        return self.words * self.hidden

    @property
    def weights(self) -> int:
        """Total number of parameters."""
        norm = 1 if self.gated else 2
        positions = 0 if self.gated else self.length
        outer = (norm + positions) * self.hidden if self.outer_parameters is None else self.outer_parameters
        return self._count_matrices() + self._count_vectors() + self.table * (1 if self.tied else 2) + outer

    def count_excess(self, tensor: int) -> float:
        """Return the matmul parameters per layer that a tensor-parallel rank has beyond an even share."""
        compressed = self.hidden * self.latent.compressed if self.latent else 0
        replicated = compressed + self.sparse_share * self.hidden * self.experts.gates
        parts = (
            (replicated, 1.0),
            (self.full_share * (self._count_attention() - compressed), divide_heads(self.groups, tensor)),
            ((1 - self.full_share) * self.hidden * self.linear.projected, divide_heads(self.linear.key_heads, tensor)),
        )
        return sum(count * (share - 1 / tensor) for count, share in parts)

    def count_held(self, tensor: int) -> float:
        """Return the mean number of parameters per layer on one of `tensor` ranks."""
        return self.of_layer / tensor + self.count_excess(tensor)

    def _count_matrices(self) -> int:
        """Return the number of matmul parameters in all layers."""
        rows = self.linear.layers * self.linear.projected + self.experts.layers * self.experts.projected
        rows += (self.layers - self.experts.layers) * self._count_dense_rows() + self.predictors * 2 * self.hidden
        return self.hidden * rows + (self.layers - self.linear.layers) * self._count_attention()

    def _count_dense_rows(self) -> int:
        return (3 if self.gated else 2) * self.inner

    def _count_attention(self) -> int:
        if self.latent:
            return self.hidden * self.latent.compressed + self.heads * self.latent.count_per_head(self.hidden)
        projections = 3 if self.output_gate else 2  # query, output and gate; key and value have `groups` heads
        return self.hidden * self.head * (projections * self.heads + 2 * self.groups)

    def _count_vectors(self) -> int:
        if self.vectors is not None:
            return self.vectors + self.predictors * 3 * self.hidden
        if self.gated:
            return self.layers * 2 * self.hidden
        return self.layers * (6 * self.hidden + self.head * (self.heads + 2 * self.groups) + self.inner)
