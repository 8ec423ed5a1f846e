"""Helpers that train with real rank processes through `workers.local`."""

from pathlib import Path
from typing import TYPE_CHECKING, Any

from service.settings import ROOT
from tests.support.fork_servers import SERVERS
from workers.common.local_spec import read_spec
from workers.common.wire.reports import RankReport
from workers.local import LocalResult, LocalRun, run_local

if TYPE_CHECKING:  # the emulated aarch64 environment has no pytest
    import pytest

DIGITS = ROOT / "examples" / "digits"
GPT = ROOT / "examples" / "topics_gpt"
WRAPPED = ROOT / "tests" / "programs" / "wrapped"
SPREAD = ROOT / "tests" / "programs" / "spread"


def list_selected(request: "pytest.FixtureRequest", fixture: str) -> list[Any]:
    """Return the parameters of this session's tests that use a fixture of the requesting module."""
    items = (item for item in request.session.items if item.path == request.path and fixture in item.fixturenames)
    cases = (item.callspec for item in items if hasattr(item, "callspec"))
    return [value for case in cases for value in case.params.values()]


def train(code: Path, ranks: int, scratch: Path, **changes: Any) -> LocalResult:
    """Train an example program to completion."""
    return run_local(read_spec(code) | changes, code, ranks, scratch, servers=SERVERS)


def resume_training(code: Path, ranks: int, scratch: Path, below: int, **changes: Any) -> list[RankReport]:
    """Continue from the newest intact checkpoint whose number is less than `below`. Return each rank's last report."""
    return [rank.report for rank in resume_run(code, ranks, scratch, below, **changes).ranks]


def resume_run(code: Path, ranks: int, scratch: Path, below: int, **changes: Any) -> LocalRun:
    """Like `resume_training`, but return the run, which has ended."""
    run = LocalRun(read_spec(code) | changes, code, ranks, scratch, SERVERS)
    run.below = below
    try:
        run.wait_all(("ready",))
        run.send_plan(1)
        run.wait_all(("finished",), 1)
    finally:
        run.end()
    return run


def train_wrapped(code: Path, ranks: int, scratch: Path, *, wrap: dict[str, Any], **changes: Any) -> LocalResult:
    """Train the same program in a process that a wrapper has modified."""
    spec = read_spec(code) | changes
    spec["params"] = spec.get("params", {}) | {"path": str(code / "program.py")} | wrap
    return run_local(spec, WRAPPED, ranks, scratch, servers=SERVERS)
