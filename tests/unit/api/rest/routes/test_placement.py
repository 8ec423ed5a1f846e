"""Placement constraints in job files and at submission."""

from service.control.state.observation import Node
from service.store.job_state.jobs import JobStore
from service.store.lease import new_term
from workers.common.jobfolder.jobfile import parse_job_file


def test_label_values_keep_their_spelling():
    fields = parse_job_file("placement: {labels: {cuda: 11.10, rack: [010], ssd: yes}}")
    assert fields["placement"]["labels"] == {"cuda": "11.10", "rack": ["010"], "ssd": "yes"}


def test_a_placement_that_matches_no_node_gets_a_warning(bench):
    store = JobStore(bench.engine, new_term(bench.engine, "test", bench.now))
    store.show_nodes([Node("a", "node-a", {"CPU": 4}, labels={"zone": "a"})], bench.now)
    warnings = [bench.submit(placement={"labels": {"zone": zone}}).json()["warnings"] for zone in "ab"]
    assert [["placement" in text for text in texts] for texts in warnings] == [[], [True]]
