"""Aggregation of micro-batch losses and metrics into step metrics, and checks for non-finite losses.

Sums use float64 and the fixed tree order, so metrics do not depend on the number of ranks.
"""

import math
from itertools import chain
from operator import attrgetter

from workers.common.errors import LossNotFinite
from workers.common.messages.reason import Reason
from workers.common.wire.headers import Header, MicroBatchRecord
from workers.numerics.reduction import tree_sum

EVALUATION_PREFIX = "eval_"
SOURCE_SHARE = "source_share/"
SOURCE_EPOCHS = "source_epochs/"
SOURCE_TOKENS = "source_tokens/"
"""The prefixes of the metrics that a mixture reports for each source."""
OUTPUT_PREFIX = "output_"
BUILT_IN_METRICS = frozenset(
    {
        *("loss", "loss_scale", "learning_rate", "gradient_norm", "best_step"),
        *("steps_skipped", "steps_overflowed", "steps_rolled_back"),
        *("tokens", "tokens_trained", "token_budget", "tokens_per_second", "mfu"),
        *("host_device_bytes", "hccl_bytes"),
    }
)
"""The names that ranks report themselves, apart from those with a prefix."""
SAMPLING_INTERVAL = 50
"""Steps between readings of a learning rate schedule that is a cell, which is slow to call."""


def name_loss_output(key: object) -> str:
    """Return the metric of a scalar that a loss returns under this key of a dict, or at this position of a tuple."""
    prefixes = EVALUATION_PREFIX, SOURCE_SHARE, SOURCE_EPOCHS, SOURCE_TOKENS
    is_usable = isinstance(key, str) and key not in BUILT_IN_METRICS and not key.startswith(prefixes)
    return str(key) if is_usable else f"{OUTPUT_PREFIX}{key}"


def is_sampled_step(index: int) -> bool:
    """Return whether the step with this zero-based index reads such a schedule."""
    return index == 0 or (index + 1) % SAMPLING_INTERVAL == 0


def sum_tokens(records: tuple[MicroBatchRecord, ...]) -> float | None:
    """Return the number of tokens in a step, or None if the program does not count them."""
    counts = [record.tokens for record in records if record.tokens is not None]
    return float(sum(counts)) if counts else None


def collect_records(headers: tuple[Header, ...]) -> tuple[MicroBatchRecord, ...]:
    """Return all micro-batch records, sorted by index."""
    return tuple(sorted([record for header in headers for record in header.records], key=attrgetter("micro_batch")))


def compute_mean_loss(records: tuple[MicroBatchRecord, ...]) -> float:
    """Return the weighted mean of the micro-batches' losses."""
    weight = tree_sum([item.weight for item in records])
    return tree_sum([item.loss for item in records]) / weight if weight else math.nan


def aggregate_metrics(records: tuple[MicroBatchRecord, ...], prefix: str = "") -> dict[str, float]:
    """Return each metric's weighted mean, and the loss for a training step."""
    metrics: dict[str, float] = {}
    if not prefix and records:
        metrics["loss"] = compute_mean_loss(records)
    if (tokens := sum_tokens(records)) is not None:
        metrics["tokens"] = tokens
    by_record = [record.metrics for record in records]
    for name in sorted(set[str]().union(*by_record)):
        sums_and_weights = [*chain.from_iterable([each[name] for each in by_record if name in each])]
        total = tree_sum(sums_and_weights[::2])
        weight = tree_sum(sums_and_weights[1::2])
        metrics[prefix + name] = total / weight if weight else math.nan
    return metrics


def check_nonzero_weight(index: int, weight: float) -> None:
    """Raise LossNotFinite if the total loss weight, which divides the gradients, is zero."""
    if weight == 0:
        raise LossNotFinite(Reason.of("refused_weights", step=index + 1))
