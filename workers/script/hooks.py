"""The `muster.script` API: checkpointing and progress reporting for custom training loops.

Outside a Muster job the calls do nothing, so the script still runs standalone. Uses only the standard library.
"""

from typing import Any, Protocol


class Listener(Protocol):
    """The receiver of these calls, implemented in training.py."""

    def resume(self, *cells: Any) -> int:
        """Restore the cells from the latest checkpoint, and return the number of completed steps."""

    def note(self, epoch: int, metrics: dict[str, float]) -> None:
        """Report a completed step and its metrics, for `step`."""


_listener: Listener | None = None


def listen(listener: Listener) -> None:
    """Register the receiver of `resume` and `step` calls."""
    global _listener  # noqa: PLW0603 - the module is what scripts import
    _listener = listener


def resume(*cells: Any) -> int:
    """Restore the network and optimizer from the latest checkpoint, and return the number of completed steps.

    Afterwards, `step` also saves them when a checkpoint is due, so every rank must call both functions.
    """
    return 0 if _listener is None else _listener.resume(*cells)


def step(epoch: int = 0, **metrics: Any) -> None:
    """Report a completed step and its metrics, as in `script.step(loss=loss)`."""
    if _listener is not None:
        _listener.note(epoch, {name: _to_float(value) for name, value in metrics.items()})


def _to_float(value: Any) -> float:
    """Convert a number, or the mean of a tensor, to float."""
    return float(value.asnumpy().mean()) if hasattr(value, "asnumpy") else float(value)
