"""Supervision of the reference process. It gets no accelerator, and is killed before the node runs short of memory."""

import logging
import math
import os
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path

import msgspec
import psutil

from workers.common import entry_points
from workers.common.error_text import log_error, summarize
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason, kind_of, kinds_in
from workers.common.processes import end_with_parent, running_child
from workers.common.scratch import find_scratch
from workers.common.wire.devices import DEVICE_VARIABLE, NO_ACCELERATORS, SIMULATION_VARIABLE, TRANSFER_MODE_VARIABLES
from workers.common.wire.protocol import Work, encode
from workers.common.wire.reports import Verdict
from workers.conformance.recordings import RankRecording, ReferenceRequest, Unchecked, get_layout, make_verdict, skip
from workers.memory.process_tree import list_children
from workers.memory.system import read_available_memory, read_counters, read_node_memory

VERDICT_FILE = "verdict.json"
RESERVE = 0.1
"""The fraction of the node's memory that must stay available."""
MAX_CPU_SECONDS = 600
"""Enough for the budget of budget.py at 20 GFLOPS."""
MAX_SECONDS = 1800
MAX_ACCELERATOR_SECONDS = 720
"""The timeouts for all reference processes of one recording. A job that has ended holds its devices meanwhile."""
NICENESS = 5
POLL_SECONDS = 0.05
MAX_OUTPUT_CHARACTERS = 4000
NO_MEMORY = Reason.of(Code.CONFORMANCE_NO_MEMORY)
DATA_DIFFERENCES = frozenset(
    {
        Code.CONFORMANCE_DATA,
        Code.CONFORMANCE_BATCH,
        Code.CONFORMANCE_COLUMNS,
        Code.CONFORMANCE_OMITTED,
        Code.CONFORMANCE_LEAK,
    }
)
ERRORS = frozenset({Code.CONFORMANCE_ERROR, Code.CONFORMANCE_SCRIPT_ERROR, Code.CONFORMANCE_CRASHED})
SAME_IN_GRAPH_MODE = DATA_DIFFERENCES | {
    Code.CONFORMANCE_NO_MEMORY,
    Code.CONFORMANCE_CONSTANT_NOISE,
    Code.CONFORMANCE_UPDATE,
}
"""The results that a second process in graph mode would repeat. The first has already compiled a differing update."""
_initial_environment: dict[str, str] = {}


def remember_environment() -> None:
    """Give later child processes the present variables. Call it before an elastic script changes them."""
    _initial_environment.update(os.environ)


def measure_spare_memory() -> int:
    """Return the bytes that the check may use: half of the node's available memory above the reserve."""
    return max(0, read_available_memory() - int(RESERVE * read_node_memory())) // 2


def create_cpu_environment() -> dict[str, str]:
    """Return the variables of a child process that must not use the rank's accelerator."""
    hidden = (DEVICE_VARIABLE, SIMULATION_VARIABLE, *TRANSFER_MODE_VARIABLES)
    environment = _initial_environment or os.environ
    return {name: value for name, value in environment.items() if name not in hidden} | NO_ACCELERATORS


def describe_error(error: Exception, work: Work) -> Reason:
    """Return an error in the reference process as the reason for skipping a comparison. Log one of the program."""
    if isinstance(error, Unchecked):
        return Reason.from_error(error)
    log_error(error, work.code, is_script=bool(work.elastic_script))
    # Hosts mask secrets in logs, but verdicts are stored as they are.
    text = "" if work.secrets else summarize(str(error)).partition("\n")[0][:300]
    code = Code.CONFORMANCE_SCRIPT_ERROR if work.elastic_script else Code.CONFORMANCE_ERROR
    return Reason.of(code, error=f"{type(error).__name__}: {text}".rstrip(": "))


def yield_to_ranks() -> None:
    """Run at a lower priority than the ranks, be the first to be killed for memory, and end with the leader."""
    end_with_parent()
    os.nice(NICENESS)
    with suppress(OSError):  # some sandboxes lack the file; the leader also watches the memory
        Path("/proc/self/oom_score_adj").write_text("1000")


def check_recording(work: Work, recording: str, parts: list[RankRecording]) -> Verdict:
    """Return the verdict on a recording. It is not `passed` if a rank knows that graph mode changes the program."""
    known = next((Reason(*part.python_difference) for part in parts if part.python_difference), None)
    if skip_reason := next((part.skip_reason for part in parts if part.skip_reason), None):
        return skip(get_layout(recording), Reason(*skip_reason))
    if work.elastic_script:
        return _compare_script(work, recording)
    return withhold_pass(_compare(work, recording, parts), known)


def _compare_script(work: Work, recording: str) -> Verdict:
    """A difference counts only if a second process finds the same one: the script may depend on the time."""
    request = ReferenceRequest(work, recording, "script")
    deadline = time.monotonic() + _select_timeout(work)
    verdict = _run_reference(request, deadline)
    if verdict.outcome != "failed" or _run_reference(request, deadline) == verdict:
        return verdict
    why = Reason.of("conformance_script_varies")
    return skip(verdict.layout, Reason.of("conformance_script_unexplained", difference=verdict.reason, why=why))


def withhold_pass(verdict: Verdict, warning: Reason | None) -> Verdict:
    """Replace the outcome `passed` if there is a warning that the job does not train as its Python code does."""
    if warning is None or verdict.outcome != "passed":
        return verdict
    return make_verdict(verdict.layout, "skipped", Reason.all([warning, verdict.reason]))


def _compare(work: Work, recording: str, parts: list[RankRecording]) -> Verdict:
    """Compare a recording with plain MindSpore, by the most thorough method that fits in memory."""
    layout = get_layout(recording)
    spare = measure_spare_memory()
    deadline = time.monotonic() + _select_timeout(work)
    if len({part.selection is None for part in parts}) > 1:
        return skip(layout, Reason.of("conformance_no_evidence"))
    if (selection := parts[0].selection) is not None:
        if selection.memory_bytes > spare:
            return skip(layout, NO_MEMORY)
        return _run_reference(ReferenceRequest(work, recording, "blocks"), deadline)
    weights = _count_bytes(parts[0].shapes)
    trained = {item.parameter for part in parts for each in part.steps[0].passes[:1] for item in each.sketches}
    fits = weights + _count_bytes([parts[0].shapes[index] for index in trained]) < spare
    verdict = skip(layout, NO_MEMORY)
    if fits:
        verdict = _run_reference(ReferenceRequest(work, recording, "pynative"), deadline)
    if work.execution != "graph":  # only then can `build` run without allocating the weights
        lacks_memory = Code.CONFORMANCE_NO_MEMORY in kinds_in(verdict.reason)
        if lacks_memory:
            return _run_reference(ReferenceRequest(work, recording, "streamed"), deadline)
        return verdict
    if Code.CONFORMANCE_UPDATE_MODES_DIFFER in kinds_in(verdict.reason):
        return msgspec.structs.replace(verdict, outcome="skipped")
    if verdict.outcome == "passed" or kinds_in(verdict.reason) & SAME_IN_GRAPH_MODE:
        return verdict
    graph = _run_reference(ReferenceRequest(work, recording, "graph"), deadline)
    return _combine(verdict, graph, is_default=work.is_execution_default)


def _combine(pynative: Verdict, graph: Verdict, *, is_default: bool) -> Verdict:
    """A difference from PyNative mode alone is only a warning if the user has chosen graph mode."""
    if pynative.outcome != "failed" or graph.outcome == "failed":
        return graph
    if is_default:
        text = Reason.of(Code.CONFORMANCE_DEFAULT_GRAPH, layout=graph.layout, difference=pynative.reason)
        return make_verdict(graph.layout, "failed", text)
    text = Reason.of("conformance_modes_differ", result=graph.reason, difference=pynative.reason)
    return make_verdict(graph.layout, "skipped", text)


def _select_timeout(work: Work) -> int:
    return MAX_SECONDS if work.device == "cpu" else MAX_ACCELERATOR_SECONDS


def _count_bytes(shapes: list[tuple[int, ...]]) -> int:
    return 4 * sum(math.prod(shape) for shape in shapes)


def _run_reference(request: ReferenceRequest, deadline: float, *, may_repeat: bool = True) -> Verdict:
    """Run a reference process. One that is stopped leaves its verdict on what it has compared.

    One that SIGTERM ends is repeated. Slurm signals every process, and a stored verdict would end the check for good.
    """
    environment = create_cpu_environment()
    command = [sys.executable, "-P", "-m", entry_points.CONFORMANCE.module]
    scratch = tempfile.TemporaryDirectory(prefix="conformance-", dir=find_scratch(), ignore_cleanup_errors=True)
    with scratch as name, tempfile.TemporaryFile(dir=name) as log:
        with running_child(command, encode(request), cwd=name, env=environment, stdout=log, stderr=log) as run:
            why = _watch(run, request.work, deadline)
        verdict = skip(get_layout(request.recording), _explain_to_script(why) if request.method == "script" else why)
        path = Path(name, VERDICT_FILE)
        if path.exists():
            verdict = msgspec.json.decode(path.read_bytes(), type=Verdict)
        if run.returncode or kinds_in(verdict.reason) & ERRORS:
            log.seek(0)
            output = log.read().decode(errors="replace")[-MAX_OUTPUT_CHARACTERS:]
            logging.getLogger(__name__).info("The conformance check was cut short. Its last output:\n%s", output)
    if run.returncode == -signal.SIGTERM and may_repeat:
        return _run_reference(request, deadline, may_repeat=False)
    return verdict


def _explain_to_script(why: Reason) -> Reason:
    """Replace the message about a limit, whose remedy is for programs."""
    if kind_of(why) == Code.CONFORMANCE_CRASHED:
        return why
    return Reason.of("conformance_script_memory" if why == NO_MEMORY else "conformance_script_time")


def _watch(run: "subprocess.Popen[bytes]", work: Work, deadline: float) -> Reason:
    """Wait until the process ends or exceeds a limit, and return what happened."""
    process = psutil.Process(run.pid)
    limit = measure_spare_memory()
    while run.poll() is None:
        used, seconds = _measure_usage(process)
        if used > limit or not measure_spare_memory():
            return NO_MEMORY
        if seconds > MAX_CPU_SECONDS:
            return Reason.of("conformance_too_slow", seconds=MAX_CPU_SECONDS)
        if time.monotonic() > deadline:
            return Reason.of("conformance_timeout", seconds=_select_timeout(work))
        time.sleep(POLL_SECONDS)
    return NO_MEMORY if run.returncode == -signal.SIGKILL else Reason.of(Code.CONFORMANCE_CRASHED, code=run.returncode)


def _measure_usage(process: psutil.Process) -> tuple[int, float]:
    """Return the private bytes and the CPU seconds of the reference process or of its survey, whichever are more."""
    used = 0
    seconds = 0.0
    with suppress(psutil.NoSuchProcess, FileNotFoundError, ProcessLookupError):  # either may have just ended
        for each in (process, *list_children(process)):
            used = max(used, read_counters(Path(f"/proc/{each.pid}/status")).get("RssAnon", 0))
            seconds = max(seconds, sum(each.cpu_times()[:4]))
    return used, seconds
