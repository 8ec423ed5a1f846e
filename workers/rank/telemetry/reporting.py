"""Reporting of metrics and progress for committed steps.

A step is committed once all ranks have applied it. Its metrics are buffered until then. A rank that copies the training
state also gets the buffer, so that a failure does not lose them.
"""

import math
from collections.abc import Container, Iterable
from typing import TYPE_CHECKING

from workers.common.wire.headers import Header
from workers.common.wire.reports import Record
from workers.common.wire.rollout_times import RolloutTimes
from workers.numerics.sampling import MAX_STEPS, Sampling
from workers.rank.checkpoints.saving import SaveScheduler
from workers.rank.host_channel import HostChannel
from workers.rank.membership.regroup import count_committed_steps
from workers.rank.telemetry.step_times import StepTimes

if TYPE_CHECKING:  # it imports MindSpore
    from workers.compute.engine.passes import Clock

METRIC_KINDS = "metric", "reading"
SHARED_KINDS = *METRIC_KINDS, "fingerprint", "anomaly"
"""The kinds of records that are equal on all ranks, so only the reporters send them."""
MAX_REPORTERS = 16
"""Maximum number of ranks that report each step's metrics. The redundancy covers rank failures."""


def is_reporter(rank: int, size: int) -> bool:
    """Return whether a rank reports metrics. Reporters are evenly spaced to spread them across nodes."""
    stride = math.ceil(size / MAX_REPORTERS)
    return rank % stride == 0


class Reporting:
    """The records of the steps that not all members have applied yet."""

    def __init__(
        self, channel: HostChannel, saving: SaveScheduler, sampling: Sampling, stored_only: Container[str]
    ) -> None:
        """The metrics in `stored_only` stay out of the report, which every rank sends several times a second."""
        self._stored_only = stored_only
        self._channel = channel
        self._saving = saving
        self._sampling = sampling
        self._pending: list[tuple[int, Record]] = []
        self._is_reporter = True
        """Whether this rank is one of those that report metrics."""
        self.times = StepTimes()

    def defer(self, record: Record) -> None:
        """Keep a record until its step is committed."""
        self._pending.append((record.step, record))
        self._saving.add_record(record)

    def pending(self) -> tuple[tuple[int, Record], ...]:
        """Return the records not reported yet, each with its step."""
        return tuple(self._pending)

    def take_over(self, pending: Iterable[tuple[int, Record]], after: int) -> None:
        """Add another rank's records of the steps after `after`."""
        self._pending += [item for item in pending if item[0] > after]

    def enter(self, after: int, rank: int, size: int) -> None:
        """Enter a generation and discard the records of steps later than `after`, which were not applied."""
        self._pending = [item for item in self._pending if item[0] <= after]
        self._is_reporter = is_reporter(rank, size)
        self.times.begin()

    def commit(self, headers: tuple[Header, ...], generation: int, applied: int) -> None:
        """Report the steps that all members have applied, and release the records of those steps."""
        step = count_committed_steps(headers)
        self._saving.take_published(max(header.saved for header in headers))
        due = [record for record_step, record in self._pending if record_step <= step]
        self._channel.record(*(record for record in due if self._is_reporter or record.kind not in SHARED_KINDS))
        # Reporters may die before sending, so keep the metrics until the next step shows that they survived.
        latest = [item for item in self._pending if item[0] == step and item[1].kind in SHARED_KINDS]
        kept = [] if self._is_reporter else latest
        self._pending = kept + [item for item in self._pending if item[0] > step]
        points = (record for record in due if record.kind in METRIC_KINDS)
        metrics = {point.name: point.value for point in points if point.name not in self._stored_only}
        self._channel.update_report(
            state="training",
            generation=generation,
            applied=applied,
            metrics=self._channel.report.metrics | metrics,
            saved_step=self._saving.published,
            **self.position(step),
            **self.times.get_report_fields(),
        )

    def add_step_time(self, spent: "Clock", rollouts: RolloutTimes | None) -> None:
        """Record one step's time breakdown."""
        self.times.add(spent, rollouts)

    def measure_host_share(self) -> float | None:
        """Return the host's median share of a step, or None if the generation has too few steps."""
        return self.times.measure_host_share()

    def describe_step_times(self) -> dict[str, object]:
        """Return the report's fields for the recent step times."""
        return self.times.get_report_fields()

    def summarize_step_times(self, clock: "Clock") -> dict[str, float]:
        """Return the median time breakdown of a step."""
        return self.times.summary(clock)

    def position(self, step: int) -> dict[str, int]:
        """Return the report's fields for this number of committed steps."""
        sampling = self._sampling
        latest = max(step - 1, 0)
        # A stream has no epochs of its own. It counts multiples of its sources' total size, as the spec's `epochs` do.
        epoch = sampling.samples_before(latest) // sampling.length if sampling.is_stream else sampling.epoch_of(latest)
        return {"step": step, "epoch": min(epoch, MAX_STEPS), "samples": sampling.samples_before(step)}
