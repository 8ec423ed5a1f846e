"""Entry point of the reference process. It reads a Request from standard input, and writes its verdict to a file.

For a program, a forked child first surveys the data with the job's code. The reference gets only the child's output.
"""

import os
import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import msgspec

from workers.common.collector import freeze_imports
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason
from workers.common.processes import end_with_parent
from workers.common.storage.retrying import open_job_storage
from workers.common.wire.protocol import decode
from workers.common.wire.reports import Verdict
from workers.conformance.process import VERDICT_FILE, describe_error, yield_to_ranks
from workers.conformance.recordings import ReferenceRequest, get_layout, read_recording, skip
from workers.conformance.samples import DataSurvey


def check(request: ReferenceRequest, target: Path) -> None:
    """Survey the job's data, and keep the latest verdict in `target`."""
    if request.method == "script":
        compare_script(request, target)
        return
    with freeze_imports():
        from .reference import verdicts  # noqa: F401 - before the fork, so that it is imported once
    survey = target.with_suffix(".survey")
    child = os.fork()
    if child == 0:
        end_with_parent()
        write_survey(request, survey, target)
        os._exit(0)
    code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    if code == -signal.SIGTERM:  # the leader then repeats the check
        signal.raise_signal(signal.SIGTERM)
    if survey.exists():
        compare(request, survey, target)
    elif not target.exists():
        _write_verdict(target, skip(get_layout(request.recording), Reason.of(Code.CONFORMANCE_CRASHED, code=code)))


def write_survey(request: ReferenceRequest, survey: Path, target: Path) -> None:
    """Write the survey of the job's data, or else a verdict to `target`."""
    from .survey import take_survey

    with _skipping_on_errors(request, target):
        parts = read_recording(open_job_storage(request.work.storage), request.recording)
        _write(survey, msgspec.msgpack.encode(take_survey(request, parts)))


def compare(request: ReferenceRequest, survey: Path, target: Path) -> None:
    """Run the reference, and keep its latest verdict in `target`."""
    from .reference.verdicts import compare_recording

    with _skipping_on_errors(request, target):
        surveyed = msgspec.msgpack.decode(survey.read_bytes(), type=DataSurvey)
        compare_recording(request, surveyed, lambda verdict: _write_verdict(target, verdict))


def compare_script(request: ReferenceRequest, target: Path) -> None:
    """Run an elastic script's own training loop, and keep the latest verdict in `target`."""
    with freeze_imports():
        from .script_reference.training import compare_training
    with _skipping_on_errors(request, target):
        compare_training(request, lambda verdict: _write_verdict(target, verdict))


@contextmanager
def _skipping_on_errors(request: ReferenceRequest, target: Path) -> Iterator[None]:
    """Turn an error into a skipped check. A program that plain MindSpore cannot run here is not at fault."""
    try:
        yield
    except Exception as error:  # noqa: BLE001 - user code may raise anything
        _write_verdict(target, skip(get_layout(request.recording), describe_error(error, request.work)))


def _write_verdict(target: Path, verdict: Verdict) -> None:
    _write(target, msgspec.json.encode(verdict))


def _write(target: Path, data: bytes) -> None:
    partial = target.with_suffix(".partial")
    partial.write_bytes(data)
    partial.replace(target)


if __name__ == "__main__":
    yield_to_ranks()
    check(decode(ReferenceRequest, sys.stdin.buffer.read()), Path(VERDICT_FILE).resolve())
    os._exit(0)  # without joining MindSpore's or the program's threads
