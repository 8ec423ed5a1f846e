"""Early stopping and selection of the best step, as pure functions of the evaluation results."""

import math
from collections.abc import Collection, Mapping

import msgspec

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.common.wire.protocol import Monitor
from workers.common.wire.reports import Best
from workers.numerics.metrics import EVALUATION_PREFIX


class MonitorState(msgspec.Struct, frozen=True):
    """The summary of all evaluations so far. It is replicated and checkpointed with the weights."""

    step: int = 0
    """The step of the latest evaluation."""
    best: Best | None = None
    stale: int = 0
    """The number of consecutive evaluations without sufficient improvement."""

    def is_best(self, step: int) -> bool:
        """Return whether `step` is the best step so far."""
        return self.best is not None and self.best.step == step

    def with_digest(self, digest: str) -> "MonitorState":
        """Return a copy with the hash of the best step's weights."""
        assert self.best is not None
        return MonitorState(self.step, msgspec.structs.replace(self.best, weights_sha256=digest), self.stale)

    @property
    def metrics(self) -> dict[str, float]:
        """The metrics that report this state."""
        return {} if self.best is None else {"best_step": float(self.best.step)}


def resolve_metric(monitor: Monitor, names: Collection[str]) -> str:
    """Return the monitored metric among the prefixed evaluation metrics. Raises ProgramError."""
    if not names:
        raise ProgramError(Reason.of("monitor_no_evaluation"))
    for name in (monitor.metric, EVALUATION_PREFIX + monitor.metric):
        if name in names:
            return name
    raise ProgramError(Reason.of("monitor_unknown_metric", name=repr(monitor.metric), names=", ".join(names)))


def observe(
    state: MonitorState, monitor: Monitor, step: int, evaluation: Mapping[str, float], *, is_recovering: bool = False
) -> MonitorState:
    """Return the state after an evaluation. One that is repeated after a failure counts once.

    While the job `is_recovering` from a rollback, it cannot be expected to improve, and uses up no patience.
    """
    if step <= state.step:
        return state
    name = resolve_metric(monitor, evaluation)
    value = evaluation[name]
    sign = 1 if monitor.mode == "max" else -1
    gain = math.inf if state.best is None else (value - state.best.value) * sign
    stale = state.stale if is_recovering else state.stale + 1
    if not math.isfinite(value) or gain <= 0:
        return MonitorState(step, state.best, stale)
    return MonitorState(step, Best(step, name, value), 0 if gain > monitor.min_delta else stale)


def should_stop(state: MonitorState, monitor: Monitor | None) -> bool:
    """Return whether the patience is exhausted."""
    return monitor is not None and monitor.patience is not None and state.stale >= monitor.patience
