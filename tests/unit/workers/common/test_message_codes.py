"""Message codes from the raise site to the retry policy, including texts of version 0.1.0."""

import ast
from types import SimpleNamespace

import msgspec
import numpy as np
import pytest

from service.control.health.failure import Cause, _diagnose_rank, diagnose_hang, select_most_severe
from service.control.state.job import PastFailure
from service.settings import ROOT
from workers.common.errors import PeerLost, ProgramError
from workers.common.messages.compact import compact, expand
from workers.common.messages.reason import MESSAGES, Reason, error_code, kind_of, kinds_in, parts_of
from workers.common.wire.protocol import decode, encode
from workers.common.wire.reports import Exit, HostReport, Lost, RankReport, Stuck
from workers.compute.loading.error_hints import of_build, of_graph
from workers.compute.script.running import summarize_error
from workers.program import Program
from workers.rank.rank_main import _failure

REPORTED = {"ProgramError", "LossNotFinite", "DivergenceError", "RestoreError", "StorageError", "UnfitNode", "PeerLost"}


def report_error(error, cause=None):
    error.__cause__ = cause
    return RankReport(failure=_failure(error, SimpleNamespace(report=RankReport(state="building")), ""))


def send_to_controller(report):
    at_host = decode(RankReport, encode(report))
    return decode(HostReport, encode(HostReport(1, 1, "node", 1, 1, at_host, None, 0))).rank


@pytest.mark.slow
def test_reported_errors_are_not_raised_with_literal_text():
    raised = [
        (f"{path.name}:{node.lineno}", node.args[-1])
        for path in (ROOT / "workers").rglob("*.py")
        for node in ast.walk(ast.parse(path.read_bytes()))
        if isinstance(node, ast.Call) and getattr(node.func, "id", "") in REPORTED and node.args
    ]
    assert len(raised) > 60
    assert [place for place, text in raised if isinstance(text, ast.Constant | ast.JoinedStr | ast.BinOp)] == []


def test_code_and_cause_reach_the_controller():
    report = report_error(ProgramError(Reason.of("refused_asset", name="x")), ValueError("it has (0) rows"))
    received = send_to_controller(report)
    assert received == report
    assert parts_of(received.failure.summary)["values"] == {
        "what": {"kind": "refused_asset", "values": {"name": "x"}},
        "cause": " (ValueError: it has (0) rows)",
    }
    assert error_code(Reason.of("of_rank", rank=1, why=received.failure.summary).parts) == "refused_asset"


def test_nested_fields_keep_their_codes_and_stay_strings_for_older_readers():
    lost = Lost((1,), Reason.from_error(PeerLost(1, Reason.of("closed_connection"))))
    report = RankReport(lost=lost, notes=("free text", Reason.of("note_pynative")))
    received = send_to_controller(report)
    assert [kind_of(note) for note in received.notes] == ["", "note_pynative"]
    assert kinds_in(received.lost.why) == {"of_rank", "closed_connection"}
    assert msgspec.msgpack.decode(encode(report))["notes"] == list(report.notes)


def test_long_and_undecodable_arguments_fit_into_a_report():
    report = report_error(ProgramError(Reason.of("refused_import", name="\udcff", why="x" * 10**6)))
    assert len(encode(report)) < 30_000
    assert parts_of(send_to_controller(report).failure.summary)["values"]["name"] == "\\udcff"


def test_hints_have_codes():
    with pytest.raises(TypeError) as raised:
        Program(loss_fn=1)
    batch = [np.zeros(3, np.float64)]
    assert kinds_in(of_build(raised.value, str)) == {"advice_takes", "advice_meant"}
    assert kind_of(of_build(FileNotFoundError(2, "No such file or directory", "x.npz"), str)) == "advice_asset"
    assert kinds_in(of_graph(TypeError("type"), batch, 8)) == {"all", "advice_wide", "advice_tail"}
    assert kind_of(of_graph(TypeError("In file /x/workers/program.py"), batch, 8)) == "advice_metric"
    assert of_build(ValueError("unknown"), str) == ""


def test_script_messages_have_codes():
    assert kinds_in(summarize_error(ModuleNotFoundError("no module", name="mindcv"))) == {"caused", "refused_module"}
    assert summarize_error(ValueError("no such model")) == "ValueError: no such model"
    reason = expand(compact("heard_resume_rerunning", compact("heard_resume_file_lost", "lost:{1}")))
    assert reason.parts["values"]["why"] == {"kind": "heard_resume_file_lost", "values": {"path": "lost:{1}"}}


def test_an_error_in_a_compiled_graph_is_reported_once():
    cause = TypeError("Muster[refused_loss_shape who_loss MSELoss (8, 1)]\n\n-----------")
    summary = report_error(ProgramError(of_graph(cause, [], 8)), cause).failure.summary
    assert summary == Reason.of("refused_loss_shape", who=Reason.of("who_loss", name="MSELoss"), shape="(8, 1)")


@pytest.mark.parametrize(
    ("text", "codes"),
    [
        ("checkpoint 3 (step 40): jobs/a/piece has 3 bytes, not 4", {"heard_skipped", "heard_size"}),
        ("step 40 cannot be saved, which is tried again until it can: [Errno 28] No space left", {"heard_unsaved"}),
        ("the dataset is empty (ValueError: it has (0) rows)", {"caused", "refused_empty"}),
        ("rank 2: closed its connection", {"of_rank", "closed_connection"}),
        ("told to go by SIGTERM", {"by_sigterm"}),
        ("rank 2 has a problem", set()),
        ("ValueError: bad", set()),
    ],
)
def test_texts_of_old_hosts_are_recognized(text, codes):
    received = decode(RankReport, msgspec.msgpack.encode({"trouble": text}))
    reason = Reason.recognize(received.trouble)
    assert (reason, kinds_in(reason)) == (text, codes)


def crash(signal):
    return _diagnose_rank(1, RankReport(applied=7), Exit(None, signal, False, ""))


def hang(phase, code):
    return diagnose_hang(1, Stuck(code.removeprefix("hangs_"), phase, 7, 60.0))


OLD_HANG = "rank 0 in compute of step 7 finishes no part of its step"
OLD_HANG_VALUES = {"rank": 0, "phase": "compute", "step": 7, "how": "finishes no part of its step"}


@pytest.mark.parametrize(
    ("stored", "cause", "is_final"),
    [
        ("rank 0 ended with signal 11 and no end record", crash(11), True),
        ("rank 0 ended with signal 11 and no end record", crash(6), False),
        ("rank 0 ended with signal 9 and no end record", crash(9), False),
        ("rank 0 ended with signal 15 and no end record", crash(15), False),
        (OLD_HANG, hang("compute", "hangs_busy"), True),
        (Reason(OLD_HANG, {"kind": "hangs_in", "values": OLD_HANG_VALUES}), hang("compute", "hangs_busy"), True),
        ("rank 0 in save of step 7 finishes no part of its step", hang("save", "hangs_busy"), False),
        ("rank 0 in compute of step 7 uses no CPU time", hang("compute", "hangs_idle"), False),
        ("rank 0: ValueError: x", Cause("STEP", Reason.of("of_rank", rank=1, why="ValueError: x"), 7), True),
        ("rank 0: ValueError: y", Cause("STEP", Reason.of("of_rank", rank=1, why="ValueError: x"), 7), False),
    ],
)
def test_a_failure_is_compared_with_rows_stored_before_the_upgrade(stored, cause, is_final):
    assert select_most_severe([cause], [PastFailure(cause.kind, 7, stored)]).is_final == is_final


@pytest.mark.parametrize(("signal", "is_final"), [(9, False), (11, True)])
def test_rewording_does_not_change_the_retry_policy(signal, is_final, monkeypatch):
    past = [PastFailure("RANK_CRASH", 7, crash(signal).text)]
    monkeypatch.setitem(MESSAGES, "crashed", ("any wording", ""))
    assert select_most_severe([crash(signal)], past).is_final == is_final
