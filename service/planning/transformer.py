"""Shape and parameter count of a decoder-only transformer."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Transformer:
    """A language model with identical layers, each with attention and a feed-forward block."""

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
    layer_vectors: int | None = None
    """Bias and norm parameters per layer. None: as in Llama if `gated`, otherwise as in GPT-2."""
    outer_parameters: int | None = None
    """Norm and position-embedding parameters outside the layers. None: likewise."""

    def __post_init__(self) -> None:
        """Derive the default sizes."""
        usual = {"inner": 4 * self.hidden, "groups": self.heads, "head": self.hidden // self.heads}
        for name, value in usual.items():
            object.__setattr__(self, name, getattr(self, name) or value)

    @property
    def products(self) -> int:
        """Number of matmul parameters per layer."""
        attention = 2 * self.hidden * self.head * (self.heads + self.groups)
        return attention + (3 if self.gated else 2) * self.hidden * self.inner

    @property
    def of_layer(self) -> int:
        """Number of parameters per layer."""
        if self.layer_vectors is not None:
            return self.products + self.layer_vectors
        if self.gated:
            return self.products + 2 * self.hidden
        return self.products + 6 * self.hidden + self.head * (self.heads + 2 * self.groups) + self.inner

    @property
    def table(self) -> int:
        """Number of embedding parameters."""
        return self.words * self.hidden

    @property
    def weights(self) -> int:
        """Total number of parameters."""
        norm, positions = (1, 0) if self.gated else (2, self.length)
        outer = (norm + positions) * self.hidden if self.outer_parameters is None else self.outer_parameters
        return self.layers * self.of_layer + self.table * (1 if self.tied else 2) + outer
