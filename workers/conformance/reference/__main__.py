"""Entry point of the reference process. It reads a Request from standard input, and writes its verdict to a file."""

import gc
import os
import sys
from pathlib import Path

import msgspec

from workers.common.error_text import log_error, summarize
from workers.common.messages.reason import Reason
from workers.common.wire.protocol import decode
from workers.common.wire.reports import Verdict
from workers.compute.internals.lazy_imports import deferring_scipy
from workers.conformance.evidence import Request, get_layout, skip
from workers.conformance.process import VERDICT_FILE, yield_to_ranks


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
