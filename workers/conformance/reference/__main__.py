"""Entry point of the reference process. It reads a Request from standard input, and writes its verdict to a file."""

import ctypes
import gc
import os
import signal
import sys
from contextlib import suppress
from pathlib import Path

import msgspec

from workers.common.error_text import log_error, summarize
from workers.common.messages.reason import Reason
from workers.common.wire.protocol import decode
from workers.common.wire.reports import Verdict
from workers.compute.internals.lazy_imports import deferring_scipy
from workers.conformance.evidence import Request, get_layout, skip
from workers.conformance.process import VERDICT_FILE

PR_SET_PDEATHSIG = 1
NICENESS = 5


def yield_to_ranks() -> None:
    """Run at a lower priority than the ranks, be the first to be killed for memory, and end with the leader."""
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, ctypes.c_ulong(signal.SIGKILL))
    os.nice(NICENESS)
    with suppress(OSError):  # some sandboxes lack the file; the leader also watches the memory
        Path("/proc/self/oom_score_adj").write_text("1000")


def check(request: Request, target: Path) -> None:
    """Keep the latest verdict in `target`. A program that plain MindSpore cannot run here is not at fault."""
    gc.disable()  # imports create many objects and little garbage
    with deferring_scipy():
        from workers.conformance.reference.network import Unchecked
        from workers.conformance.reference.verdicts import list_verdicts
    gc.freeze()
    gc.enable()
    try:
        for verdict in list_verdicts(request):
            _write(target, verdict)
    except Unchecked as error:
        _write(target, skip(get_layout(request.recording), Reason.from_error(error)))
    except Exception as error:  # noqa: BLE001 - user code may raise anything
        log_error(error, request.work.code)
        # Hosts mask secrets in logs, but verdicts are stored as they are.
        text = "" if request.work.secrets else summarize(str(error)).partition("\n")[0][:300]
        why = Reason.of("conformance_error", error=f"{type(error).__name__}: {text}".rstrip(": "))
        _write(target, skip(get_layout(request.recording), why))
        os._exit(1)


def _write(target: Path, verdict: Verdict) -> None:
    partial = target.with_suffix(".partial")
    partial.write_bytes(msgspec.json.encode(verdict))
    partial.replace(target)


if __name__ == "__main__":
    yield_to_ranks()
    check(decode(Request, sys.stdin.buffer.read()), Path(VERDICT_FILE).resolve())
    os._exit(0)  # without joining MindSpore's or the program's threads
