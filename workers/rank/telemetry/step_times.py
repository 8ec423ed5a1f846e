"""Step time statistics. Medians over recent steps exclude outliers such as graph compilation."""

from __future__ import annotations

import statistics
import time
from collections import deque
from dataclasses import replace
from typing import TYPE_CHECKING

import msgspec

from workers.collectives.group import Group
from workers.collectives.reduce import Reduce
from workers.common.wire.rollout_times import RolloutTimes

if TYPE_CHECKING:  # the control plane simulation imports this module, and needs no MindSpore
    from workers.compute.engine.passes import Clock

STEPS_OF_MEDIAN = 32
MIN_STEPS_MEASURED = 4
"""With fewer steps nothing is reported."""
STEPS_OF_SUMMARY = 500
"""Number of most recent steps in the final summary."""
REPORT_FIELDS = "step_seconds", "shard_seconds", "reduce_seconds", "bubble_seconds", "work_seconds"
"""The fields of a rank's report."""


class StepWatch:
    """Times one step, which began `rollout_seconds` ago. A discarded step is not counted."""

    def __init__(self, clock: Clock, reduce: Reduce, group: Group, rollout_seconds: float = 0.0) -> None:
        self._clock = clock
        self._times = reduce.times
        self._group = group
        self._before = replace(clock)
        self._exchanging_before = reduce.times.exchange_seconds
        self._adding_before = reduce.times.sum_seconds
        self._waiting_before = group.waiting
        self._began = time.perf_counter() - rollout_seconds

    def end(self) -> Clock:
        """Count the step and return its time breakdown."""
        clock = self._clock
        clock.exchange += self._times.exchange_seconds - self._exchanging_before
        clock.add += self._times.sum_seconds - self._adding_before
        clock.wait += self._group.waiting - self._waiting_before
        clock.total += time.perf_counter() - self._began
        clock.steps += 1
        return clock.since(self._before)


class StepTimes:
    """Sliding windows of step and micro-batch times."""

    def __init__(self) -> None:
        self._breakdowns: deque[Clock] = deque(maxlen=STEPS_OF_SUMMARY)
        self._steps: deque[float] = deque(maxlen=STEPS_OF_MEDIAN)
        self._micro_batches: deque[float] = deque(maxlen=STEPS_OF_MEDIAN)
        self._reduces: deque[float] = deque(maxlen=STEPS_OF_MEDIAN)
        self._bubbles: deque[float] = deque(maxlen=STEPS_OF_MEDIAN)
        self._work: deque[float] = deque(maxlen=STEPS_OF_MEDIAN)
        self._rollouts: deque[RolloutTimes] = deque(maxlen=STEPS_OF_MEDIAN)

    def begin(self) -> None:
        """Reset the windows for a new generation."""
        for window in (self._steps, self._micro_batches, self._reduces, self._bubbles, self._work, self._rollouts):
            window.clear()

    def add(self, spent: Clock, rollouts: RolloutTimes | None = None) -> None:
        """Record one step."""
        self._breakdowns.append(spent)
        self._steps.append(spent.total)
        self._reduces.append(spent.exchange + spent.add + spent.tp_all_reduce)
        self._bubbles.append(spent.bubble)
        if rollouts is not None:
            self._rollouts.append(rollouts)
        if spent.micro_batch_count:
            compute_seconds = spent.graph + spent.paced - spent.tp_all_reduce
            self._micro_batches.append((spent.fetch + compute_seconds) / spent.micro_batch_count)
            self._work.append((spent.read + compute_seconds) / spent.micro_batch_count)

    def measure_host_share(self) -> float | None:
        """Return the median of `Clock.host_share`, or None if the generation has too few steps."""
        recent = [self._breakdowns[-1 - age].host_share for age in range(len(self._steps))]
        return statistics.median(recent) if len(recent) >= MIN_STEPS_MEASURED else None

    def get_report_fields(self) -> dict[str, object]:
        """Return the fields of a rank's report."""
        if len(self._steps) < MIN_STEPS_MEASURED:
            return {**dict.fromkeys(REPORT_FIELDS, 0.0), "rollouts": None}
        windows = (self._steps, self._micro_batches or (0.0,), self._reduces, self._bubbles, self._work or (0.0,))
        medians = dict(zip(REPORT_FIELDS, map(statistics.median, windows), strict=True))
        return {**medians, "rollouts": self._summarize_rollouts() if self._rollouts else None}

    def _summarize_rollouts(self) -> RolloutTimes:
        """Return each field's median over the steps that measured it, or 0 if they are too few."""
        columns = zip(*map(msgspec.structs.astuple, self._rollouts), strict=True)
        measured = ([*filter(None, column)] for column in columns)
        return RolloutTimes(*(statistics.median(each) if len(each) >= MIN_STEPS_MEASURED else 0.0 for each in measured))

    def summary(self, clock: Clock) -> dict[str, float]:
        """Return the median time breakdown of a step. `clock` supplies the total step and micro-batch counts."""
        fields = {"step_steps": float(clock.steps), "step_shards": float(clock.micro_batch_count)}
        steps = [
            item.report_seconds() | {"transferred": item.transferred, "over": item.overhead}
            for item in self._breakdowns
        ]
        names = steps[0] if steps else ()
        for name in names:
            fields[f"step_{name}"] = statistics.median(each[name] for each in steps)
        if len(self._breakdowns) > 1:
            fields["step_p95"] = statistics.quantiles((item.total for item in self._breakdowns), n=20)[-1]
        return fields
