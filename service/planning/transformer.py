"""What is a transformer, and how many weights has it?

Pure. It must not know how it is spread, nor how fast a device is.
"""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Transformer:
    """A language model whose layers are all alike: attention, and a feed-forward block."""

    layers: int
    hidden: int
    heads: int
    words: int
    """The size of its vocabulary."""
    length: int
    """Tokens of a sample."""
    inner: int = 0
    """The width of the feed-forward block; 0: four times `hidden`."""
    groups: int = 0
    """So many heads have keys and values, which the others share; 0: each has its own."""
    head: int = 0
    """The width of a head; 0: `hidden` / `heads`."""
    gated: bool = False
    """As Llama: the feed-forward block has a gate, nothing has biases, and positions have no weights."""
    tied: bool = True
    """Whether the table of words also makes the logits."""
    flash: bool = False
    """Whether attention is one kernel, which keeps no scores but computes them again for the gradients."""
    layer_vectors: int | None = None
    """Bias and norm parameters per layer. None: as in Llama if `gated`, otherwise as in GPT-2."""
    outer_parameters: int | None = None
    """Norm and position-embedding parameters outside the layers. None: likewise."""

    def __post_init__(self) -> None:
        """Fill in what is usual."""
        usual = {"inner": 4 * self.hidden, "groups": self.heads, "head": self.hidden // self.heads}
        for name, value in usual.items():
            object.__setattr__(self, name, getattr(self, name) or value)

    @property
    def products(self) -> int:
        """The weights of a layer that take part in its products."""
        attention = 2 * self.hidden * self.head * (self.heads + self.groups)
        return attention + (3 if self.gated else 2) * self.hidden * self.inner

    @property
    def of_layer(self) -> int:
        """All weights of a layer."""
        if self.layer_vectors is not None:
            return self.products + self.layer_vectors
        if self.gated:
            return self.products + 2 * self.hidden
        return self.products + 6 * self.hidden + self.head * (self.heads + 2 * self.groups) + self.inner

    @property
    def table(self) -> int:
        """The weights of the table of words."""
        return self.words * self.hidden

    @property
    def weights(self) -> int:
        """All weights of the model."""
        norm, positions = (1, 0) if self.gated else (2, self.length)
        outer = (norm + positions) * self.hidden if self.outer_parameters is None else self.outer_parameters
        return self.layers * self.of_layer + self.table * (1 if self.tied else 2) + outer
