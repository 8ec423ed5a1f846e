"""Completeness of the submission form's English and Chinese text."""

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from api.rest.routes.pages import WEB
from service.control.state.observation import Node
from tests.builders import write
from tests.unit.api.bench import Bench
from tests.unit.api.test_profiles import running
from workers.common.jobfolder import packing
from workers.common.spec.model import JobSpec
from workers.recipes.finetune import FOLDER as PROGRAM

HIDDEN = {"bundle", "pace_ms"}


def words(part: str = "submit") -> dict[str, list[str]]:
    found: dict[str, list[str]] = json.loads((WEB / "words" / f"{part}.json").read_text(encoding="utf-8"))
    return found


def fields(schema: dict[str, Any], defs: dict[str, Any], outer: str = "") -> Iterator[str]:
    for name, found in schema["properties"].items():
        options = [found, *found.get("anyOf", ())]
        part = next((defs[option["$ref"].rpartition("/")[2]] for option in options if "$ref" in option), None)
        if part is None:
            yield outer + name
        else:
            yield from fields(part, defs, f"{outer}{name}.")


def test_every_spec_field_has_english_and_chinese_labels() -> None:
    hints = {name.removeprefix("hint_"): texts for name, texts in words().items() if name.startswith("hint_")}
    schema = JobSpec.model_json_schema()
    assert hints.keys() == set(fields(schema, schema["$defs"])) - HIDDEN
    assert [name for name, (english, chinese) in hints.items() if english[-1] != "." or chinese[-1] != "。"] == []


WRONG: list[dict[str, Any]] = [
    {"program": "other:build"}, {"program": "program:other"}, {"program": "broken:build"}, {"program": "program"},
    {"name": " "}, {"name": "a/b"}, {"environment": {"1A": "1"}}, {"environment": {"MUSTER_X": "1"}},
    {"track": ["mlflow"]}, {"start_from": {"job": "none"}}, {"epoch": 3},
    {"environment": {"OMP_NUM_THREADS": "4"}}, {"limits": {"step": "soon"}}, {"micro_batch_size": 0},
    {"micro_batch_size": 3}, {"global_batch_size": 9}, {"global_batch_size": 9, "shard_batch": None},
    {"global_batch_size": 8}, {"global_batch_size": 8, "shards": None, "shard_batch": None},
    {"colour": "red"}, {"ranks": {"colour": 2}},
    {"resources": {"gpu": 1, "npu": 1}}, {"resources": {"npu": 2}}, {"resources": {"npu": 1}, "layout": {"tensor": 2}},
    {"resources": {"npu": 1}, "layout": "auto"}, {"shards": 2}, {"steps": None}, {"shard_batch": 1 << 30},
    {"ranks": {"initial": 2, "min": 3}}, {"ranks": {"initial": 4, "max": 3}},
    {"script": "train.py --rate 1", "program": None, "shard_batch": None, "steps": None},
    {"script": "broken.py", "program": None, "shard_batch": None}, {"script": "broken.py", "layout": {"tensor": 2}},
    {"script": "program.py", "program": None, "shard_batch": None, "steps": None, "resources": {"npu": 0.5}},
    {"precision": {"compute": "bf16"}}, {"priority": "urgent"}, {"secrets": ["A"]}, {"team": "other"},
    {"layout": {"tensor": 3}}, {"layout": {"tensor": 2, "min": 3}}, {"layout": {"tensor": 2, "speeds": "1"}},
    {"layout": {"tensor": 2, "min": 1}, "ranks": {"initial": 2, "min": 2}}, {"redundancy": 1, "ranks": {"max": 2}},
    {"start_from": {"job": "j1", "step": 3}}, {"start_from": {"job": "j1"}, "seed": 5},
    {"start_from": {"job": "j1"}, "steps": 2}, {"start_from": {"job": "j1"}, "steps": None, "epochs": 1},
    *({"script": command, "program": None, "shard_batch": None, "steps": None} for command in (
        "torchrun a.py", "python", "-m", "-m a.py", "python -O a.py", "msrun --sim_level=1 a.py", "msrun a.py",
        "msrun --worker_num=x a.py", "msrun --node_rank=1 a.py", "empty.sh", "simple.sh", "complex.sh",
    )),
]  # fmt: skip
"""Invalid inputs for the form or its YAML editor."""


def collect_spec_errors(bench: Bench) -> list[str]:
    bench.lead().jobs.show_nodes([Node("a1", "node-a", {"CPU": 1.0})], bench.now)
    bench.save(bench.submit().json()["id"])
    bench.operator.patch("/v1/teams/default", json={"max_priority": "normal"}).raise_for_status()
    messages = [error["problem"] for changes in WRONG for error in bench.submit(**changes).json()["errors"]]
    bench.member("carol", "nlp")
    messages += [error["problem"] for error in bench.submit(by=bench.member("carol", "vision")).json()["errors"]]
    doubtful = bench.submit(
        params={"rate": "0,5", "rest": "None"}, resources={"memory": 512, "npu": 1}, ranks={"initial": 2, "min": 2}
    )
    misplaced = bench.submit(placement={"labels": {"rack": ["r9"]}})
    return [*messages, *doubtful.json()["warnings"], *misplaced.json()["warnings"]]


def collect_request_errors(bench: Bench) -> list[str]:
    """Return the errors for job page actions that come at the wrong time or have invalid input."""
    trains, waits, ends = running(bench), *(bench.submit().json()["id"] for _ in range(2))
    bench.operator.post(f"/v1/jobs/{ends}/cancel")
    spread = bench.submit(layout={"stages": 2}, ranks={"initial": 4, "max": 4}).json()["id"]
    drill: dict[str, Any] = {"faults": ["kill"]}
    wishes: list[tuple[str, str, dict[str, Any]]] = [
        (spread, "scale", {"ranks": None}), (spread, "scale", {"ranks": 3}), (spread, "layout", {"tensr": 2}),
        (spread, "layout", {"x": 2}), (spread, "layout", {"tensor": "x"}), (spread, "layout", {"tensor": 0}),
        (spread, "layout", {"tensor": 3}), (spread, "scale", {"ranks": 2}), (spread, "layout", {"tensor": 4}),
        (waits, "drill", drill), (trains, "drill", drill), (trains, "drill", drill),
        (waits, "profile", {}), (trains, "profile", {}), (trains, "profile", {}), (waits, "checkpoint", {}),
        (ends, "pause", {}), ("none", "pause", {}),
    ]  # fmt: skip
    answers = [bench.operator.post(f"/v1/jobs/{job}/{what}", json=body) for job, what, body in wishes]
    refused = [answer.json() for answer in answers if answer.status_code >= 400]
    return [
        text for body in refused for text in [item["problem"] for item in body.get("errors", ())] or [body["detail"]]
    ]


@pytest.mark.slow
def test_api_errors_have_chinese_translations(bench: Bench, tmp_path: Path) -> None:
    """Triggers each error, so that no message can change without its translation."""
    write(tmp_path / "code", broken="def build(:\n")
    for name, text in {"empty": "", "simple": "python a.py", "complex": "cd x; python a.py"}.items():
        (tmp_path / "code" / f"{name}.sh").write_text(text)
    bench.digest, bench.data = packing.pack(tmp_path / "code")
    messages = [*collect_spec_errors(bench), *collect_request_errors(bench)]
    bench.digest, bench.data = packing.pack(PROGRAM)
    bench.save(source := bench.submit(params=(params := {"model": "a/b", "data": "c"})).json()["id"])
    messages.append(
        bench.submit(params=params | {"lora": 1}, start_from={"job": source}).json()["errors"][0]["problem"]
    )
    known = {name.removeprefix("api: ") for name in words("refusals")}
    forms = {re.compile(re.sub(r"\\{(\w+)\\}", "(.+?)", re.escape(name)), re.DOTALL): name for name in known}
    found = {text: [name for form, name in forms.items() if form.fullmatch(text)] for text in messages}
    assert [text for text, names in found.items() if len(names) != 1] == []
    assert {name for names in found.values() for name in names} == known
