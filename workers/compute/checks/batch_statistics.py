"""Startup check for batch normalization over a single value per channel, whose moving variance becomes NaN."""

from collections.abc import Callable, Collection

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.numerics.sampling import Ids, Sampling

VARIANCE = "moving_variance"
MEAN = "moving_mean"


def check_single_sample(
    sampling: Sampling, steps: int, find_non_finite: Callable[[Ids], Collection[str]], *, is_fatal: bool
) -> list[str]:
    """Raise ProgramError if a job of `steps` steps will reach such a micro-batch. Unless `is_fatal`, return a note.

    `find_non_finite` returns the buffers that a training pass on some samples makes non-finite.
    """
    sizes = sampling.list_ids_of_each_size()
    is_reached = len(sizes[0]) == 1 or steps >= sampling.steps_per_epoch
    if len(sizes[-1]) > 1 or not is_reached:
        return []
    buffers = find_non_finite(sizes[-1])
    # A non-finite input would spoil the mean too.
    names = sorted(name for name in buffers if name.endswith(VARIANCE) and name.replace(VARIANCE, MEAN) not in buffers)
    if not names:
        return []
    code = "refused_norm_single" if sampling.shard_batch == 1 else "refused_norm_remainder"
    reason = Reason.of(code, name=names[0])
    if is_fatal:
        raise ProgramError(reason)
    return [reason]
