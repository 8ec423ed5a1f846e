"""Jobs that choose HCCL, fall back to the host, lose ranks and rescale, on the CANN emulator."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from tests.numerics.devices.hccl_faults import LAYOUTS, open_job, run_kills, run_rescales
from tests.support.messages import has_code
from tests.unit.workers.common.storage.test_hccl_records import PASS, SOFTWARE, SPEC
from workers.common.local_spec import validate, work_of
from workers.common.messages.reason import NOTHING, Reason, kinds_in
from workers.common.wire.hccl import HcclStatus
from workers.rank.features import transport_switch
from workers.rank.preparation import memory

pytestmark = pytest.mark.mindspore
ASKED = {"transport": "hccl"}


def list_records(job, kind):
    return [each for each in job.ranks[0].records if (each.kind, each.generation) == (kind, job.generation)]


def read_event(job):
    """Return the codes in the generation's event about its transport."""
    job.wait(lambda: list_records(job, "transport"))
    [record] = list_records(job, "transport")
    return kinds_in(Reason(record.name, record.name_parts))


def start_generation(job, work, **changes):
    """Return whether the members use HCCL in their first step, with these changes to their configuration."""
    [is_direct] = {entry["is_direct"] for entry in job.hold(order={"work": work}, **changes)}
    return is_direct


def test_a_pass_gives_its_rank_count_to_the_offer_and_its_bandwidth_to_the_planner(tmp_path, monkeypatch):
    monkeypatch.setattr(transport_switch, "_find_obstacle", lambda work: NOTHING)
    status = HcclStatus("a", SOFTWARE, {"node": replace(PASS, ranks=4, bandwidth=30e9, counts=(2, 4))})
    work = replace(work_of(validate(SPEC), tmp_path, 0, ""), hccl=status, hccl_scope="node")

    def list_uncovered(ranks):
        generation = SimpleNamespace(rank_state=SimpleNamespace(work=work), group=SimpleNamespace(size=ranks))
        return [*transport_switch._make_offer(generation, "127.0.0.1:1", 0).uncovered]

    assert [list_uncovered(ranks) for ranks in (3, 4, 5)] == [["node"], [], ["node"]]
    monkeypatch.setattr(memory, "get_device", lambda kind: SimpleNamespace(read_memory=lambda: 1 << 30))
    profile = memory.MemoryPlanner(Mock(initial_bytes=0), work).profile
    assert [profile.uses_hccl(ranks, True) for ranks in (3, 4, 5)] == [False, True, False]
    assert profile.hccl_speeds == {"node": 10e9}


def test_a_job_trains_until_hccl_is_ready_and_falls_back_to_the_host():
    with open_job(2, 10**6) as job:
        assert not start_generation(job, {"transport": "auto"}, restores=True)
        assert {"transport_host", "hccl_unchecked"} <= read_event(job)

        job.node.inject("hccl_setup_hangs", 1)
        job.plan({"work": {"transport": "auto", "hccl_scope": "node"}})
        job.wait(lambda: list_records(job, "fingerprint"))
        assert not list_records(job, "transport")
        job.node.repair()
        assert read_event(job) == {"transport_hccl", "transport_checked"}
        job.wait(lambda: any(each.name == "hccl_bytes" and each.value > 0 for each in list_records(job, "reading")))

        job.plan({"stalls": True, "work": ASKED | {"patience": 4.0}})
        job.wait(lambda: all(rank.report.lost for rank in job.ranks))
        assert not start_generation(job, ASKED)
        assert {"transport_host", "hccl_broken", "hccl_stalled"} <= read_event(job)

        job.node.inject("hccl_setup_fails", 0)
        job.node.inject("hccl_setup_fails", 1)
        job.plan({"work": ASKED | {"patience": 20.0}, "forgets_stall": True, "retry_seconds": 0})
        job.wait(lambda: len(list_records(job, "transport")) > 1)
        job.node.repair()
        job.wait(lambda: any(each.name == "hccl_bytes" for each in list_records(job, "reading")))
        *failures, success = (Reason(each.name, each.name_parts) for each in list_records(job, "transport"))
        assert {"transport_host", "hccl_setup_retry", "hccl_call_failed"} <= kinds_in(failures[0])
        assert has_code(failures[1], "hccl_setup_failed", count="2")
        assert "transport_hccl" in kinds_in(success), "the same generation has repeated the set-up"

        assert not start_generation(job, {"transport": "host"})  # a flip would corrupt the running transfers
        faults = ("hccl_flip", 20.0, "hccl_wrong_bytes"), ("hccl_setup_hangs", 0.2, "hccl_setup_timeout")
        for count, (fault, patience, code) in enumerate(faults, 1):
            for device in job.hosts:
                job.node.inject(fault, device)
            assert not start_generation(job, ASKED | {"patience": patience})
            assert {"transport_host", code} <= read_event(job)
            [record] = list_records(job, "transport")
            assert has_code(Reason(record.name, record.name_parts), "hccl_setup_failed", count=str(count))
            job.node.repair()


def test_kills_during_transfers_and_the_set_up_keep_the_hash():
    assert run_kills(3, ranks=2, layouts=LAYOUTS[:1]) == {
        "kills": 3,
        "kills_in_setup": 1,
        "kills_in_transfers": 2,
        "survivors_continued": 1,
        "survivors_replaced": 1,
        "checkpoint_restarts": 1,
        "wrong_hashes": 0,
    }


def test_rescales_leak_nothing():
    counts = run_rescales(6, LAYOUTS[2:3])
    assert counts.pop("rescales") == 6
    assert counts.pop("layout_changes") == 2
    assert {name: count for name, count in counts.items() if count > 0} == {}
