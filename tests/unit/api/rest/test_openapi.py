"""The OpenAPI document is true for generated clients, which send its defaults and parse responses by its schemas."""

import io
import json
import sqlite3
import zipfile
from collections.abc import Iterator
from contextlib import closing
from copy import deepcopy

import pytest

from api.finetune.report import Report
from tests.support.api.bench import SPEC
from tests.support.documented import DOCUMENT, find_undocumented, resolve
from tests.unit.api.rest.test_access_matrix import STATUS_IF_ALLOWED, World, dump_state, portal  # noqa: F401
from workers.common.jobfolder import packing
from workers.recipes.finetune import FOLDER

OPERATIONS = {f"{verb.upper()} {path}": it for path, verbs in DOCUMENT["paths"].items() for verb, it in verbs.items()}
OIDC = {"issuer": "http://127.0.0.1:9", "client_id": "muster", "create_users": True}
"""Only stored: nothing signs in."""


def list_defaults(schema, value, path=()) -> Iterator[tuple[tuple, object, int]]:
    """Yield the path, the default and the schema's id of each field that a body omits, also in an omitted section."""
    schema = resolve(schema)
    for option in schema.get("anyOf", ()):
        yield from list_defaults(option, value, path)
    for name, field in schema.get("properties", {}).items():
        if "default" in field and name not in (value or {}):
            yield (*path, name), field["default"], id(field)
        if name in (value or {}) or "$ref" in field:
            yield from list_defaults(field, (value or {}).get(name), (*path, name))
    if isinstance(value, list | dict) and isinstance(
        inner := schema.get("items", schema.get("additionalProperties")), dict
    ):
        for key in range(len(value)) if isinstance(value, list) else value:
            yield from list_defaults(inner, value[key], (*path, key))


def list_published(schema) -> Iterator[tuple[int, str]]:
    """Yield the schema's id and the name of every field with a default that a body can have."""
    schema = resolve(schema)
    for name, field in schema.get("properties", {}).items():
        if "default" in field:
            yield id(field), f"{schema['title']}.{name}"
    inner = [*schema.get("properties", {}).values(), *schema.get("anyOf", ())]
    for each in (*inner, schema.get("items"), schema.get("additionalProperties")):
        if isinstance(each, dict):
            yield from list_published(each)


def get_body_schema(operation):
    return operation.get("requestBody", {}).get("content", {}).get("application/json", {}).get("schema", {})


def add_defaults(options, defaults):
    changed = deepcopy(options)
    for (*outer, name), default, _ in defaults:
        part = changed
        for key in outer:
            part = part[key] if isinstance(part, list) else part.setdefault(key, {})
        part[name] = deepcopy(default)
    return changed


def flatten(value, path=()):
    if not isinstance(value, dict | list | tuple) or not value:
        return {path: value}
    items = value.items() if isinstance(value, dict) else enumerate(value)
    return {place: leaf for key, item in items for place, leaf in flatten(item, (*path, key)).items()}


def read_content(response):
    if response.headers.get("content-type") == "application/zip":  # its entries have the time of the request
        with zipfile.ZipFile(io.BytesIO(response.content)) as archive:
            return {name: archive.read(name) for name in archive.namelist()}
    return response.json() if "json" in response.headers.get("content-type", "") else response.content


def prepare_other_bodies(world):
    """Store settings that differ from the defaults. Return the bodies in which other fields can change a default."""
    bench = world.bench
    bench.operator.patch(f"/v1/teams/{world.team}", json={"weight": 2.0, "max_priority": "high"}).raise_for_status()
    bench.operator.put("/v1/oidc", json=OIDC | {"allow_everyone": True}).raise_for_status()
    bench.operator.patch(f"/v1/jobs/{world.jobs[0]}", json={"labels": {"a": "b"}, "note": "c"}).raise_for_status()
    program = {name: SPEC[name] for name in ("name", "program", "shard_batch", "steps")} | {"bundle": bench.digest}
    script = {"name": "job", "bundle": bench.digest, "script": "program.py"}
    sections = {"early_stopping": {"patience": 2}, "backoff": {"MEMORY": {}}, "layout": {"choice": "auto"}}
    recipe, code = packing.pack(FOLDER)
    bench.operator.put(f"/v1/bundles/{recipe}", content=code, headers={"content-type": "application/zip"})
    grpo = {"model": "/model", "data": ["/data.jsonl"], "objective": "grpo", "reward": ["exact"]}
    finetune = bench.operator.post("/v1/finetune?dry_run=true", json=grpo).json()["spec"]
    return {
        "POST /v1/jobs": [
            program,
            program | sections,
            script | {"ranks": {"initial": 2}},
            script | {"ranks": {"initial": 2}, "elastic": True},
            script | {"script": "msrun --worker_num=2 program.py"},
        ],
        "POST /v1/sweeps": [
            {"job": program, "space": {"seed": [1, 2]}, "method": "halving"},
            {"job": finetune, "space": {"seed": [1]}},
        ],
        "POST /v1/jobs/{job}/drill": [{"faults": ["kill"], "seed": 1}],
        "PUT /v1/oidc": [OIDC, OIDC | {"groups": [{"group": "g", "team": world.team}]}],
    }


class Requests:
    """Sends requests as the operator, and undoes each one's changes to the database."""

    def __init__(self, world, database, saved):
        self.world = world
        self.database = database
        self.saved = saved
        database.execute("PRAGMA synchronous=OFF")
        database.backup(saved)

    def observe(self, route, options):
        """Return all values of the response and of the database afterwards."""
        options = options | {"params": options.get("params") or None}
        response = self.world.bench.operator.request(route.split()[0], self.world.build_path(route), **options)
        assert find_undocumented(response) == []
        state = {} if route.startswith("GET") else dump_state(self.database)
        if state:
            self.saved.backup(self.database)
        return flatten({"status": response.status_code, "body": read_content(response), "state": state})

    def find_differing(self, route, options, defaults):
        """Return the defaults that change the outcome of a valid request."""
        omitted = self.observe(route, options)
        assert omitted["status",] < 400 or route in STATUS_IF_ALLOWED, (route, options, omitted)
        repeated = self.observe(route, options)
        random = {place for place in omitted if omitted[place] != repeated[place]}  # new ids and secrets

        def differs(*sent):
            outcome = self.observe(route, add_defaults(options, sent))
            return any(outcome.get(place, ...) != omitted.get(place, ...) for place in {*outcome, *omitted} - random)

        # A section's own default and those of its fields are sent separately.
        levels = [[each for each in defaults if len(each[0]) == depth] for depth in {len(each[0]) for each in defaults}]
        suspects = [level for level in levels if differs(*level)]
        return [[each[0] for each in level if differs(each)] for level in suspects]


@pytest.mark.slow
def test_sending_a_published_default_equals_omitting_it(bench, portal, tmp_path, monkeypatch):  # noqa: F811
    monkeypatch.setattr("api.rest.routes.finetune.run_isolated", lambda *_: Report())  # there is no model to check
    bench.operator.portal = portal
    world = World(bench, "vision")
    other_bodies = prepare_other_bodies(world)
    untested = {key: name for it in OPERATIONS.values() for key, name in list_published(get_body_schema(it))}
    differing = []
    with closing(sqlite3.connect(tmp_path / "muster.db")) as database, closing(sqlite3.connect(":memory:")) as saved:
        requests = Requests(world, database, saved)
        for route, operation in OPERATIONS.items():
            parameters = [each for each in operation.get("parameters", ()) if "default" in each["schema"]]
            query = [(("params", each["name"]), each["schema"]["default"], 0) for each in parameters]
            for options in (world.build_options(route), *({"json": body} for body in other_bodies.get(route, ()))):
                defaults = [*query, *list_defaults(get_body_schema(operation), options.get("json"), ("json",))]
                if defaults:
                    differing += [(route, paths) for paths in requests.find_differing(route, options, defaults)]
                for _, _, key in defaults:
                    untested.pop(key, None)
    assert differing == [], "mark these fields with UNSET_DIFFERS"
    assert [*untested.values()] == [], "add a body that omits these fields"


def test_every_protected_operation_asks_for_the_token(bench):
    anonymous = bench.client(None)
    for route, operation in OPERATIONS.items():
        if route.startswith("GET") and "{" not in route:
            assert (anonymous.get(route.split()[1]).status_code == 401) == bool(operation["security"]), route


def test_the_models_avoid_what_generators_fail_on():
    models = DOCUMENT["components"]["schemas"]
    assert [name for name in models if not name.isalnum()] == []
    fields = [field for model in models.values() for field in model.get("properties", {}).values()]
    assert [field["title"] for field in fields if field.get("type") == "null"] == []
    assert json.dumps(DOCUMENT).count('"detail_parts": {') == 1, "errors share one model"
