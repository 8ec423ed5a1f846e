"""A rank process for multi-node tests, which joins a process group and runs an all-reduce.

It prints its address, reads the plan from stdin, and prints the result's digest and its count of zero-copy reads. With
`time`, it measures link latency and bandwidth instead.
"""

import hashlib
import sys
from datetime import timedelta

import msgspec

from tests.unit.workers.collectives.test_collectives import LAYOUT, MICRO_BATCHES, sums_of
from workers.collectives.links import listen
from workers.collectives.memory import SharedMemory
from workers.collectives.rendezvous import form_group
from workers.collectives.timing import time_link
from workers.collectives.tree import TreeReduce
from workers.common.errors import PeerLost
from workers.common.wire.headers import Header, MicroBatchRecord
from workers.common.wire.protocol import Plan
from workers.numerics.records import pack_records


def main() -> None:
    """Run `member HOST RANK [stay|time]`. With `stay`, communicate once more on request."""
    memory = SharedMemory()
    rank = int(sys.argv[2])
    listener = listen(sys.argv[1], memory)
    _write_line(listener.address)
    plan = msgspec.json.decode(sys.stdin.readline(), type=Plan)
    if "time" in sys.argv:
        _write_line(msgspec.json.encode(time_link(plan, rank, listener)).decode())
        return
    try:
        group = form_group(plan, rank, listener, timedelta(seconds=30))
    except PeerLost as error:
        _write_line(f"lost {error.rank} {'cut' if error.is_cut else 'closed'}")
        return
    ranges = tuple((member.begin, member.end) for member in plan.members)
    tree = TreeReduce(group, LAYOUT, ranges, memory.floats(LAYOUT.size))
    result = LAYOUT.empty()
    records = pack_records(
        MicroBatchRecord(micro_batch, 3 + micro_batch, 0.5, 2.0, b"", {}) for micro_batch in range(*ranges[rank])
    )
    header = Header(0, 0, 1, False, b"", records)
    for _ in range(2):
        tree.finish(tree.collect(header, MICRO_BATCHES, sums_of(MICRO_BATCHES, *ranges[rank])), result)
    tree.gather_headers(header)
    if "stay" in sys.argv:
        _write_line("waits")
        sys.stdin.readline()
        try:
            tree.gather_headers(header)
        except PeerLost as error:
            _write_line(f"lost {error.rank} {'cut' if error.is_cut else 'closed'}")
    _write_line(f"{hashlib.sha256(result.tobytes()).hexdigest()} {len(group.near)}")
    group.close()


def _write_line(text: str) -> None:
    sys.stdout.write(text + "\n")
    sys.stdout.flush()


if __name__ == "__main__":
    main()
