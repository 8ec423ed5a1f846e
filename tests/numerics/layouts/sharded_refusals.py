"""Runs a step of tests/programs/sharded on each rank of a group of two, without its peer, and writes the refusals."""

import json
import sys
from pathlib import Path
from types import SimpleNamespace

from workers.collectives.transport import Transport
from workers.common.errors import ProgramError
from workers.common.local_spec import checked, read_spec, work_of
from workers.common.wire.activity import ActivityPage
from workers.common.wire.protocol import Layout
from workers.numerics.flat_buffer import aligned_zeros
from workers.numerics.mesh import Mesh
from workers.rank.preparation.blocks import BlockPartitioner

CODE = Path(__file__).parents[2] / "programs/sharded"
SILENT = SimpleNamespace(start=lambda sends, receives, max_arrays: SimpleNamespace(wait=lambda: None))


def find_refusal(partitioner, index, page):
    try:
        step = partitioner.prepare(Mesh(Layout(weights=2), index)).step
        step._page = page
        step.weight_exchange.attach(Transport(None, SILENT), (0, 1))
        step.compute(0, (0, 5), page, lambda: None)
    except ProgramError as error:
        return str(error)
    return ""


def main():
    page = ActivityPage(Path("phase"))
    found = {}
    for rare in sys.argv[1:]:
        work = work_of(checked(read_spec(CODE) | {"params": {"rare": rare}}, 1), CODE, 0, "")
        partitioner = BlockPartitioner(work, aligned_zeros)
        found[rare] = [find_refusal(partitioner, index, page) for index in range(2)]
    Path("found.json").write_text(json.dumps(found))


if __name__ == "__main__":
    main()
