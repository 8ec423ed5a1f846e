"""Multi-token prediction (MTP) of DeepSeek-V3 (arXiv:2412.19437), for pretraining.

Prediction layer k joins a token's hidden state with the embedding of the token k places later, and predicts the one
after that. As in Megatron-LM and transformers, the embedding comes first, and the hidden state has passed its norm.
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from mindspore import Parameter, Tensor, nn, ops

from .backend import Backend
from .decoder import Decoder, create_layer, create_tables
from .operators import cast
from .scope import Scope, create_replicated_linear
from .shapes import describe_prediction_input

if TYPE_CHECKING:
    from muster import Context

IGNORED = -100


class PredictingDecoder(Decoder):
    """Returns the positions, the final hidden states, and those of each prediction layer.

    Evaluation computes them too, because a pipeline needs the same calls in every pass.
    """

    def __init__(self, root: Scope, table: Sequence[Parameter], lengths: Sequence[int]) -> None:
        super().__init__(root, table, lengths)
        config = root.config
        tables = create_tables(root, config.rope, lengths)
        indexes = range(config.num_hidden_layers, config.num_hidden_layers + config.prediction_layers)
        scopes = [root.enter(f"{root.trunk}.layers.{index}") for index in indexes]
        self.prediction_inputs = nn.CellList([PredictionInput(scope) for scope in scopes])
        self.prediction_layers = nn.CellList([create_layer(root, index, None, tables) for index in indexes])
        self.prediction_norms = nn.CellList([scope.create_norm("shared_head.norm") for scope in scopes])
        self.cat = root.backend.library.cat
        if root.backend.is_eager:
            for block in self.list_blocks():
                root.ctx.eager(block)

    def list_blocks(self) -> list[nn.Cell]:
        """See Decoder.list_blocks."""
        return [*super().list_blocks(), *self.prediction_inputs, *self.prediction_layers, *self.prediction_norms]

    def construct(self, ids: Tensor, positions: Tensor, loads: list[Tensor] | None = None) -> Any:
        documents = self.find_documents(positions, self.has_padding)
        hidden = [self.run_trunk(ids, positions, documents, loads)]
        mask = documents or self.create_masks(positions)[None]
        is_token = None if loads is None else self.mark_tokens(positions)
        for join, layer, norm in zip(
            self.prediction_inputs, self.prediction_layers, self.prediction_norms, strict=True
        ):
            ids = roll_left(ids, self.cat)
            x = join(self.embed_tokens(ids.reshape(-1)), hidden[-1])
            hidden.append(norm(self.run_layer(layer, x, mask, is_token, loads)))
        return positions, *hidden


def roll_left(x: Tensor, cat: Any) -> Tensor:
    """Give each token the value of the next. The last one gets that of the first, whose position is 0."""
    return cat((x[:, 1:], x[:, :1]), 1)


class PredictionInput(nn.Cell):  # type: ignore[misc]
    """Projects the normalized embeddings and hidden states to the input of a prediction layer."""

    def __init__(self, scope: Scope) -> None:
        super().__init__()
        hidden = scope.config.hidden_size
        self.enorm = scope.create_norm("enorm", feeds_matmuls=True)
        self.hnorm = scope.create_norm("hnorm", feeds_matmuls=True)
        self.eh_proj = create_replicated_linear(scope, "eh_proj", *describe_prediction_input(hidden)["eh_proj"])
        self.cat = scope.backend.library.cat

    def construct(self, embeddings: Tensor, hidden: Tensor) -> Tensor:
        # The residual stream keeps the type of the embeddings.
        return cast(self.eh_proj(self.cat((self.enorm(embeddings), self.hnorm(hidden)), 1)), embeddings.dtype)


class PredictionLoss(nn.Cell):  # type: ignore[misc]
    """Returns the next token's loss, with the gradient of the prediction layers' mean loss times `weight` added.

    As in the paper, each layer's sum is divided by the number of all labels, so micro-batches do not affect it.
    """

    def __init__(self, backend: Backend, loss: nn.Cell, weight: float) -> None:
        super().__init__(auto_prefix=False)
        self.loss = loss
        self.term = backend.ctx.eager(PredictionTerm(backend.ctx, weight))
        self.cat = backend.library.cat

    def construct(self, outputs: Any, labels: Tensor) -> Any:
        positions, hidden, *predicted = outputs
        total, count = self.loss(hidden, labels)
        is_last = roll_left(positions, self.cat) == 0  # in its document or sample
        losses = []
        for states in predicted:
            labels = roll_left(labels, self.cat).masked_fill(is_last, IGNORED)
            losses.append(self.loss(states, labels))
        return total + self.term(tuple(losses)), count


class PredictionTerm(nn.Cell):  # type: ignore[misc]
    """Takes each layer's (sum, count). Returns zero with the gradient of the weighted sums, and reports `mtp_loss`."""

    def __init__(self, ctx: "Context", weight: float) -> None:
        super().__init__()
        self.ctx = ctx
        self.weight = weight

    def construct(self, losses: Sequence[tuple[Tensor, Tensor]]) -> Tensor:
        total, count = (sum(each[1:], each[0]) for each in zip(*losses, strict=True))
        if self.training:
            both = ops.concat((total.reshape(1), cast(count, total.dtype).reshape(1)))
            loss, labels = both.asnumpy().tolist()  # each download waits for the device
            if labels:
                self.ctx.metric("mtp_loss", loss / labels, labels)
        return (total - ops.stop_gradient(total)) * (self.weight / len(losses))
