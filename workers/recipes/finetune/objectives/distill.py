"""On-policy distillation: the student minimizes its reverse KL divergence from a teacher, on its own completions."""

from dataclasses import replace
from typing import TYPE_CHECKING, Any

from .objective import Model
from .on_policy import OnPolicy

if TYPE_CHECKING:
    from muster import Context


class Distillation(OnPolicy):
    """The teacher reads the student's token ids, in the student's chat template. No completion has a reward."""

    last_id: int | None = None
    """The teacher's last row, if the student's vocabulary is padded further."""
    stop_tokens: tuple[int, ...] = ()
    """Those of both models. A configuration may also name ids that a model has no row for, which are left out."""

    def create_training(self, ctx: "Context", data: Any, model: Model) -> dict[str, Any]:
        """See OnPolicy.create_training."""
        rows = min(count_rows(each) for each in (model, model.teacher) if each)
        self.stop_tokens = tuple(token for token in data.stop_tokens if 0 <= token < rows)
        return super().create_training(ctx, data, model)

    def create_reference(self, ctx: "Context", model: Model) -> Model:
        """Return the teacher."""
        from .distill_cells import ClampedDecoder  # only a rank loads MindSpore

        teacher = model.teacher
        assert teacher is not None, "the objective requires params.teacher"
        if count_rows(teacher) >= count_rows(model):
            return teacher
        self.last_id = count_rows(teacher) - 1
        return replace(teacher, create_network=lambda n: ClampedDecoder(teacher.create_network(n), self.last_id))

    def create_loss(self, ctx: "Context", functions: Any, head: Any, reference_head: Any) -> Any:
        """See OnPolicy.create_loss."""
        from .distill_cells import DistillationLoss

        return DistillationLoss(ctx, self.params, functions, (head, reference_head), self.last_id, self.stop_tokens)


def count_rows(model: Model) -> int:
    """Return the size of a model's vocabulary with its padding."""
    return int(sum(part.shape[0] for part in model.head))


OBJECTIVE = Distillation
