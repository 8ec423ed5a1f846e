"""The HCCL checks on servers that connect only some groups of their devices, against a model of the service."""

from contextlib import contextmanager

import pytest
from msgspec.structs import replace

from api.doctor.errors import CheckFailed, CheckSkipped
from api.doctor.hccl import CHECKS, HcclChecks, HcclFindings, Target
from api.doctor.hccl_records import Recorder
from api.doctor.report import Result
from tests.support.messages import has_code, pattern
from workers.common.messages.reason import Reason
from workers.common.storage.artifacts.hccl_records import read_records
from workers.common.wire.hccl import HcclStatus, check_rank_count
from workers.tools.hccl_reports import DEGREES, DIRECT_STEPS, RefusalReport, StartReport, StepReport, format_report

NAMES = "hccl_start", "hccl_rescale", "hccl_weights"
REFUSED_CALL = Reason.of("hccl_call_failed", name="HcclCommInitRootInfoConfig", status=1)


class Server:
    """Stands in for the launcher, the job and the client. Each request starts a generation that trains at once."""

    id = "job"

    def __init__(self, devices, connects, chip="910B2", why=REFUSED_CALL):
        self.client = self
        self.status = HcclStatus("a", {"chip": chip})
        self.shapes = []
        self.specs = []
        self._devices = devices
        self._connects = connects
        self._refusal = Reason.of("hccl_setup_failed", why=why, count=1)
        self._reports = [StartReport(device, str(device), self.status) for device in range(devices)]

    @contextmanager
    def launch(self, name, ranks, **fields):
        self.specs.append((ranks, fields))
        if fields["transport"] == "auto":  # the baseline reads the same reports
            self._train(self._devices, "")
        yield self

    def scale(self, job, ranks):
        self._train(ranks, self.shapes[-1][1])

    def layout(self, job, **degrees):
        self._train(self.shapes[-1][0], f"{next(iter(degrees))}=2")

    def _train(self, ranks, layout):
        self.shapes.append((ranks, layout))
        number = len(self.shapes)
        is_direct = self._connects(ranks, layout)
        usage = {"threads": 9} if is_direct else {}
        for host in [*range(ranks)] * DIRECT_STEPS:
            self._reports.append(StepReport(host, number, number, ranks, 1, layout, "a", int(is_direct), 0.1, usage))
        if not is_direct:
            self._reports.append(RefusalReport(0, number, ranks, layout, str(self._refusal), self._refusal.parts))

    def rows(self, job, part, search, after, limit):
        reports = enumerate(self._reports[after : after + limit], after + 1)
        return [{"id": number, "text": format_report(report)} for number, report in reports]

    def wait_for(self, condition, what):
        assert condition({}), what

    def collect_evidence(self):
        return ""

    def cancel(self):
        pass

    def check(self, home):
        """Return the last check's text, and the rank counts on which `transport: auto` then uses HCCL."""
        findings = HcclFindings()
        checks = HcclChecks(self, Target(self._devices), NAMES, findings)
        texts = [checks.run(name) for name in NAMES]
        Recorder(home, "node").record([Result(name, True, "") for name in CHECKS], findings)
        status = replace(read_records(home, "a"), software=self.status.software)
        return texts[-1], [ranks for ranks in range(2, self._devices + 2) if not check_rank_count(status, ranks)]


def test_a_large_cluster_passes_on_all_rank_counts_after_a_sample(tmp_path):
    server = Server(64, lambda ranks, layout: True)
    assert server.check(tmp_path)[1] == [*range(2, 65)]
    assert [ranks for ranks, layout in server.shapes if not layout] == [64, 63, 48, 32, 16, 64, 8, 4, 3, 2, 64]
    baseline_ranks, fields = server.specs[-1]
    assert baseline_ranks == fields["shards"] == 64
    assert fields["params"]["samples"] % (64 * fields["shard_batch"]) == 0, "each rank has gradients to send"


def test_a_910a_passes_with_the_counts_that_it_connects_and_tests_its_layouts_on_two_ranks(tmp_path):
    server = Server(8, lambda ranks, layout: ranks in ((2,) if layout else (2, 4, 8)), "910ProB")
    text, covered = server.check(tmp_path)
    assert covered == [2, 4, 8]
    assert {(2, f"{degree}=2") for degree in DEGREES} <= set(server.shapes)
    assert has_code(text, "doctor_shapes_refused", shapes="ranks=7, ranks=6, ranks=3, ranks=8 tensor=2, .*")
    assert f"({REFUSED_CALL})" in text
    assert has_code(text, "doctor_limits_910a")


def test_a_chip_whose_sums_differ_from_the_hosts_skips_the_checks(tmp_path):
    with pytest.raises(CheckSkipped, match=pattern("transport_other_sums")):
        Server(8, lambda *shape: False, "910ProB", Reason.of("transport_other_sums")).check(tmp_path)


def test_a_layout_that_never_used_hccl_withholds_the_pass(tmp_path):
    with pytest.raises(CheckSkipped, match="ranks=2 stages=2"):
        Server(4, lambda ranks, layout: layout != "stages=2").check(tmp_path)


@pytest.mark.parametrize(
    ("devices", "refused", "why", "has_two_meshes"),
    [
        (16, (16, ""), REFUSED_CALL, True),
        (8, (8, ""), REFUSED_CALL, False),
        (2, (2, "stages=2"), REFUSED_CALL, False),
        (8, (3, ""), Reason.of("hccl_wrong_bytes", peer=1), False),
        (8, (3, ""), Reason.of("hccl_stalled", seconds=60), False),
    ],
    ids=["16 devices", "8 devices", "the only pair", "wrong bytes", "stall"],
)
def test_other_refusals_fail(tmp_path, devices, refused, why, has_two_meshes):
    with pytest.raises(CheckFailed, match=pattern("doctor_hccl_refused")) as caught:
        Server(devices, lambda *shape: shape != refused, why=why).check(tmp_path)
    assert ("HCCL_INTRA_ROCE_ENABLE=1" in str(caught.value)) == has_two_meshes
