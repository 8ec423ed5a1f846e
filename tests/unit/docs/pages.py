"""Generator of the reference pages in docs/reference. Run `python -m tests.unit.docs.pages` to update them."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import typer

from api.cli.__main__ import app
from api.cli.overview import HIDDEN_FLAGS
from service.control.health.retries import MEMORY_BACKOFF
from service.settings import ROOT
from tests.unit.api.public_names import list_hidden_aliases
from tests.unit.docs.sdk_page import sdk_page
from workers.common.spec.model import BUDGETS, Backoff, JobSpec

Json = dict[str, Any]
SPEC_HEAD = """# Job spec

These are the fields of `job.yaml`. A dotted name is nested: write `ranks: {initial: 2}` in the file, or
`--set ranks.initial=2` on the command line. Durations take seconds, or strings such as `90s`, `10m` and `1h30m`.
This page is generated from the JSON Schema at `GET /v1/schema/job`.

## Aliases

Aliases are accepted as input. Stored specs and responses use the field names.

| Alias | Field |
|---|---|
| `tensor_parallel` | `layout.tensor` |
| `pipeline_parallel` | `layout.stages` |
| `micro_batch_size` | `shard_batch` |
| `global_batch_size` | `shards × shard_batch`. Give one factor, which must divide it; Muster derives the other. |

## Fields

| Field | Type | Default | Description |
|---|---|---|---|
"""
CLI_HEAD = """# CLI

Commands use the installation in `MUSTER_HOME` (default: `~/.muster`). For a remote one, run `muster login`, or set
`MUSTER_URL` and `MUSTER_TOKEN`. The [light client](../guides/jobs.md) has every command that only needs a service.
`muster help` lists all commands, and this page is generated from their help. Earlier names of commands and options
[still work](#earlier-names). Set `MUSTER_DEBUG=1` to see the traceback of an unexpected error.

| Exit code | Meaning |
|---|---|
| 0 | Success. |
| 1 | The followed job did not succeed; a local run, `doctor` check or drill failed; or an unexpected error. |
| 2 | Invalid usage. |
| 3 | The request was rejected. |
| 4 | The service is unreachable. |
| 75 | `muster launch` stopped before its job ended, and another allocation will get further. |
"""
ALIASES_HEAD = """
## Earlier names

These aliases have the same output and exit code as the current names. The help and shell completion omit them.

| Alias | Current name |
|---|---|
"""
REST_HEAD = """# REST API

The API listens at the address that `muster up` prints. All endpoints except `/healthz` and `/readyz` need a
[token](../guides/operations.md#security). In Python, use the [SDK](sdk.md).

```sh
URL=http://127.0.0.1:8080 ; TOKEN="Authorization: Bearer $(cat ~/.muster/user.token)"
curl -H "$TOKEN" "$URL/v1/jobs?phase=RUNNING"
curl -H "$TOKEN" "$URL/v1/jobs/JOB?wait=60&until=end"   # long poll: wait up to 60 s for the job to end
curl -H "$TOKEN" -N "$URL/v1/jobs/JOB/stream"           # server-sent events
```

- **Submitting:** `PUT` the zipped code folder under its SHA-256, then `POST` the spec with that digest as `bundle`.
  Send an `Idempotency-Key` header to make retries safe.
- **Errors** are RFC 9457 problem documents. Each entry of `errors` names the field, its value and the remedy.
  `detail_parts` has the [error code](errors.md#rejected-api-requests) as `kind`, and its arguments as `values`. For
  `invalid_fields`, `errors_parts` has both for each entry of `errors`. Match on codes, because wording may change.
- **Pagination:** `GET /v1/jobs` returns `jobs` and `next`; pass `next` as `cursor`. Other lists return `items`. Pass
  the last `id` as `after` for events and logs, or the last `step` for the metrics of one `name`.
- **Generated clients:** download `/v1/openapi.json` with your token, for openapi-python-client or OpenAPI Generator.
  The former needs `content_type_overrides: {application/zip: application/octet-stream, application/openmetrics-text:
  text/plain}`. A generated spec sets its batch with `shards` and `shard_batch`. Sending a `default` equals
  omitting the field. A field whose omission can mean something else, such as `execution`, has `x-default` instead.

## Request limits

A request beyond a limit gets 413 or 422 with the limit. Stored jobs that exceed one still run.

| Input | Limit |
|---|---|
| JSON body | 4 MiB and 100,000 values; 1,000 digits per integer |
| Outside of `params` | 10,000 values; 65,536 characters per string and 1,024 per key |
| Spec field | 1 MiB as JSON; 64 levels of nesting |
| `labels` | 1,000 |
| `script` | 256 words before the script; 32 Python options |
| `overrides` of a fine-tuning request | 8,192 characters in total |
| `/v1/yaml` and the web form's YAML | 65,536 characters; 5,000 keys and values |

A response lists up to 25 errors and shortens long values. If an entry module takes more than 0.5 s of CPU time to
parse, its errors are reported when the job starts instead of at submission. The same applies to a corrupt file in a
bundle that takes more than 0.2 s to decompress.

## Endpoints

This table is generated from `/v1/openapi.json`, which also has the parameters and schemas.

| Method | Path | Description |
|---|---|---|
"""
IMPLICIT_DEFAULTS = {
    "budgets": f"`{json.dumps(BUDGETS)}`",
    "backoff": f"`{Backoff().model_dump_json()}`; with `MEMORY` `{MEMORY_BACKOFF.model_dump_json()}`",
}
"""Per-failure-kind defaults, which the schema does not contain."""
BUILTIN_OPTIONS = frozenset({"--help", "--install-completion", "--show-completion"})


def spec_page() -> str:
    """Render the job spec reference."""
    schema = JobSpec.model_json_schema()
    return SPEC_HEAD + "".join(_rows(schema, schema, ""))


def _rows(schema: Json, part: Json, prefix: str) -> Iterator[str]:
    for name, field in part["properties"].items():
        if field.get("x-hidden"):
            continue
        inner = _resolved(schema, field)
        default = (
            "required"
            if name in part.get("required", ())
            else IMPLICIT_DEFAULTS.get(name) or _shown(field.get("default", field.get("x-default")))
        )
        if not prefix and name in schema["anyOf"][0]["required"]:
            default = "required without `script`"
        meaning = " ".join(field.get("description", inner.get("description", "")).split()).replace("|", "\\|")
        if "properties" in inner and not prefix:
            yield f"| **`{name}`** | object | | {meaning} |\n"
            yield from _rows(schema, inner, f"{name}.")
        else:
            yield f"| `{prefix}{name}` | {_kind(schema, field)} | {default} | {meaning} |\n"


def _resolved(schema: Json, field: Json) -> Json:
    """Return a field's non-null schema, with its reference resolved."""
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
        return f"list of {_kind(schema, found['items'])}"
    if "propertyNames" in found:
        value = _kind(schema, found["additionalProperties"])
        return f"map from [failure kind](../concepts/jobs.md#failure-kinds) to {value}"
    if "properties" in found:
        return "object with " + ", ".join(f"`{name}`" for name in found["properties"])
    return str(found.get("type", "object"))


def _shown(default: Any) -> str:
    return "" if default in (None, {}, []) else f"`{json.dumps(default)}`"


def cli_page() -> str:
    """Render the CLI reference."""
    root: Any = typer.main.get_command(app)
    aliases = (f"| `{old}` | `{new}` |\n" for old, new in list_hidden_aliases().items())
    return "".join([CLI_HEAD, *_commands(root, "muster"), ALIASES_HEAD, *aliases])


def _commands(group: Any, path: str) -> Iterator[str]:
    for name, command in group.commands.items():
        if hasattr(command, "commands"):
            yield from _commands(command, f"{path} {name}")
            continue
        words = [_usage(item) for item in command.params if item.param_type_name == "argument"]
        yield f"\n## `{' '.join([path, name, *words])}`\n\n{' '.join((command.help or '').split())}\n"
        options = [(_usage(item), _help(item)) for item in command.params if getattr(item, "help", None)]
        options = [(usage, text) for usage, text in options if usage.split(",")[0] not in BUILTIN_OPTIONS]
        yield (
            "".join(["\n", *[f"- `{usage}`: {' '.join(text.split())}\n" for usage, text in options]]) if options else ""
        )
        yield f"\n```text{command.epilog}\n```\n" if command.epilog else ""


def _help(item: Any) -> str:
    """Return an option's help, adding its default unless that is already stated or machine-specific."""
    omit_default = not item.default or isinstance(item.default, bool | Path) or "default" in item.help
    return item.help if omit_default else f"{item.help} (default: {item.default})"


def _usage(item: Any) -> str:
    if item.param_type_name == "argument":
        name = (item.metavar or item.name).upper()
        return name if item.required else f"[{name}]"
    value = "" if item.is_flag else f" {item.metavar or item.name.upper()}"
    return ", ".join(flag for flag in item.opts if flag not in HIDDEN_FLAGS) + value


def rest_page() -> str:
    """Render the REST reference."""
    paths = json.loads((ROOT / "tests" / "unit" / "api" / "openapi.json").read_text(encoding="utf-8"))["paths"]
    rows = (
        (method.upper(), path, what["description"])
        for path, methods in paths.items()
        for method, what in methods.items()
    )
    return REST_HEAD + "".join(f"| {verb} | `{path}` | {text.partition(chr(10))[0]} |\n" for verb, path, text in rows)


PAGES = {
    "job-spec.md": spec_page,
    "cli.md": cli_page,
    "rest.md": rest_page,
    "sdk.md": sdk_page,
}


def main() -> None:
    """Write all generated pages."""
    for name, page in PAGES.items():
        (ROOT / "docs" / "reference" / name).write_text(page(), encoding="utf-8")


if __name__ == "__main__":
    main()
