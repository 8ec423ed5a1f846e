"""The rules of the HCCL checks. Each returns what the ranks' reports show, or raises CheckFailed or CheckSkipped."""

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import pairwise

from api.doctor.errors import CheckFailed, CheckSkipped
from workers.common.messages.reason import Reason
from workers.tools.hccl_reports import OrderingReport, SpeedReport, StepReport

STEP_TIMEOUT_SECONDS = 60
"""The jobs' `limits.step`."""
MAX_PAUSE_SECONDS = STEP_TIMEOUT_SECONDS // 2
"""The longest that a rescale may interrupt training."""
MAX_GROWTH = {"device_mib": 2}
"""The growth per rescale that is no leak, by resource. The default is 0."""


def check_traffic(steps: Sequence[StepReport]) -> int:
    """Return the bytes that HCCL carried in these steps of one generation. Every rank must have sent in each."""
    for step in steps:
        if not step.sent_bytes:
            raise CheckFailed(Reason.of("doctor_no_traffic", step=step.step, shape=describe_shape(step)))
    return sum(step.sent_bytes for step in steps)


def check_ordering(reports: Sequence[OrderingReport]) -> Reason:
    """Require that every transfer delivered its values between unchanged addresses."""
    count = sum(report.transfers for report in reports)
    wrong = sum(report.wrong for report in reports)
    moved = sum(report.moved for report in reports)
    if wrong or moved:
        raise CheckFailed(Reason.of("doctor_ordering_failed", count=count, wrong=wrong, moved=moved))
    return Reason.of("doctor_ordering_passed", count=count)


def measure_bandwidth(reports: Sequence[SpeedReport]) -> float:
    """Return the bytes per second that the slowest rank sent in the all-to-all."""
    return min(report.layer_bytes / report.hccl_seconds for report in reports)


def compare_speeds(reports: Sequence[SpeedReport]) -> Reason:
    """Require that HCCL is faster for a large model. It may be slower for small tensors, where latency dominates."""
    first = reports[0]
    host_seconds = max(report.host_seconds for report in reports)
    hccl_seconds = max(report.hccl_seconds for report in reports)
    result = Reason.of(
        "doctor_speeds",
        hccl=f"{measure_bandwidth(reports) / 1e9:.2f}",
        host=f"{first.layer_bytes / host_seconds / 1e9:.2f}",
        parameters=f"{first.layers * first.layer_bytes // 4:,}",
    )
    if not first.is_full_size:
        raise CheckSkipped(Reason.of("doctor_speed_inconclusive", result=result))
    if hccl_seconds >= host_seconds:
        raise CheckFailed(Reason.of("doctor_speed_failed", result=result))
    return result


def check_survivors(survivors: set[int], later: Sequence[StepReport], waited_seconds: float) -> Reason:
    """Require that the survivors of a kill trained again or exited in time, by the doctor's clock and their own."""
    first_pauses = {step.host: step.pause_seconds for step in reversed(later) if step.host in survivors}
    seconds = max([waited_seconds, *first_pauses.values()])
    if seconds > STEP_TIMEOUT_SECONDS:
        raise CheckFailed(Reason.of("doctor_survivor_blocked", seconds=STEP_TIMEOUT_SECONDS))
    kept = len(first_pauses)
    return Reason.of("doctor_kill_passed", kept=kept, exited=len(survivors) - kept, seconds=math.ceil(seconds))


def plan_rescales(ranks: int) -> list[list[int]]:
    """Return two series of smaller rank counts, which together have each one. A protocol may fail on a single count."""
    half = ranks // 2
    return [[*range(ranks - 1, half, -1)] or [1], [*range(half, 1, -1)] or [1]]


def count_covered_ranks(steps: Sequence[StepReport]) -> int:
    """Return the rank count up to which each one has trained with HCCL."""
    counts = {step.ranks for step in steps if step.sent_bytes}
    return min(ranks for ranks in {1, *counts} if ranks + 1 not in counts)


def check_pauses(steps: Sequence[StepReport]) -> float:
    """Return the longest interruption of training during rescales, in seconds."""
    longest = max(step.pause_seconds for step in steps)
    if longest > MAX_PAUSE_SECONDS:
        raise CheckFailed(Reason.of("doctor_rescale_stalled", seconds=f"{longest:.0f}", limit=MAX_PAUSE_SECONDS))
    return longest


def check_usage(generations: Sequence[Sequence[StepReport]]) -> None:
    """Require that no resource of a rank grows with every rescale. The generations have the same shape.

    A single increase may be a cache that fills.
    """
    hosts = set.intersection(*({step.host for step in steps} for steps in generations))
    if not hosts:
        raise CheckFailed(Reason.of("doctor_rescale_restarted"))
    for host in sorted(hosts):
        usages = [_find_lowest_usage([step for step in steps if step.host == host]) for steps in generations]
        for name in usages[0]:
            growths = [after[name] - before[name] for before, after in pairwise(usages)]
            if min(growths) > MAX_GROWTH.get(name, 0):
                raise CheckFailed(Reason.of("doctor_leak", name=name, growths=", ".join(map(str, growths))))


def _find_lowest_usage(steps: Sequence[StepReport]) -> dict[str, int]:
    """The previous generation's communicators may still be closing during the first steps."""
    return {name: min(step.usage[name] for step in steps) for name in steps[0].usage}


def compare_weights(steps: Sequence[StepReport], expected: Mapping[int, str]) -> Reason:
    """Require that each rank had the host path's weights after each step."""
    sent = Counter[str]()
    for step in sorted(steps, key=lambda step: step.step):
        if step.weights_sha256 != expected[step.step]:
            hashes = {"found": step.weights_sha256[:12], "wanted": expected[step.step][:12]}
            raise CheckFailed(Reason.of("doctor_weights_differ", step=step.step, shape=describe_shape(step), **hashes))
        sent[describe_shape(step)] += step.sent_bytes
    shapes = [shape for shape, count in sent.items() if count]
    last = max(step.step for step in steps)
    return Reason.of("doctor_weights_equal", steps=last, shapes=shapes, bytes=f"{sent.total():,}")


def describe_shape(step: StepReport) -> str:
    """Return the rank count and the layout of a step."""
    return f"ranks={step.ranks} {step.layout}".strip()
