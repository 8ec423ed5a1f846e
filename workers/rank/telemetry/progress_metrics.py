"""Metrics of a job's progress through its data: tokens, each source's share and epochs, and throughput.

All but the throughput are functions of the step, so they need no state in checkpoints, and a branch continues them.
"""

from collections.abc import Mapping

from workers.common.wire.devices import find_peak_flops
from workers.common.wire.protocol import Work
from workers.data.mixture import Mixture
from workers.numerics.blending import plan_sources
from workers.numerics.metrics import SOURCE_EPOCHS, SOURCE_SHARE, SOURCE_TOKENS
from workers.numerics.records import StepRecords
from workers.numerics.sampling import Sampling

SOURCE_POINTS = 250
"""The number of evenly spaced steps that report the metrics of each source, however long the job is."""
MIN_SOURCE_INTERVAL = 10


def is_source_step(step: int, start: int, total: int) -> bool:
    """Return whether a step reports the metrics of each source, in a job that trains from step `start` to `total`.

    Until the first interval has passed, the gaps double, so that a long job shows its sources early.
    """
    done = step - start
    interval = max(MIN_SOURCE_INTERVAL, (total - start) // SOURCE_POINTS)
    is_early = done < interval and done.bit_count() == 1
    return is_early or done % interval == 0 or step == total


def find_rank_peak(work: Work, device: str) -> float | None:
    """Return the peak FLOP/s of a rank's fraction of its accelerator in the job's precision, or None if unknown."""
    peak = None if work.precision.compute == "fp32" else find_peak_flops(device)
    fraction = work.npu or work.gpu
    return peak * fraction if peak and fraction else None


class ProgressMetrics:
    """Computes the metrics. A program that records a metric of the same name keeps that name for itself."""

    def __init__(self, dataset: object, sampling: Sampling, peak_tokens_per_second: float | None) -> None:
        """`peak_tokens_per_second` is one rank's throughput at an MFU of 1."""
        self._mixture = dataset if isinstance(dataset, Mixture) else None
        self._sampling = sampling
        self._peak_tokens_per_second = peak_tokens_per_second
        sources = {} if self._mixture is None else self._mixture.sources
        counts = {name: getattr(source, "tokens_per_sample", None) for name, source in sources.items()}
        self._tokens_per_sample = {name: int(count) for name, count in counts.items() if count}
        self._counts_tokens = bool(sources) and len(self._tokens_per_sample) == len(sources)
        self._program_names: set[str] = set()
        prefixes = (SOURCE_SHARE, SOURCE_EPOCHS, SOURCE_TOKENS)
        self.source_metric_names = {prefix + name for prefix in prefixes for name in sources}

    def note_program_metrics(self, records: StepRecords) -> None:
        """Stop computing the metrics that the program has recorded in a step."""
        names = records.metric_names
        self._program_names |= names
        self.source_metric_names.difference_update(names)

    def count_tokens(self, step: int) -> int | None:
        """Return the tokens of the first `step` steps, or None unless every source states the tokens of a sample."""
        if self._mixture is None or not self._counts_tokens:
            return None
        samples = self._sampling.samples_before(step)
        if len(lengths := set(self._tokens_per_sample.values())) == 1:
            return samples * lengths.pop()
        counts = self._mixture.blend.count_before(samples)
        return sum(count * self._tokens_per_sample[name] for name, count in counts.items())

    def describe_budget(self, step: int, total: int) -> dict[str, float]:
        """Return the tokens up to a step and up to the job's last, for the report with which a generation begins."""
        return self._select({"tokens_trained": self.count_tokens(step), "token_budget": self.count_tokens(total)})

    def measure_tokens(self, step: int) -> dict[str, float]:
        """Return the tokens of a completed step, and of all steps so far."""
        return self._select({"tokens": self._count_step_tokens(step), "tokens_trained": self.count_tokens(step)})

    def measure_sources(self, step: int) -> dict[str, float]:
        """Return each source's share of the samples, its epochs and its tokens in the first `step` steps."""
        if self._mixture is None:
            return {}
        metrics: dict[str, float | None] = {}
        plans = plan_sources(self._mixture.blend, self._mixture.sizes, self._sampling.samples_before(step))
        for name, plan in plans.items():
            metrics[SOURCE_SHARE + name] = plan.share
            metrics[SOURCE_EPOCHS + name] = plan.repetitions
            if name in self._tokens_per_sample:
                metrics[SOURCE_TOKENS + name] = plan.samples * self._tokens_per_sample[name]
        return self._select(metrics)

    def measure_throughput(
        self, step: int, records: StepRecords, seconds: float, ranks: int | None
    ) -> dict[str, float]:
        """Return a completed step's tokens per second and MFU. `ranks` is None if their devices may differ."""
        tokens = self._count_step_tokens(step) if records.tokens is None else records.tokens
        if tokens is None:
            return {}
        rate = tokens / seconds
        peak = self._peak_tokens_per_second
        return self._select({"tokens_per_second": rate, "mfu": rate / (peak * ranks) if peak and ranks else None})

    def _count_step_tokens(self, step: int) -> int | None:
        before = self.count_tokens(step - 1)
        after = self.count_tokens(step)
        return None if before is None or after is None else after - before

    def _select(self, metrics: Mapping[str, float | None]) -> dict[str, float]:
        known = {name: float(value) for name, value in metrics.items() if value is not None}
        return {name: value for name, value in known.items() if name not in self._program_names}
