"""Attribution of recurring faults to nodes or to the job, and the typed values on which it rests."""

from types import SimpleNamespace

import pytest

from service.control.health.reported import AuditedHosts, read_audited_hosts
from service.control.health.suspicions import assign_blame, drop_settled, find_cleared_nodes
from service.control.state.job import Suspicion
from service.settings import ROOT
from workers.common.messages.reason import Reason
from workers.common.wire.protocol import decode, encode
from workers.common.wire.reports import Failure, RankReport
from workers.numerics.policies.voting import FaultAttribution
from workers.rank.features.auditing import Auditor
from workers.rank.rank_main import _failure

DAY = 86400


def meet(faults):
    """Judge faults given as (node, seconds since the last one, time to failure). Return statuses and suspicions."""
    suspicions = ()
    runtime = 0
    statuses = []
    for node, gap, seconds in faults:
        runtime += gap
        new = Suspicion("audit", (node,), runtime, seconds)
        attributed, suspicions = assign_blame(drop_settled(suspicions, runtime), new, can_move=True)
        statuses.append(attributed.status)
    return statuses, suspicions


@pytest.mark.parametrize("interval", [1, 70, 1500, DAY, 365 * DAY])
def test_a_periodic_fault_blames_three_nodes_and_then_clears_them(interval):
    statuses, suspicions = meet((node, interval, interval) for node in "abcddefg")
    assert statuses == ["blamed"] * 3 + ["unexplained"] * 5
    assert find_cleared_nodes(suspicions, "audit") >= set("abc")


@pytest.mark.parametrize(("nodes", "gap"), [("abcdefgh", DAY), ("aaaaaaaa", 3500)], ids=["new nodes", "the same node"])
def test_nodes_that_fail_at_once_are_always_blamed(nodes, gap):
    statuses, _ = meet((node, gap, 5) for node in nodes)
    assert set(statuses) == {"blamed"}


def test_a_job_that_returns_to_its_node_without_training_elsewhere_reaches_the_limit():
    statuses, _ = meet([("a", 5, 5)] * 4)
    assert statuses == ["blamed"] * 3 + ["unexplained"]


def test_a_later_bug_does_not_clear_a_node_that_broke_before():
    _, suspicions = meet([("a", DAY, DAY), ("b", DAY, DAY), *((node, 100, 100) for node in "cddd")])
    assert find_cleared_nodes(suspicions, "audit") == set("bcd")


@pytest.mark.parametrize(
    ("vote", "has_passed", "field"),
    [
        ("is_permanent", True, "faulty"),
        ("is_permanent", False, "outvoted"),
        ("has_other_samples", True, "other_samples"),
    ],
)
def test_an_audit_names_its_hosts_in_fields_and_old_reports_are_converted(vote, has_passed, field):
    state = SimpleNamespace(work=SimpleNamespace(audit=1), step_monitor=SimpleNamespace(get_audited_step=lambda: 4))
    plan = SimpleNamespace(members=[SimpleNamespace(host=number) for number in (7, 8, 12)])
    auditor = SimpleNamespace(_rank_state=state, _generation=SimpleNamespace(plan=plan), _has_passed=has_passed)
    error = Auditor.make_corruption_error(auditor, FaultAttribution((1, 2), **{vote: True}), Reason("a mismatch"))
    old = Failure("corruption", Reason.from_error(error), "", 4, error.hosts)
    error.args = ("any wording",)
    for failure in (_failure(error, None, ""), old):
        received = decode(RankReport, encode(RankReport(failure=failure))).failure
        assert read_audited_hosts(received) == AuditedHosts(**{field: (8, 12)})


def test_only_one_module_of_the_control_plane_reads_message_arguments():
    files = (ROOT / "service").glob("control*/**/*.py")
    assert [file.name for file in files if '"values"' in file.read_text()] == ["reported.py"]
