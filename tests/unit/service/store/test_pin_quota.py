"""Users' pins share their team's quota, on both databases."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial
from threading import Barrier, BrokenBarrierError

import pytest
import sqlalchemy as sa

from service.admission.teams import check_user_pin
from service.control.state.teams import Team
from service.errors import InvalidFields
from service.store import tables as t
from service.store.engine import writing
from service.store.job_state.requests import RequestStore
from service.store.resources.teams import TeamStore
from tests.support.builders import NOW, put_team, spec
from tests.support.databases import Databases
from tests.support.messages import has_code

SPEC = spec(ranks={"initial": 1, "min": 1, "max": 8}, shards=8)


@pytest.fixture
def engine(tmp_path, database):
    with closing(Databases(tmp_path, database)) as made:
        put_team(TeamStore(made.engine), Team("default", quota={"CPU": 5}))
        put_team(TeamStore(made.engine), Team("other"))
        for job, team in (("a", "default"), ("b", "default"), ("foreign", "other")):
            RequestStore(made.engine).submit(job, SPEC, NOW, team=team)
        yield made.engine


def try_pin(engine, job, ranks, check=check_user_pin):
    try:
        RequestStore(engine).scale(job, ranks, NOW, "user", partial(check, SPEC, ranks))
    except InvalidFields:
        return False
    return True


def test_pins_and_running_jobs_take_quota_until_they_end(engine):
    assert try_pin(engine, "foreign", 8)
    with writing(engine) as connection:
        connection.execute(sa.update(t.jobs).filter_by(id="b").values(phase="RUNNING"))
    assert [try_pin(engine, "a", ranks) for ranks in (5, 3, 4)] == [False, True, True]
    RequestStore(engine).pause("a", True, NOW)
    assert [try_pin(engine, "b", ranks) for ranks in (2, 1)] == [False, True]
    RequestStore(engine).cancel("a", NOW)
    assert try_pin(engine, "b", 5)
    put_team(TeamStore(engine), Team("default", quota={"CPU": 2}))
    assert [try_pin(engine, "b", ranks) for ranks in (4, 5)] == [True, False]


def test_only_one_of_two_concurrent_pins_gets_the_quota(engine):
    both_have_read = Barrier(2, timeout=0.3)
    problems = []

    def check(*arguments):
        with suppress(BrokenBarrierError):
            both_have_read.wait()
        problems.append(problem := check_user_pin(*arguments))
        return problem

    with ThreadPoolExecutor(2) as pool:
        assert sorted(pool.map(lambda job: try_pin(engine, job, 3, check), "ab")) == [False, True]
    assert has_code(problems[1], "scale_quota_taken", used="cpu=3")
