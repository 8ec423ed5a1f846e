"""A script's data position (epoch and step), and its conversion when a rescale changes the steps per epoch."""

import msgspec


class Place(msgspec.Struct, frozen=True):
    """A position in a training call. Checkpoints store it."""

    epoch: int
    """Completed epochs."""
    step: int = 0
    """Steps made in the current epoch. Equal to `batches` until the epoch's end callbacks have run."""
    batches: int = 1
    """Steps per epoch."""
    is_over: bool = False
    """Whether the call has ended, possibly before its last epoch."""

    @property
    def steps(self) -> int:
        """The steps before this position, if all epochs have the same length."""
        return self.epoch * self.batches + self.step


def convert_place(saved: Place, epochs: int, start: Place, *, has_state: bool) -> Place | None:
    """Return the position with about as many consumed samples in a call of `epochs` that begins at `start`.

    Returns None if the script itself starts later. Without callback state, an epoch's pending end is skipped.
    """
    epoch = saved.epoch
    step = min(saved.step * start.batches // max(1, saved.batches), start.batches)
    if step == start.batches and not has_state:
        epoch += 1
        step = 0
    is_over = saved.is_over or epoch >= epochs
    if (epoch, step) < (start.epoch, start.step) and not is_over:
        return None
    return Place(epoch, step, start.batches, is_over)
