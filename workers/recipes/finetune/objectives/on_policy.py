"""What the objectives that train on the model's own completions share: prompts, rollouts and batches."""

import math
from abc import abstractmethod
from typing import TYPE_CHECKING, Any

from ..components import LOSS_CHUNK_SIZE, select_data_options
from ..options import require
from ..settings import Params, split_reward
from .objective import Model, Objective
from .sft import MIN_PADDED_LENGTH, count_tokens, list_close_lengths

if TYPE_CHECKING:
    from muster import Context

LENGTH_RATIO = 0.75
"""Of consecutive padded lengths. Each is compiled once, when a micro-batch first needs it."""


class OnPolicy(Objective):
    """A sample is one completion. The rank generates a step's completions with the weights that the step updates."""

    def __init__(self, params: Params) -> None:
        super().__init__(params)
        require(not params.pack, "params.pack", params.pack, "false, because completions are not packed")
        require(params.model, "params.model", params.model, "a pretrained model, whose tokenizer reads the prompts")

    def select_text_options(self, vocab_size: int, batch: int) -> dict[str, Any]:
        """Read prompts."""
        options = {"pack": False, "prompts": True, "max_validation": self.params.max_validation}
        return select_data_options(self.params, vocab_size) | options

    @abstractmethod
    def create_reference(self, ctx: "Context", model: Model) -> Model | None:
        """Return the frozen model whose log-probabilities the loss needs, if any."""

    @abstractmethod
    def create_loss(self, ctx: "Context", functions: Any, head: Any, reference_head: Any) -> Any:
        """Return a `PolicyLoss`."""

    def create_training(self, ctx: "Context", data: Any, model: Model) -> dict[str, Any]:
        """Minimize the mean loss of all completion tokens of a step."""
        from .policy import Policy, PolicyNetwork  # only a rank loads MindSpore

        params = self.params
        longest = data.counts.length + params.max_completion_length
        lengths = list_close_lengths(longest) if params.kernels else list_lengths(longest)
        decoder = model.create_network(lengths)
        reference = self.create_reference(ctx, model)
        head = create_head(ctx, model)
        rollouts = ctx._create_rollouts(
            data,
            Policy(params, lengths, decoder, head, model.select_decoding()),
            group_size=params.group_size,
            batch_size=params.rollout_batch_size,
            max_tokens=params.max_completion_length,
            temperature=params.temperature,
            rewards=[locate_reward(ctx, each) for each in params.reward],
            reward_timeout=params.reward_timeout,
        )
        return {
            "loss": ctx.eager(self.create_loss(ctx, model.functions, head, reference and create_head(ctx, reference))),
            "network": PolicyNetwork(decoder, reference and reference.create_network(lengths)),
            "dataset": rollouts,
            "count_tokens": count_tokens,
            "prefetch": False,
        }


def create_head(ctx: "Context", model: Model) -> Any:
    """Return the cell that gives each token's loss. In chunks, CPUs skip the prompts and the padding."""
    return ctx.VocabCrossEntropy(model.head, reduction="none", chunk_size=LOSS_CHUNK_SIZE)


def locate_reward(ctx: "Context", reward: str) -> tuple[str, Any]:
    """Return a reward's function and its file, which is None for a built-in one."""
    file, function = split_reward(reward)
    is_asset = file and not file.startswith("/")
    return function, ctx.asset(file) if is_asset else file or None


def list_lengths(longest: int) -> list[int]:
    """Return the padded lengths of micro-batches, in ascending order."""
    lengths = [8 * math.ceil(longest / 8)]
    while (shorter := 8 * math.ceil(lengths[0] * LENGTH_RATIO / 8)) >= MIN_PADDED_LENGTH:
        lengths.insert(0, shorter)
    return lengths
