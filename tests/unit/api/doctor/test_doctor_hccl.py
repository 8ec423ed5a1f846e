"""The rules of the HCCL checks, their placement across nodes, and what they record."""

import dataclasses
from contextlib import nullcontext
from functools import partial
from unittest.mock import MagicMock, Mock

import msgspec
import pytest
from msgspec.structs import replace

from api.doctor import hccl_rules as rules
from api.doctor.errors import CheckError, CheckFailed, CheckSkipped
from api.doctor.hccl import CHECKS, HcclChecks, HcclFindings, Target
from api.doctor.hccl_records import Recorder
from api.doctor.jobs import Launcher, Trial
from api.doctor.nodes import choose_target
from api.doctor.report import Report, Result
from api.doctor.run import CheckRunner
from workers.common.messages.reason import MESSAGES, Reason, kind_of
from workers.common.storage.artifacts.hccl_records import read_records
from workers.common.wire.hccl import HcclStatus, allows_stream_waits, decide_hccl
from workers.tools.hccl_reports import OrderingReport, SpeedReport, StepReport, format_report, parse_report

USAGE = {"device_mib": 900, "streams": -1000, "threads": 40, "sockets": 5}
STEP = StepReport(1, 1, 1, 2, 1, "", "a", 100, 0.1, USAGE)
FASTER = SpeedReport(1, 36, 10**9, True, 0.5, 0.05)
STATUS = HcclStatus("a", {"CANN": "9.1.0"})
FINDINGS = HcclFindings({"a": STATUS}, 8, 70e9, is_full_size=True)
PASSED = [Result(name, True, "") for name in CHECKS]


def find_error(rule, *arguments):
    with pytest.raises((CheckError, ValueError)) as caught:
        rule(*arguments)
    return caught.type, kind_of(Reason.from_error(caught.value))


def test_a_report_survives_the_log():
    assert parse_report(f"a driver's output {format_report(STEP)}") == STEP


def test_every_step_must_send_through_hccl():
    assert rules.check_traffic([STEP, STEP]) == 200
    assert find_error(rules.check_traffic, [STEP, replace(STEP, sent_bytes=0)]) == (CheckFailed, "doctor_no_traffic")


@pytest.mark.parametrize("field", ["wrong", "moved"])
def test_one_bad_transfer_fails(field):
    good = OrderingReport(1, 6, 0, 0)
    assert kind_of(rules.check_ordering([good, good])) == "doctor_ordering_passed"
    assert find_error(rules.check_ordering, [good, replace(good, **{field: 1})])[1] == "doctor_ordering_failed"


def test_hccl_must_be_faster_on_the_slowest_rank_at_full_size():
    assert "20.00 GB/s" in rules.compare_speeds([FASTER])
    slower = replace(FASTER, hccl_seconds=0.6)
    assert find_error(rules.compare_speeds, [FASTER, slower]) == (CheckFailed, "doctor_speed_failed")
    small = replace(slower, is_full_size=False)
    assert find_error(rules.compare_speeds, [small]) == (CheckSkipped, "doctor_speed_inconclusive")


def test_each_survivor_trains_or_exits_in_time():
    later = [replace(STEP, pause_seconds=4.5), replace(STEP, pause_seconds=70), replace(STEP, host=4)]
    assert rules.check_survivors({1, 2}, later, 2).parts["values"] == {"kept": 1, "exited": 1, "seconds": 5}
    for steps, waited_seconds in ((later[1:], 2), ([], 61)):
        assert find_error(rules.check_survivors, {1}, steps, waited_seconds)[1] == "doctor_survivor_blocked"


def test_the_rescales_are_two_series_of_logarithmic_length():
    assert [rules.plan_rescales(ranks) for ranks in (2, 4, 8)] == [[[1], [1]], [[3], [2]], [[7, 6], [4, 3, 2]]]
    assert sum(map(len, rules.plan_rescales(1024))) == 12


def test_a_long_pause_fails():
    assert rules.check_pauses([STEP]) == 0.1
    assert find_error(rules.check_pauses, [STEP, replace(STEP, pause_seconds=31)])[1] == "doctor_rescale_stalled"


@pytest.mark.parametrize("name", USAGE)
def test_only_repeated_growth_is_a_leak(name):
    def grow(*generations):
        return [[replace(STEP, usage=USAGE | {name: USAGE[name] + more}) for more in steps] for steps in generations]

    rules.check_usage(grow([0], [3], [3]))
    rules.check_usage(grow([0], [3, 0], [6, 0]))
    assert find_error(rules.check_usage, grow([0], [3], [6])) == (CheckFailed, "doctor_leak")


def test_a_leak_cannot_hide_behind_restarts():
    assert find_error(rules.check_usage, [[STEP], [replace(STEP, host=3)]])[1] == "doctor_rescale_restarted"


def test_the_first_differing_step_names_its_layout():
    steps = [replace(STEP, step=3, layout="stages=2"), replace(STEP, step=2, layout="tensor=2"), STEP]
    assert "ranks=2; ranks=2 tensor=2" in rules.compare_weights(steps, dict.fromkeys((1, 2, 3), "a"))
    with pytest.raises(CheckFailed, match=r"step 2 \(ranks=2 tensor=2"):
        rules.compare_weights(steps, {1: "a", 2: "b", 3: "b"})


def test_an_interrupted_check_has_the_jobs_log(tmp_path, monkeypatch):
    monkeypatch.setattr(Trial, "wait_for", Mock(side_effect=KeyboardInterrupt))
    monkeypatch.setattr(Trial, "collect_evidence", lambda self: "a rank's last line")
    monkeypatch.setattr(Trial, "cancel", Mock())
    launcher = Launcher(Mock(submit=lambda *_: {"id": "job"}), "npu", 2, "", tmp_path)
    checks = HcclChecks(launcher, Target(2), ["hccl_start"], HcclFindings())
    runner = CheckRunner(Report("npu"), lambda result: None)
    with pytest.raises(KeyboardInterrupt):
        runner.run("hccl_start", partial(checks.run, "hccl_start"))
    assert runner.report.results[0].log.strip() == "a rank's last line"


def record(home, results, findings=FINDINGS):
    """Return the code of the record's row, and the node's state afterwards."""
    try:
        text = Recorder(home, "node").record(results, findings)
    except CheckError as error:
        text = Reason.from_error(error)
    return kind_of(text), decide_hccl(replace(read_records(home, "a"), software=STATUS.software)).state


def change(name, passed):
    return [*(result for result in PASSED if result.name != name), Result(name, passed, "")]


@pytest.mark.parametrize("results", [PASSED[:-1], change("hccl_kill", None), change("shutdown", False)])
def test_a_partial_run_neither_grants_nor_revokes(tmp_path, results):
    assert record(tmp_path, results) == ("doctor_record_kept", "unchecked")
    assert record(tmp_path, change("hccl_speed", None)) == ("doctor_record_node", "node")
    assert record(tmp_path, results) == ("doctor_record_kept", "node")


@pytest.mark.parametrize("name", CHECKS)
def test_any_failure_revokes_even_in_a_partial_run(tmp_path, name):
    assert record(tmp_path, PASSED) == ("doctor_record_node", "node")
    assert record(tmp_path, [Result(name, False, "")]) == ("doctor_record_revoked", "failed")


@pytest.mark.parametrize("is_full_size", [True, False])
def test_a_record_has_the_rank_count_and_a_conclusive_bandwidth(tmp_path, is_full_size):
    record(tmp_path, PASSED, dataclasses.replace(FINDINGS, is_full_size=is_full_size))
    stored = read_records(tmp_path, "a").records["node"]
    assert (stored.ranks, stored.bandwidth) == (8, 70e9 * is_full_size)


def test_only_a_pass_of_the_abort_with_the_present_software_allows_stream_waits(tmp_path):
    def is_allowed(software=STATUS.software):
        return allows_stream_waits(replace(read_records(tmp_path, "a"), software=software))

    assert (record(tmp_path, change("hccl_abort", None))[1], is_allowed()) == ("node", False)
    assert (record(tmp_path, PASSED)[1], is_allowed(), is_allowed({"CANN": "9.2.0"})) == ("node", True, False)
    [path] = tmp_path.glob("hccl/node/*")
    earlier = {name: value for name, value in msgspec.json.decode(path.read_bytes()).items() if "abort" not in name}
    path.write_bytes(msgspec.json.encode(earlier))
    assert (record(tmp_path, [])[1], is_allowed()) == ("node", False)


@pytest.mark.parametrize("outcome", [("kept", False), ("exited", True), CheckFailed("blocked")], ids=str)
def test_the_kill_is_repeated_without_stream_waits_unless_all_survive_the_abort(monkeypatch, outcome):
    monkeypatch.setattr(HcclChecks, "_wait_for_all", Mock())
    monkeypatch.setattr(HcclChecks, "_follow_kill", Mock(side_effect=[outcome, ("again", False)]))
    launcher = MagicMock()
    checks = HcclChecks(launcher, Target(2), ["hccl_abort", "hccl_kill"], HcclFindings())
    has_passed = outcome == ("kept", False)
    with nullcontext() if has_passed else pytest.raises(CheckSkipped):
        checks.run("hccl_abort")
    assert checks.run("hccl_kill") == ("kept" if has_passed else "again")
    tasks = [call.kwargs["params"]["probe"]["tasks"] for call in launcher.launch.call_args_list]
    assert tasks == ([["abort"]] if has_passed else [["abort"], ["kill"]])


def test_an_unwritable_home_fails_the_run(tmp_path):
    (tmp_path / "hccl").touch()
    assert record(tmp_path, PASSED)[0] == "doctor_record_failed"


def test_the_report_has_both_languages():
    text = Report("npu", results=[Result("hccl_kill", None, Reason.of("doctor_needs_start"))]).render()
    assert "<br>".join(MESSAGES["doctor_needs_start"]) in text


def make_node(name, npus=8, **fields):
    total = {"CPU": 65, "NPU": npus}
    return {"id": f"id-{name}", "name": name, "total": total, "is_alive": True, "closed": "", "ranks": 0} | fields


NODES = [*map(make_node, "abc"), make_node("one", 1), make_node("head", 0), make_node("busy", ranks=1)]


def test_the_ranks_fill_both_nodes_and_no_other():
    target = choose_target(NODES, ["a", "id-b"])
    assert (target.ranks, target.nodes, target.fields["resources"]["cpu"]) == (16, 2, 8.12)
    assert target.fields["placement"]["exclude_nodes"] == ["busy", "c", "one"]
    assert choose_target(NODES, ["a", "one"]).ranks == 2
    for names, expected in (("a b c", (24, 3)), ("a b one", (2, 2))):
        target = choose_target(NODES, names.split())
        assert (target.ranks, target.nodes) == expected


@pytest.mark.parametrize(
    ("names", "code"),
    [("a", "count"), ("a id-a", "count"), ("a head", "unknown"), ("a busy", "busy")],
)
def test_other_nodes_are_refused(names, code):
    assert find_error(choose_target, NODES, names.split()) == (ValueError, f"doctor_node_{code}")
