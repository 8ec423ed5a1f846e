"""Hot standby ranks hold the same state as active ranks and take over immediately."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from tests.numerics.layouts.test_handover import fields
from tests.numerics.training.test_regroup import SPEC, crew, like
from tests.support.fork_servers import SERVERS
from tests.support.ranks.runs import SPREAD
from workers.common.wire.protocol import Member, count_active_ranks
from workers.common.wire.reports import Result
from workers.local import LocalRun, run_local

pytestmark = [pytest.mark.mindspore]


class Doubled(LocalRun):
    """A job in which half of the replicas are hot standbys, as with `redundancy`."""

    def _members(self, hosts: Sequence[int]) -> tuple[Member, ...]:
        busy = count_active_ranks(len(hosts), self.ranks[0].layout.ranks, 1)
        end = self.spec.micro_batch_count
        rest = [
            Member(rank, hosts[rank], self.ranks[hosts[rank]].report.address, end, end)
            for rank in range(busy, len(hosts))
        ]
        return (*super()._members(hosts[:busy]), *rest)


@pytest.fixture(scope="module")
def alone(tmp_path_factory: pytest.TempPathFactory) -> Result:
    return run_local(SPEC | fields(pace_ms=0), SPREAD, 1, tmp_path_factory.mktemp("alone"), servers=SERVERS).result


@pytest.mark.parametrize(
    "layout",
    [
        {"stages": 2},
        *[pytest.param(layout, marks=pytest.mark.endurance) for layout in ({"tensor": 2}, {"optimizer": 2})],
    ],
    ids=str,
)
def test_killing_an_active_rank_repeats_no_step(alone: Result, tmp_path: Path, layout: dict[str, Any]) -> None:
    """The first two ranks are active. The third is the standby of the first, and takes over next to the second."""
    with crew(tmp_path, 4, 1, SPREAD, kind=Doubled, **fields(layout=layout)) as made:
        made.until(5)
        repeats = made.run.ranks[2].report
        assert (repeats.shard_seconds, repeats.step_seconds > 0) == (0, True)
        made.kill(0)
        made.parked([1, 2, 3])
        done = made.committed()
        made.go([2, 1])
        assert made.committed() >= done, "no committed step is redone"
        made.until(made.committed() + 3)
        made.go([2, 1, made.add(), 3])
        assert like(made.result(), alone)
