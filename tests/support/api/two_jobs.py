"""The database rows that the SDK's contract suite expects."""

from dataclasses import replace

import msgspec
import sqlalchemy as sa

from service.control.decide import decide
from service.control.health.drill import Strike
from service.control.lifecycle.draft import Decision
from service.control.scheduling.claims import Offer
from service.control.state.job import Phase
from service.control.state.observation import Node, Seen
from service.store import tables
from service.store.job_state.drills import DrillStore
from service.store.job_state.jobs import RankRow
from tests.support.api.ended_jobs import execute
from tests.support.builders import NOW, at, failed, host, live
from tests.support.fakes.world import SURVEY
from workers.common.messages.reason import Reason
from workers.common.storage.artifacts.completions import put_completions
from workers.common.storage.artifacts.rollouts import STEP_METRIC, ShownCompletion, ShownGroup, put_shown_group
from workers.common.storage.checkpoints.lineage import survey_key
from workers.common.wire.reports import Best, Record, Result, StepCounts, Verdict

RECORDS = [
    Record("metric", 1, 1, "loss", 0.5),
    Record("metric", 1, 1, STEP_METRIC, 0.0),
    *(Record("metric", 1, 1, f"{name}/web", 1.0) for name in ("source_share", "source_epochs", "eval_loss")),
    Record("epoch", 1, 1, "a digest", 0.0),
    Record("checkpoint", 1, 1, "", 1.0),
    Record("line", 1, 1, "hello", NOW.timestamp()),
]


def add_two_jobs(made):
    """Create one succeeded and one failed job, with rows in every list resource."""
    stores = made.lead()
    stores.jobs.show_nodes([Node("a", "node-a", {"CPU": 4.0})], NOW, {"a": {"j1": (0.5, 1 << 30)}})
    best = Best(8, "eval_loss", 0.4, "ef" * 32)
    verdicts = (Verdict("tensor=1,stages=1", "passed", "they agree"),)
    counts = StepCounts(9, 1, 2, 0)
    ended = Result(12, 96, {"eval_loss": 0.5}, "ab" * 32, "cd" * 32, 1, True, best, False, verdicts, counts, 1 << 30)
    result = msgspec.to_builtins(ended)
    for seen in (Seen({}, result=result), Seen({1: failed(1)})):
        job = made.submit().json()["id"]
        waits = stores.jobs.load(job)
        trains = replace(waits.snapshot.job, phase=Phase.RUNNING, generation=1, next_host=3, metrics={"loss": 0.5})
        runs = stores.jobs.commit(waits, Decision(trains, live(), (host(1), host(2))), NOW)
        stores.profiles.begin(job, 5, NOW)
        ends = decide(runs.snapshot, Offer((), "none"), seen, at(1), lambda: "")
        stores.jobs.commit(runs, ends, at(1))
    branch = stores.jobs.load("j2").snapshot.job.spec.model_dump(mode="json") | {"start_from": {"job": "j1", "step": 1}}
    execute(made, sa.update(tables.jobs).filter_by(id="j2").values(spec=branch))
    drills = DrillStore(made.engine)
    drills.begin("j1", ["kill"], 1, None, NOW)
    drills.strike(drills.list_active()["j1"], Strike(0, "kill", 1, 1, stores.jobs.term, NOW), NOW)
    shown = [
        RankRow(1, 0, 1, 0, 2, "a", 7, "training", 0.1),
        RankRow(2, 1, 1, 2, 4, "a", 9, "training", 0.4),
        RankRow(3, None, 1, None, None, "a", 8, "compiling"),
    ]
    stores.jobs.show_ranks("j1", shown)
    stores.bulk.take("j1", 1, len(RECORDS), RECORDS, NOW)
    made.storage.put(survey_key("j1"), msgspec.json.encode(SURVEY))
    answers = [{"prompt": "Q", "answer": "A", "is_truncated": False}]
    put_completions(made.backend.storage, "j1", 0, answers, Reason.of("answers_timeout", seconds=600))
    completion = ShownCompletion("A", 2, False, {"exact": 1.0, "format": None}, 0.5)
    put_shown_group(made.backend.storage, "j1", ShownGroup(1, "Q", [completion]))
