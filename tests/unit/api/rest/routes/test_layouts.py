"""The endpoint that lists candidate layouts for a profiled job."""

import msgspec
import pytest

from service.control.state.observation import Node
from tests.support.api.bench import Bench
from tests.support.fakes.world import SURVEY
from workers.common.storage.checkpoints.lineage import survey_key
from workers.common.wire.costs import Link


def test_layouts_are_listed_once_the_program_is_measured(bench: Bench) -> None:
    bench.submit(ranks={"initial": 4, "max": 4}, shards=4)
    answer = bench.user.get("/v1/jobs/j1/layouts")
    assert (answer.status_code, "has no cost profile" in answer.json()["detail"]) == (404, True)
    bench.storage.put(survey_key("j1"), msgspec.json.encode(SURVEY))
    found = bench.user.get("/v1/jobs/j1/layouts").json()["items"]
    assert {each["tensor"] * each["stages"] * each["copies"] for each in found} == {4}
    assert found == sorted(found, key=lambda each: (each["seconds"], each["memory"]))
    few = bench.user.get("/v1/jobs/j1/layouts?ranks=2&memory=420MB").json()["items"]
    assert [each["fits"] for each in few] == sorted((each["memory"] <= 420e6 for each in few), reverse=True)


def test_layouts_spanning_nodes_use_the_inter_node_link(bench: Bench) -> None:
    bench.submit(ranks={"initial": 4, "max": 4}, shards=4)
    slow = msgspec.structs.replace(SURVEY, link=Link(1.0, 1e3))
    bench.storage.put(survey_key("j1"), msgspec.json.encode(slow))

    def copies(cpus: float) -> float:
        nodes = [Node(name, name, {"CPU": cpus}) for name in "ab"]
        bench.lead().jobs.show_nodes(nodes, bench.now)
        found = bench.user.get("/v1/jobs/j1/layouts?ranks=2").json()["items"]
        return float(next(each["seconds"] for each in found if (each["copies"], each["optimizer"]) == (2, 1)))

    assert copies(1) > 100 * copies(0), "no node has room for one now: then all count as on one"


@pytest.mark.parametrize("query", ["memory=much", "memory=-1", "ranks=0", "ranks=9999", "rank=2"])
def test_invalid_query_is_refused(bench: Bench, query: str) -> None:
    bench.submit()
    bench.storage.put(survey_key("j1"), msgspec.json.encode(SURVEY))
    assert bench.user.get(f"/v1/jobs/j1/layouts?{query}").status_code == 422
