"""Startup check that the loss is a batch mean or a (sum, weight) pair.

In graph mode, it runs micro-batches with perturbed weights or different batch sizes, then restores the state. A pair of
two losses is refused. A summed loss, or batch shapes that cause recompilation, give a warning.
"""

import numpy as np
from mindspore import nn

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.compute.engine.step import Step
from workers.numerics.sampling import Ids
from workers.numerics.state import State

MAX_SHARDS_CHECKED = 4
NUDGE = np.float32(2**-6)
SUM = Reason.of("heard_note_sum")


def check_loss(step: Step, state: State) -> tuple[str, ...]:
    """Return warnings about the loss. Raise ProgramError if a supposed (sum, weight) is really two losses."""
    before = state.copy()
    ids = step.sampling.ids(0, 0)
    try:
        _, weight = _loss(step, ids)
        notes = (_note_of_lengths(step),) if step.model.program.collate is not None else ()
        if weight == len(ids):  # the program returns a single loss
            return (*notes, SUM if _is_sum(step) else "")
        for item in step.model.weights:
            if state.arrays[item.name].dtype.kind == "f":
                state.arrays[item.name][...] += NUDGE
        refuse_two_losses(weight, _loss(step, ids)[1])
        return notes
    finally:
        state.write(before)
        step.drop_metrics()


def _loss(step: Step, ids: Ids) -> tuple[float, float]:
    """Return the loss and its weight for some samples."""
    output = step.compute_loss(step.feed.fetch(ids, 0).arrays)
    return output.loss / output.weight if output.weight else 0.0, output.weight


def _note_of_lengths(step: Step) -> str:
    """Return a note if full batches of the first step have different shapes: MindSpore compiles for each shape."""
    if step.model.program.network.get_inputs():
        return ""
    sampling = step.sampling
    whole = [
        ids
        for shard in range(min(MAX_SHARDS_CHECKED, sampling.shards))
        if len(ids := sampling.ids(0, shard)) == sampling.shard_batch
    ]
    batches = [step.feed.fetch(ids, 0).arrays for ids in whole]
    shapes = {tuple(array.shape for array in batch) for batch in batches}
    if len(shapes) < 2:
        return ""
    count = len(batches[0]) - (step.model.program.loss is not None)
    inputs = ", ".join(f"Tensor(shape={[None] * array.ndim}, dtype=ms.{array.dtype})" for array in batches[0][:count])
    return Reason.of("heard_note_lengths", inputs=inputs)


def refuse_two_losses(weight: float, then: float) -> None:
    """Raise ProgramError if the loss weight depends on the parameters, which suggests a second loss.

    An integer weight is taken to be a count and may change.
    """
    if then != weight and not (weight.is_integer() and then.is_integer()):
        raise ProgramError(Reason.of("refused_two_losses", weight=f"{weight:.4g}"))


def _is_sum(step: Step) -> bool:
    """Return whether the loss grows with the number of samples, as a sum does and a mean does not.

    It compares an epoch's last, smaller batch, which is compiled already, with a full batch of the same samples.
    """
    few, many = step.sampling.list_ids_of_each_size()[-1], len(step.sampling.ids(0, 0))
    if 2 * len(few) > many:
        return is_sum_by_name(step.model.program.loss)
    small, large = (_loss(step, ids)[0] for ids in (few, np.resize(few, many)))
    return small != 0 and large / small > 0.8 * many / len(few)


def is_sum_by_name(loss: object) -> bool:
    """Return whether this is one of MindSpore's own losses, made with reduction='sum'."""
    if not type(loss).__module__.startswith("mindspore."):
        return False
    is_sum = isinstance(loss, nn.LossBase) and loss.reduce and not loss.average
    return bool(is_sum) or getattr(loss, "reduction", "") == "sum"
