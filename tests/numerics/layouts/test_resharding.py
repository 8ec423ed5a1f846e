"""Memory and file descriptors of rank processes over many in-process layout changes."""

import secrets
from pathlib import Path

import psutil
import pytest

from tests.e2e.layouts.test_resharding import PROGRAM
from tests.support.fork_servers import SERVERS
from workers.common.local_spec import read_spec
from workers.common.wire.frames import send_frame
from workers.common.wire.protocol import Layout, Member, Plan, encode
from workers.local import LocalRun
from workers.numerics.sampling import split_evenly

pytestmark = [pytest.mark.mindspore, pytest.mark.endurance]
HIDDEN = 40_000
STATE_MB = 3 * 4 * 4 * 33 * HIDDEN / 1e6
"""Weights and Adam moments of the four feed-forward partitions."""
STAGES = Layout(stages=2)
TENSOR = Layout(tensor=2)
ZERO = Layout(optimizer=2)
REPLICATED = Layout()


def list_members(run, layout):
    shares = split_evenly(run.spec.micro_batch_count, len(run.ranks) // layout.network)
    return tuple(
        Member(host, host, rank.report.address, *shares[host // layout.network]) for host, rank in enumerate(run.ranks)
    )


def change_layout(run, layout):
    first = run.ranks[0]
    generation = first.report.generation + 1
    members = list_members(run, layout)
    source = {"givers": list_members(run, first.layout), "given_in": first.layout}
    plan = Plan("local", generation, 1, members, secrets.token_hex(32), None, layout=layout, **source)
    for rank in run.ranks:
        rank.layout = layout
        send_frame(rank.process.channel, encode(plan))
    wait_steps(run, generation)


def wait_steps(run, generation):
    run.wait_all(("training",), generation)
    first = run.ranks[0]
    with run.changed:
        assert run.changed.wait_for(lambda: first.report.step >= first.report.entered + 2, 60), first.report.failure


def read_resident_mb(pid, field="VmRSS"):
    """Exclude mapped libraries, whose pages the kernel may reclaim at any time."""
    status = Path(f"/proc/{pid}/status").read_text()
    total, mapped = (int(status.partition(f"{name}:")[2].split()[0]) for name in (field, "RssFile"))
    return (total - mapped) * 1024 / 1e6


def read_peak_mb(pid):
    """Return the peak resident memory since the previous call."""
    peak = read_resident_mb(pid, "VmHWM")
    Path(f"/proc/{pid}/clear_refs").write_text("5")
    return peak


@pytest.mark.parametrize("fused", [False, True], ids=["nn.Adam", "ctx.AdamW"])
def test_memory_is_bounded_during_a_change_and_returns_afterwards(tmp_path, fused):
    spec = {"steps": 10_000, "shards": 2, "layout": {"stages": 2}, "params": {"hidden": HIDDEN, "fused": fused}}
    run = LocalRun(read_spec(PROGRAM) | spec, PROGRAM, 2, tmp_path, SERVERS)
    try:
        run.wait_all(("ready",))
        run.send_plan(1)
        wait_steps(run, 1)
        process = psutil.Process(run.ranks[0].report.pid)
        resident = [read_resident_mb(process.pid)]
        descriptors = [process.num_fds()]
        for _ in range(3):
            read_peak_mb(process.pid)
            change_layout(run, TENSOR)
            # A rank keeps half of its tensors, so the union exceeds either partition by a quarter of the state.
            assert read_peak_mb(process.pid) < resident[-1] + STATE_MB / 4
            for layout in (REPLICATED, ZERO, STAGES):
                change_layout(run, layout)
            resident.append(read_resident_mb(process.pid))
            descriptors.append(process.num_fds())
    finally:
        run.end()
    assert max(resident) < resident[0] + STATE_MB / 10, resident
    assert descriptors[-1] <= descriptors[0] + 2, descriptors
