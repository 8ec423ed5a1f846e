"""What do the generated pages of docs/ say? The spec's fields and the commands, from their own source.

`python -m tests.unit.docs.pages` writes them.
"""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import typer

from api.cli.__main__ import app
from service.control.health.failure import UNHURRIED
from service.control.spec.model import Backoff, JobSpec, default_budgets
from service.settings import ROOT

Json = dict[str, Any]
SPEC_HEAD = """# Fields of a job

What `job.yaml` may hold, and `--set FIELD=VALUE` may change. Generated from `service/control/spec`; the same as a
JSON Schema: `GET /v1/schema/job`.
A field with a dot stands within another one: `ranks: {initial: 2}`, or `--set ranks.initial=2`.

| field | takes | default | meaning |
|---|---|---|---|
"""
CLI_HEAD = """# Commands

Generated from `api/cli`. `MUSTER_HOME` is the folder of the Muster that is meant (`~/.muster`); `MUSTER_URL` and
`MUSTER_TOKEN` name one that runs elsewhere.

Exit codes: 0 done; 1 the followed job or a local run failed, the job was cancelled, `doctor` found a fault, or a drill
a broken promise; 2 wrong usage; 3 refused; 4 nothing answers.
"""
REST_HEAD = """# REST

The paths below answer at the address that `muster up` prints. Each wants a token, but for `/healthz` and `/readyz`:

```
URL=http://127.0.0.1:8080 ; TOKEN="Authorization: Bearer $(cat ~/.muster/user.token)"
curl -H "$TOKEN" "$URL/v1/jobs?phase=RUNNING"
curl -H "$TOKEN" "$URL/v1/jobs/JOB?wait=60&until=end"      # when it has ended, at the latest after 60 s
curl -H "$TOKEN" -N "$URL/v1/jobs/JOB/stream"              # server-sent events, to the job's end
```

- The whole contract is `/v1/openapi.json`, that of a job's spec `/v1/schema/job`.
- An error is an RFC 9457 document whose `errors` name the field, the value and the remedy.
- `GET /v1/jobs` gives a page of `jobs`, and, while there are more, a `next` for the parameter `cursor`.
- Other lists have `items`. To read on, give `events` and `logs` the last `id` as `after`, and the `metrics` of one
  `name` the last `step`.
- To submit: `PUT` the code folder as a zip under its SHA-256, then `POST` the spec with `bundle`.
  With an `Idempotency-Key` a request that is sent twice makes one job.
- In Python `from muster.client import Client` does all of this.

Generated from `api/rest/routes`.

| | path | what it does |
|---|---|---|
"""
UNSAID = {
    "budgets": f"`{json.dumps(default_budgets())}`",
    "backoff": f"`{Backoff().model_dump_json()}`; with `MEMORY` `{UNHURRIED.model_dump_json()}`",
}
"""What holds for kinds of failures that these fields do not name: no defaults of the schema."""
OWN_PAGES = frozenset({"--help", "--install-completion", "--show-completion"})


def spec_page() -> str:
    """The spec's fields, those of its parts below them."""
    schema = JobSpec.model_json_schema()
    return SPEC_HEAD + "".join(_rows(schema, schema, ""))


def _rows(schema: Json, part: Json, prefix: str) -> Iterator[str]:
    for name, field in part["properties"].items():
        inner = _resolved(schema, field)
        default = "required" if name in part.get("required", ()) else UNSAID.get(name) or _shown(field.get("default"))
        if not prefix and name in schema["anyOf"][0]["required"]:
            default = "required without `script`"
        meaning = " ".join(field.get("description", inner.get("description", "")).split()).replace("|", "\\|")
        if "properties" in inner and not prefix:
            yield f"| **`{name}`** | fields | | {meaning} |\n"
            yield from _rows(schema, inner, f"{name}.")
        else:
            yield f"| `{prefix}{name}` | {_kind(schema, field)} | {default} | {meaning} |\n"


def _resolved(schema: Json, field: Json) -> Json:
    """A field's schema, behind its reference and without its null."""
    options = [item for item in field.get("anyOf", [field]) if item.get("type") != "null"]
    found: Json = options[0]
    return schema["$defs"][found["$ref"].rpartition("/")[2]] if "$ref" in found else found


def _kind(schema: Json, field: Json) -> str:
    options = [item for item in field.get("anyOf", [field]) if item.get("type") != "null"]
    return " or ".join(_one_kind(schema, item) for item in options)


def _one_kind(schema: Json, field: Json) -> str:
    found = _resolved(schema, field)
    if "enum" in found or "const" in found:
        return ", ".join(f"`{item}`" for item in found.get("enum", [found.get("const")]))
    if found.get("type") == "array":
        return f"a list of {_kind(schema, found['items'])}"
    if "propertyNames" in found:
        kinds = ", ".join(f"`{kind}`" for kind in found["propertyNames"]["enum"])
        return f"by [kind](../concepts/jobs.md), {kinds}: {_kind(schema, found['additionalProperties'])}"
    if "properties" in found:
        return "fields " + ", ".join(f"`{name}`" for name in found["properties"])
    words = {"integer": "a whole number", "number": "a number", "string": "text", "object": "names and values"}
    return words.get(found.get("type", ""), "fields")


def _shown(default: Any) -> str:
    return "" if default in (None, {}, []) else f"`{json.dumps(default)}`"


def cli_page() -> str:
    """Each command with its arguments and options."""
    root: Any = typer.main.get_command(app)
    return CLI_HEAD + "".join(_commands(root, "muster"))


def _commands(group: Any, path: str) -> Iterator[str]:
    for name, command in group.commands.items():
        if hasattr(command, "commands"):
            yield from _commands(command, f"{path} {name}")
            continue
        words = [_place(item) for item in command.params if item.param_type_name == "argument"]
        yield f"\n## `{' '.join([path, name, *words])}`\n\n{' '.join((command.help or '').split())}\n"
        told = [(_place(item), _help(item)) for item in command.params if getattr(item, "help", None)]
        told = [(place, text) for place, text in told if place.split(",")[0] not in OWN_PAGES]
        yield "".join(["\n", *[f"- `{place}`: {' '.join(text.split())}\n" for place, text in told]]) if told else ""


def _help(item: Any) -> str:
    """What an option is for, with its default, unless the text says it, or it comes from this machine."""
    is_said = not item.default or isinstance(item.default, bool | Path) or "default" in item.help
    return item.help if is_said else f"{item.help} (default: {item.default})"


def _place(item: Any) -> str:
    if item.param_type_name == "argument":
        name = (item.metavar or item.name).upper()
        return name if item.required else f"[{name}]"
    value = "" if item.is_flag else f" {item.metavar or item.name.upper()}"
    return ", ".join(item.opts) + value


def rest_page() -> str:
    """Each path with its question."""
    paths = json.loads((ROOT / "tests" / "unit" / "api" / "openapi.json").read_text(encoding="utf-8"))["paths"]
    rows = ((method.upper(), path, what["description"]) for path, methods in paths.items()
            for method, what in methods.items())  # fmt: skip
    return REST_HEAD + "".join(f"| {verb} | `{path}` | {text.partition(chr(10))[0]} |\n" for verb, path, text in rows)


PAGES = {"job-spec.md": spec_page, "cli.md": cli_page, "rest.md": rest_page}


def main() -> None:
    """Process entry."""
    for name, page in PAGES.items():
        (ROOT / "docs" / "reference" / name).write_text(page(), encoding="utf-8")


if __name__ == "__main__":
    main()
