"""A job keeps the thread pool mode that it began with, across upgrades."""

import pytest

from service.control.effects import work_of
from service.control.state.job import Phase
from service.control.state.membership import find_numeric_mismatch
from tests.support.builders import job
from workers.common.messages.reason import kind_of
from workers.common.wire.reports import RankReport

OLD = {"device": "CPU", "rules": "2"}
NEW = {"device": "CPU", "rules": "3", "thread_pool": "pinned"}


@pytest.mark.parametrize(("numeric_class", "pins"), [({}, True), (NEW, True), (OLD, False)])
def test_only_jobs_that_began_unpinned_stay_unpinned(numeric_class, pins):
    assert work_of(job(Phase.RUNNING, numeric_class=numeric_class), 1, "/storage").legacy_numerics is not pins


@pytest.mark.parametrize(("of_job", "of_rank"), [(NEW, OLD), (OLD, NEW)])
def test_pinned_and_unpinned_ranks_never_train_together(of_job, of_rank):
    reason = find_numeric_mismatch(job(Phase.RUNNING, numeric_class=of_job), RankReport("ready", numeric_class=of_rank))
    assert kind_of(reason) == "class_differs"
    assert "thread_pool" in reason


def test_an_upgraded_node_joins_a_job_that_began_unpinned():
    rank = RankReport("ready", numeric_class=OLD | {"rules": "3"})
    assert find_numeric_mismatch(job(Phase.RUNNING, numeric_class=OLD), rank) is None
