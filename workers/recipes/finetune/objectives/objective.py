"""The interface through which the job and the checks before its submission reach a training objective."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal

from ..settings import Params

if TYPE_CHECKING:
    from muster import Context


@dataclass(frozen=True)
class Model:
    """The job's model, with its LoRA adapters."""

    create_network: Callable[[Sequence[int]], Any]
    """Takes the padded sequence lengths, and returns a cell from (ids, positions) to the final hidden states."""
    head: Sequence[Any]
    """The output head's `ctx.vocab_table`."""
    create_reference: Callable[[], "Model"]
    """Returns the initial model, frozen. It copies only the trained weights. Call `create_network` first."""
    select_decoding: Callable[[], tuple[Any, Any]]
    """Returns the device's `create_forms` and its cache class (models/decoding)."""
    functions: Any
    """The device's `Functions` (models/functions.py), with which a loss computes."""
    teacher: "Model | None" = None
    """The frozen model that `params.teacher` names."""


class Objective(ABC):
    """What a job learns from its records. To refuse an option, raise ValueError in `__init__`."""

    metric = "eval_loss"
    """The default metric of `keep_best`, early stopping and sweeps."""
    mode: Literal["max"] | None = None
    """Whether its highest value is best. None for a loss."""

    def __init__(self, params: Params) -> None:
        self.params = params

    @abstractmethod
    def select_text_options(self, vocab_size: int, batch: int) -> dict[str, Any]:
        """Return the options of `ctx.text_dataset`. The preview and the preflight checks read the data with them."""

    @abstractmethod
    def create_training(self, ctx: "Context", data: Any, model: Model) -> dict[str, Any]:
        """Return the arguments of `ctx.Program` for the network, loss, batches and evaluation.

        `data` is the result of `ctx.text_dataset`. With a mixture of experts, the network gets one further argument
        in training, which it must pass on to the model's.
        """
