"""API responses match the SDK's types, field by field."""

from collections.abc import Callable, Iterator
from dataclasses import replace
from types import NoneType, UnionType
from typing import Any, Literal, Union, get_args, get_origin, get_overloads, get_type_hints, is_typeddict

import msgspec
import pytest

from api import responses
from api.client import Client
from api.rest.schemas import DrillView, JobView
from service.control.decide import decide
from service.control.health.drill import FAULTS, Strike
from service.control.lifecycle.draft import Decision
from service.control.scheduling.claims import Offer
from service.control.state.job import GenerationState, Phase
from service.control.state.observation import Node, Seen
from service.store import bulk_tables, tables
from service.store.drills import DrillStore
from service.store.jobs import RankRow
from tests.builders import NOW, at, failed, host, live
from tests.fakes.world import SURVEY
from tests.unit.api.bench import SPEC, Bench
from workers.common.storage.lineage import survey_key
from workers.common.wire.reports import Best, Record, Result, Verdict

RECORDS = [
    Record("metric", 1, 1, "loss", 0.5), Record("epoch", 1, 1, "a digest", 0.0), Record("checkpoint", 1, 1, "", 1.0),
    Record("line", 1, 1, "hello", NOW.timestamp()),
]  # fmt: skip


@pytest.fixture(scope="module")
def bench(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Bench]:
    """Create one succeeded and one failed job, with rows in every list resource."""
    made = Bench(tmp_path_factory.mktemp("answers"))
    stores = made.lead()
    stores.jobs.show_nodes([Node("a", "node-a", {"CPU": 4.0})], NOW, {"a": {"j1": (0.5, 1 << 30)}})
    best = Best(8, "eval_loss", 0.4, "ef" * 32)
    verdicts = (Verdict("tensor=1,stages=1", "passed", "they agree"),)
    ended = Result(12, 96, {"eval_loss": 0.5}, "ab" * 32, "cd" * 32, 1, True, best, False, verdicts)
    result = msgspec.to_builtins(ended)
    for seen in (Seen({}, result=result), Seen({1: failed(1)})):
        job = made.submit().json()["id"]
        waits = stores.jobs.load(job)
        trains = replace(waits.snapshot.job, phase=Phase.RUNNING, generation=1, next_host=3, metrics={"loss": 0.5})
        runs = stores.jobs.commit(waits, Decision(trains, live(), (host(1), host(2))), NOW)
        stores.profiles.begin(job, 5, NOW)
        ends = decide(runs.snapshot, Offer((), "none"), seen, at(1), lambda: "")
        stores.jobs.commit(runs, ends, at(1))
    drills = DrillStore(made.engine)
    drills.begin("j1", ["kill"], 1, None, NOW)
    drills.strike(drills.list_active()["j1"], Strike(0, "kill", 1, 1, stores.jobs.term, NOW), NOW)
    shown = [RankRow(1, 0, 1, 0, 2, "a", 7, "training", 0.1), RankRow(2, 1, 1, 2, 4, "a", 9, "training", 0.4),
             RankRow(3, None, 1, None, None, "a", 8, "compiling")]  # fmt: skip
    stores.jobs.show_ranks("j1", shown)
    stores.bulk.take("j1", 1, len(RECORDS), RECORDS, NOW)
    made.storage.put(survey_key("j1"), msgspec.json.encode(SURVEY))
    yield made
    made.close()


@pytest.fixture
def client(bench: Bench) -> Client:
    made = Client("http://muster", "t")
    made.close()
    made._http = bench.operator
    return made


def misfits(value: Any, kind: Any, place: str = "answer") -> list[str]:
    """Return the parts of a value that do not match its type."""
    of = get_args(kind)
    if is_typeddict(kind):
        fields = get_type_hints(kind)
        if value is None or value.keys() != fields.keys():
            return [f"{place} is {value}, and should have {', '.join(fields)}"]
        return [found for name in fields for found in misfits(value[name], fields[name], f"{place}.{name}")]
    if get_origin(kind) in (Union, UnionType):
        each = [misfits(value, NoneType if one is responses.OrNone else one, place) for one in of]
        return min(each, key=len)
    if get_origin(kind) in (list, dict) and isinstance(value, get_origin(kind)):
        inner = value.items() if isinstance(value, dict) else enumerate(value)
        return [found for key, item in inner for found in misfits(item, of[-1], f"{place}.{key}")]
    whole = {float: (float, int)}.get(kind, (kind,))
    is_right = value in of if get_origin(kind) is Literal else kind is Any or type(value) in whole
    return [] if is_right else [f"{place} is {value!r}, and not {kind}"]


@pytest.mark.parametrize(
    "asked", get_overloads(Client.rows), ids=lambda asked: get_args(get_type_hints(asked)["part"])[0]
)
def test_job_list_resources_match_the_sdk_types(client: Client, asked: Callable[..., Any]) -> None:
    hints = get_type_hints(asked)
    (part,) = get_args(hints["part"])
    rows: list[Any] = client.rows("j1", part, **({"buckets": 1} if "buckets" in hints else {}))
    assert rows != []
    assert misfits(rows, hints["return"]) == []


def test_jobs_drills_profiles_and_nodes_match_the_sdk_types(client: Client) -> None:
    assert misfits(client.jobs(), list[responses.Job]) == []
    done, broken = client.job("j1"), client.job("j2")
    assert misfits(done["result"], responses.Result) == misfits(broken["failure"], responses.Failure) == []
    assert [len(node["jobs"]) for node in client.nodes()] == [1]
    assert misfits(client.nodes(), list[responses.Node]) == []
    assert [len(drill["strikes"]) for drill in client.drills("j1")] == [1]
    assert misfits(client.drills("j1"), list[responses.Drill]) == []
    assert [profile["steps"] for profile in client.profiles("j1")] == [5]
    assert misfits(client.profiles("j1"), list[responses.Profile]) == []


def test_a_submission_has_an_id_and_a_dry_run_has_none(client: Client, bench: Bench) -> None:
    spec = SPEC | {"bundle": bench.upload()}
    assert misfits(client.submit(spec), responses.Submission) == []
    assert misfits(client.submit(spec, dry_run=True), responses.DryRun) == []


DOCUMENTS = {responses.Job: JobView, responses.Drill: DrillView}
ROWS = {
    responses.Generation: tables.generations, responses.Event: tables.events, responses.Point: bulk_tables.points,
    responses.Line: bulk_tables.lines, responses.Checkpoint: tables.checkpoints, responses.Epoch: tables.epochs,
    responses.Node: tables.nodes,
}  # fmt: skip


@pytest.mark.parametrize("kind", [*DOCUMENTS, *ROWS], ids=lambda kind: kind.__name__)
def test_optional_fields_match_the_api(kind: Any) -> None:
    if kind in DOCUMENTS:
        may_lack = {name: NoneType in get_args(it.annotation) for name, it in DOCUMENTS[kind].model_fields.items()}
    else:
        may_lack = {column.name: column.nullable for column in ROWS[kind].c}
    hints = {name: hint for name, hint in get_type_hints(kind).items() if name in may_lack}
    may_be_none = {
        name: get_origin(hint) in (Union, UnionType) and not {NoneType, responses.OrNone}.isdisjoint(get_args(hint))
        for name, hint in hints.items()
    }
    assert may_be_none == {name: may_lack[name] for name in hints}


def test_sdk_literals_match_the_api(bench: Bench) -> None:
    assert set(get_args(responses.Phase)) == set(Phase)
    assert get_args(responses.Fault) == FAULTS
    assert set(get_args(get_type_hints(responses.Generation)["state"])) == set(GenerationState)
    paths = bench.user.get("/v1/openapi.json").json()["paths"]

    def below(place: str, method: str, answer: str) -> set[str]:
        """Return the last segments of the matching routes directly below a path."""
        found = {path: str(does.get(method, {}).get("responses")) for path, does in paths.items()}
        words = {path.removeprefix(place) for path in found if path.startswith(place) and f"/{answer}'" in found[path]}
        return {word for word in words if "/" not in word}

    assert set(get_args(responses.Part)) == below("/v1/jobs/{job}/", "get", "Rows")
    assert {*get_args(responses.JobWish), "scale", "layout", "priority"} == below("/v1/jobs/{job}/", "post", "JobView")
    assert set(get_args(responses.NodeWish)) == below("/v1/nodes/{node}/", "post", "Rows")
