"""Reserved resources and cluster capacity over time."""

import pytest

from service.control.state.observation import Node
from tests.support.api.bench import Bench
from tests.support.builders import at
from tests.unit.api.rest.routes import test_teams
from tests.unit.api.rest.routes.test_teams import HOUR, sdk

history = test_teams.history


@pytest.fixture
def bench(tmp_path, database):
    made = Bench(tmp_path, database)
    yield made
    made.close()


def test_reservations_are_averaged_and_other_teams_are_not_named(bench, history):
    def load_cpus(http, **query):
        reserved = sdk(http).usage_history(**query)["reserved"]
        return {series["team"]: series["values"] for series in reserved if series["resource"] == "CPU"}

    assert load_cpus(history, buckets=3) == {"视觉": [2.5, 3, 4], None: [11 / 16, 1, 3 / 16]}
    assert load_cpus(history, since="2h", until=at(54 * HOUR), buckets=2) == {"视觉": [2, 0]}
    assert load_cpus(history, until="2000-01-01") == {}
    hours = {team: sum(means) * 41 / 7 for team, means in load_cpus(bench.operator, since="41h", buckets=7).items()}
    report = sdk(bench.operator).usage(since="41h", by="team")["items"]
    assert hours == pytest.approx({row["team"]: row["cpu_hours"] for row in report})
    for query, status in {"team=default": 404, "buckets=0": 422, "since=1h&until=2h": 422}.items():
        assert history.get(f"/v1/usage/history?{query}").status_code == status


def test_capacity_counts_live_nodes_from_the_first_record_until_now(bench):
    store = bench.lead().capacity_history
    bench.now = at(8 * HOUR)
    head = Node("a", "a", {"CPU": 4})
    total = {"CPU": 8, "NPU": 2}
    worker = Node("b", "b", total)
    dead = Node("b", "b", total, is_alive=False)
    # Ray does not respond at hour 4, and the clock is set back at hour 7.
    for hour, nodes in {3: [head], 4: [], 5: [head, worker], 7: [worker], 6: [head, dead]}.items():
        store.record_nodes(nodes, at(hour * HOUR))
    found = sdk(bench.user).usage_history(since="8h", until=at(10 * HOUR), buckets=5)
    assert found["capacity"] == {"CPU": [None, 4, 8, 4, None], "NPU": [None, 0, 1, 0, None]}
    assert sdk(bench.user).usage_history(since="1h", buckets=1)["capacity"] == {"CPU": [4]}
