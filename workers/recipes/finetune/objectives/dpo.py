"""Direct preference optimization (Rafailov et al., 2023), with the initial model as the reference."""

from typing import TYPE_CHECKING, Any

from ..components import create_loss, select_data_options
from ..options import require
from ..settings import Params
from .objective import Model, Objective
from .sft import describe_batches, list_padded_lengths

if TYPE_CHECKING:
    from muster import Context


class Preference(Objective):
    """A sample is a pair of a chosen and a rejected conversation, so both are always in one micro-batch."""

    def __init__(self, params: Params) -> None:
        super().__init__(params)
        require(not params.pack, "params.pack", params.pack, "false, because preference pairs are not packed")
        require(params.model, "params.model", params.model, "a pretrained model, which DPO uses as its reference")

    def select_text_options(self, vocab_size: int, batch: int) -> dict[str, Any]:
        """Read preference pairs."""
        return select_data_options(self.params, vocab_size) | {"pack": False, "pairs": True}

    def create_training(self, ctx: "Context", data: Any, model: Model) -> dict[str, Any]:
        """Minimize the mean loss of the pairs."""
        from .dpo_cells import METRICS, PairedNetwork, PreferenceLoss, PreferenceMetrics  # only a rank loads MindSpore

        lengths = list_padded_lengths(self.params, data.counts, sequences=2)
        network = model.create_network(lengths)
        reference = model.create_reference()
        heads = [create_loss(ctx, self.params, each.head, lengths, "none") for each in (model, reference)]
        loss = PreferenceLoss(*heads, functions=model.functions, beta=self.params.dpo_beta)
        return describe_batches(data, lengths) | {
            "loss": loss,
            "network": PairedNetwork(network, reference.create_network(lengths)),
            "evaluate": ctx.Evaluation(data.validation, METRICS, PreferenceMetrics(loss)) if data.validation else None,
        }


OBJECTIVE = Preference
