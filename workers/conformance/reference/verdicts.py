"""The course of a check: compares the recorded passes in order, and yields the verdict on those so far."""

import time
from collections.abc import Iterator, Sequence

from workers.common.messages.reason import Reason
from workers.common.storage.retrying import open_job_storage
from workers.common.wire.reports import Verdict
from workers.conformance.evidence import Request, get_layout, make_verdict, read_recording, skip
from workers.conformance.reference.judge import Comparison, Finding, find_missing_parameter
from workers.conformance.reference.network import PlainNetwork, Unchecked
from workers.conformance.reference.passes import JobPass, Replayer, join_passes

CPU_SECONDS = 60
"""No further pass is begun after this much time in passes."""
PASSED = {
    "pynative": "conformance_passed_pynative",
    "streamed": "conformance_passed_streamed",
    "graph": "conformance_passed_graph",
}


def list_verdicts(request: Request) -> Iterator[Verdict]:
    """Yield a verdict after each pass; the last one is final. Raises Unchecked, or whatever the program raises."""
    layout, storage = get_layout(request.recording), open_job_storage(request.work.storage)
    parts, network = read_recording(storage, request.recording), PlainNetwork(request)
    if [tuple(item.shape) for item in network.parameters] != parts[0].shapes:
        raise Unchecked(Reason.of("conformance_other_network"))
    replayer = Replayer(network, storage, request.recording, has_gradients=request.method != "streamed")
    passes = list(join_passes(parts))
    if missing := find_missing_parameter(replayer, passes[0]):
        yield make_verdict(layout, "failed", missing)
        return
    replayer.load_weights(passes[0])
    if request.method != "streamed":
        network.create_optimizer()
    yield from _compare_passes(request, replayer, passes)


def _compare_passes(request: Request, replayer: Replayer, passes: Sequence[JobPass]) -> Iterator[Verdict]:
    layout, began = get_layout(request.recording), time.process_time()
    compared, note = list[JobPass](), None
    for job in passes:
        comparison, finding = Comparison(replayer, job, request.work), Finding()
        if comparison.suspects:
            _require_equal_random_numbers(request, replayer, job)
            yield skip(layout, Reason.of("conformance_unresolved", step=job.step + 1))
            finding = comparison.investigate()
        if finding.difference is not None:
            yield make_verdict(layout, "failed", finding.difference)
            return
        compared, note = compared + [job] * comparison.is_complete, note or finding.note
        yield _describe_success(request, compared, note)
        if time.process_time() - began > CPU_SECONDS:
            return


def _require_equal_random_numbers(request: Request, replayer: Replayer, job: JobPass) -> None:
    is_constant = request.work.execution == "graph" and request.method != "graph"
    if is_constant and replayer.network.replay.has_used_global_generators():
        raise Unchecked(Reason.of("conformance_constant_noise"))
    if not replayer.network.replay.is_exact(job.draws, is_graph=request.method == "graph"):
        raise Unchecked(Reason.of("conformance_not_replayable"))


def _describe_success(request: Request, passes: Sequence[JobPass], note: Reason | None) -> Verdict:
    layout = get_layout(request.recording)
    if not passes:
        return skip(layout, Reason.of("conformance_overflow"))
    extent = {"count": len(passes), "first": passes[0].step + 1, "last": passes[-1].step + 1, "layout": layout}
    text = Reason.of(PASSED[request.method], **extent)
    return make_verdict(layout, "passed", Reason.all([text, note] if note else [text]))
