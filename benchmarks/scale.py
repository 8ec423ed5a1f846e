"""Coordination overhead and failure detection latency with hundreds of ranks.

The ranks only exchange step headers, so hundreds fit on two cores. To discount this oversubscription, overhead is
measured in CPU time, and detection latency excludes run-queue wait.
"""

import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from benchmarks.control import Plane, kill
from benchmarks.group import run_group
from benchmarks.report import Report, median, options
from workers.collectives.group import Group
from workers.collectives.reduce import Reduce, create_all_reduce
from workers.common.errors import PeerLost
from workers.common.wire.headers import Header, MicroBatchRecord
from workers.common.wire.protocol import Plan
from workers.numerics.flat_buffer import aligned_zeros, lay_out
from workers.numerics.mesh import find_groups

GOALS = {8: 0.001, 256: 0.002}
"""Maximum CPU seconds per rank for one step's header exchange, by rank count."""
STEPS = 20
AT_REST = 4.0
"""Seconds to wait until all peers are blocked on the rank that will fail."""
CONTROLLED = 512


def waited_for_a_core() -> float:
    """Return the main thread's cumulative run-queue wait, in seconds."""
    return int(Path("/proc/self/schedstat").read_text().split()[1]) / 1e9


def exchange(group: Group, plan: Plan) -> tuple[float, float, float]:
    """Return the CPU seconds for rendezvous and for one header exchange, and the time of failure detection."""
    formed = time.process_time()
    place = find_groups(plan, group.rank)
    reduce = create_all_reduce(plan, group, place, lay_out([]), aligned_zeros)
    records = (MicroBatchRecord(group.rank, 16, 0.5, 16.0, b"x" * 32, {"loss": (8.0, 16.0)}),)
    header = Header(0, 0, 1, False, b"", records)
    reduce.gather_headers(header)
    began = time.process_time()
    for _ in range(STEPS):
        reduce.gather_headers(header)
    spent = (time.process_time() - began) / STEPS
    return formed, spent, dies(group) if group.rank == group.size // 2 else knows(group, reduce, header)


def dies(group: Group) -> float:
    """Simulate a crash by closing all connections, and return its time."""
    time.sleep(AT_REST)
    at = time.monotonic()
    group.close()
    return at


def knows(group: Group, reduce: Reduce, header: Header) -> float:
    """Return the time at which this rank detected the lost peer, excluding run-queue wait."""
    before: list[float] = []
    rest = threading.Timer(AT_REST / 2, lambda: before.append(waited_for_a_core()))
    rest.start()
    try:
        reduce.gather_headers(header)
    except PeerLost:
        known = time.monotonic() - (waited_for_a_core() - before[0])
        group.close()
        return known
    raise ArithmeticError("a step ended without one of its members")


def measure_ranks(report: Report) -> None:
    """Measure groups of ranks."""
    for ranks, goal in GOALS.items():
        formed, spent, knew = zip(*run_group(ranks, ranks, exchange, is_light=True), strict=True)
        known = max(knew) - knew[ranks // 2]
        report.row(ranks, 1000 * median(spent), 1000 * median(formed), 1000 * known)
        text = f"{ranks} ranks: step header exchange at most {1000 * goal:g} ms of CPU per rank"
        report.goal(text, 1000 * median(spent), median(spent) <= goal)
    report.goal(
        f"{ranks} ranks: rendezvous at most 100 ms of CPU per rank", 1000 * median(formed), median(formed) <= 0.1
    )
    report.goal(f"{ranks} ranks: all ranks detect a failure within 1 s", known, known <= 1)


def measure_controller(report: Report, kills: int) -> None:
    """Measure the latency from a rank failure in a large job to the commit of its next generation."""
    with tempfile.TemporaryDirectory(prefix="muster-scale-") as folder, ThreadPoolExecutor(1) as pool:
        plane = Plane(Path(folder), 1, CONTROLLED)
        is_over = threading.Event()
        plane.start()
        loop = pool.submit(plane.run, is_over)
        waits = []
        for _ in range(kills):
            time.sleep(1.5)
            waits.append(kill(plane, plane.names[0]))
        is_over.set()
        loop.result()
    text = f"{CONTROLLED} ranks: controller decision latency at most 100 ms"
    report.goal(text, 1000 * median(waits), median(waits) <= 0.1)


def main() -> int:
    """Measure ranks, then their controller."""
    chosen = options(__doc__)
    report = Report("scale", ("ranks", "header exchange, ms", "rendezvous, ms", "failure detection, ms"))
    measure_ranks(report)
    measure_controller(report, 20 if chosen.full else 8)
    return report.end(chosen.check)


if __name__ == "__main__":
    sys.exit(main())
