"""Group relative policy optimization (Shao et al., 2024), with TRL's defaults: one update per batch, token mean."""

from typing import TYPE_CHECKING, Any

from .objective import Model
from .on_policy import OnPolicy

if TYPE_CHECKING:
    from muster import Context


class GroupRelative(OnPolicy):
    """A completion's advantage is its reward relative to those of the other completions of its prompt."""

    metric = "eval_reward"  # the loss is near zero whatever the model learns
    mode = "max"

    def create_reference(self, ctx: "Context", model: Model) -> Model | None:
        """Return the initial model if there is a KL term."""
        return model.create_reference() if self.params.kl_beta else None

    def create_loss(self, ctx: "Context", functions: Any, head: Any, reference_head: Any) -> Any:
        """See OnPolicy.create_loss."""
        from .policy import PolicyLoss  # only a rank loads MindSpore

        return PolicyLoss(ctx, self.params, functions, head, reference_head)


OBJECTIVE = GroupRelative
