"""The rules of the HCCL checks. Each returns what the ranks' reports show, or raises CheckFailed or CheckSkipped.

A group that HCCL refuses limits the pass instead of failing it. HCCL's rules for a server depend on its model, its
links and the devices that a job gets, so the doctor tries groups instead of predicting them. It times an all-to-all for
the planner, because a ring cannot show whether links work at once.
"""

import math
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import pairwise

from api.doctor.errors import CheckFailed, CheckSkipped
from api.doctor.jobs import has_code
from workers.common.messages.codes import Code
from workers.common.messages.reason import NOTHING, Reason, walk
from workers.common.wire.devices import npu_lacks_bf16
from workers.common.wire.hccl import MESH_DEVICES
from workers.tools.hccl_reports import OrderingReport, RefusalReport, SpeedReport, StartReport, StepReport

STEP_TIMEOUT_SECONDS = 60
"""The jobs' `limits.step`."""
MAX_PAUSE_SECONDS = STEP_TIMEOUT_SECONDS // 2
"""The longest that a rescale may interrupt training."""
MAX_GROWTH = {"device_mib": 2}
"""The growth per rescale that is no leak, by resource. The default is 0."""
UNSUPPORTED_SETUP = Code.HCCL_CALL_FAILED, Code.HCCL_SETUP_TIMEOUT
"""How a set-up ends on devices that the server cannot connect. Wrong bytes and stalled transfers are always faults."""


def is_fault(refusal: RefusalReport, ranks: int) -> bool:
    """Return whether a refusal fails the check. A server must connect all its `ranks` devices, but not each subset."""
    is_subset = refusal.ranks < ranks or (bool(refusal.layout) and ranks > 2)
    return not (is_subset and find_setup_error(refusal))


def find_setup_error(refusal: RefusalReport) -> Reason:
    """Return the cause of a refusal if it is among UNSUPPORTED_SETUP, or else an empty message."""
    if not has_code(refusal.parts, [Code.HCCL_SETUP_FAILED]):  # a call has failed during training
        return NOTHING
    causes = (each for each in walk(refusal.parts) if each["kind"] in UNSUPPORTED_SETUP)
    return next((Reason.of(cause["kind"], **cause["values"]) for cause in causes), NOTHING)


def list_server_limits(starts: Sequence[StartReport]) -> list[Reason]:
    """Return HCCL's documented limits on the servers of these ranks, which may explain a refusal."""
    for start in starts:
        chip = start.status.software.get("chip", "")
        if npu_lacks_bf16(chip):
            return [Reason.of("doctor_limits_910a")]
        if re.match(r"910B\d", chip) and int(start.device) >= MESH_DEVICES:
            return [Reason.of("doctor_limits_two_meshes")]
    return []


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
    """Return two series of smaller rank counts, whose length is logarithmic in `ranks`.

    Some servers allow only powers of two. Protocols tend to fail on the others: the smallest, and those that fill
    meshes or nodes unevenly.
    """
    sample = {3, ranks * 3 // 4, ranks - 1, *(1 << power for power in range(ranks.bit_length()))}
    counts = sorted((count for count in sample if 1 < count < ranks), reverse=True)
    half = len(counts) // 2
    return [counts[:half] or [1], counts[half:] or [1]]


def limit_rank_counts(steps: Sequence[StepReport], refusals: Sequence[RefusalReport]) -> tuple[int, ...]:
    """Return the rank counts that have trained with HCCL if it has refused any shape. Otherwise no limit applies."""
    return tuple(sorted({step.ranks for step in steps if step.sent_bytes})) if refusals else ()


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


def describe_shape(step: StepReport | RefusalReport) -> str:
    """Return the rank count and the layout of a step."""
    return f"ranks={step.ranks} {step.layout}".strip()
