"""The largest and most malformed bodies for each route.

Cases are generated from the OpenAPI schema, so they cover new fields. A new route needs an entry in `list_routes`.
"""

import io
import json
import os
import struct
import zipfile
import zlib
from collections.abc import Iterator
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import cache
from typing import Any
from urllib.parse import urlencode

import httpx

from api.finetune.request import MAX_OVERRIDE_CHARACTERS
from api.rest import body_limits
from api.rest.request_limits import MAX_JSON_BYTES
from api.rest.routes.login import MAX_FORM_BYTES
from api.rest.routes.submit import MAX_YAML_NODES
from workers.common.jobfolder import bundle, python_syntax
from workers.common.spec.validation import MAX_LABELS
from workers.common.storage.artifacts.uploads import MAX_CHUNK_BYTES

Json = dict[str, Any]
COUNT = body_limits.MAX_FIELD_VALUES - 100
LONG = body_limits.MAX_STRING_CHARACTERS
KEY = body_limits.MAX_KEY_CHARACTERS
MAX_REFUSAL_BYTES = 64 << 10
TEAM = "large"
USER = "large"
SPEC = {"name": "large", "program": "program:build", "shard_batch": 1, "steps": 1}
ZIP = "application/zip"
OCTETS = "application/octet-stream"
FORM = "application/x-www-form-urlencoded"
SLOW_OVERSIZED = ("150,000 labels", "90,000 unknown fields", "90,000 lists")
SLOW_FIELDS = {
    ("script", "combining marks"),
    ("script", "duration"),
    ("script", "list of mappings"),
    ("track", "list of mappings"),
    ("labels", "mapping of lists"),
    ("budgets", "mapping of strings"),
    ("backoff", "mapping of strings"),
    ("backoff", "mapping of lists"),
    ("data", "list of mappings"),
}
"""The fields and kinds of values that take the API longest."""


class Selection(Enum):
    """The cases to generate."""

    SMALL = auto()
    """Bodies that are just large enough to show an unbounded response."""
    SLOWEST = auto()
    """Full-size bodies, with only the slowest of those that exceed a limit or alter a single field."""


@dataclass(frozen=True, slots=True)
class Case:
    """A request body. `path` replaces the route's path."""

    name: str
    body: bytes
    media: str = "application/json"
    path: str | None = None


@dataclass(frozen=True, slots=True)
class Route:
    """A route with a path that exists, and a well-formed JSON body that the cases alter."""

    path: str
    base: Json | None = None
    headers: dict[str, str] = field(default_factory=dict)


def list_routes(operator: httpx.Client) -> dict[str, Route]:
    """Create the objects that the paths name, and return the routes that take a body."""
    spec = SPEC | {"bundle": upload(operator, {"program.py": b"build = 1"})}
    job = "/v1/jobs/" + operator.post("/v1/jobs", json=spec).raise_for_status().json()["id"]
    team = f"/v1/teams/{TEAM}"
    url = str(operator.base_url)
    operator.put(team, json={}).raise_for_status()
    operator.post("/v1/users", json={"name": USER}).raise_for_status()
    joining = {"authorization": "Bearer " + operator.post("/v1/join-tokens", json={"name": "a"}).json()["token"]}
    release = dict.fromkeys(("muster", "python", "ray"), "0")
    # The data or a secret is missing, so that no request reaches the checks of the model in a child process.
    finetune = {"model": "/missing", "data": {"a.jsonl": "0" * 64}}
    pretrain = {"model": "/missing", "sources": ["/missing"], "steps": 1, "secrets": "MISSING"}
    tokenize = {"tokenizer": "/missing", "inputs": ["/missing"], "output": "/missing-output", "secrets": "MISSING"}
    oidc = {"issuer": url, "client_id": "a", "groups": [{"group": "a", "team": "missing"}]}
    return {
        "POST /v1/jobs": Route("/v1/jobs", spec),
        "PATCH /v1/jobs/{job}": Route(job, {}),
        "POST /v1/sweeps": Route("/v1/sweeps", {"job": spec, "space": {"seed": [1]}}),
        "POST /v1/jobs/{job}/clone": Route(f"{job}/clone", {}),
        "POST /v1/jobs/{job}/branch": Route(f"{job}/branch", {}),
        "POST /v1/jobs/{job}/drill": Route(f"{job}/drill", {"faults": ["kill"]}),
        "POST /v1/jobs/{job}/replay": Route(f"{job}/replay", {"step": 1}),
        "POST /v1/jobs/{job}/verify": Route(f"{job}/verify", {}),
        "POST /v1/jobs/{job}/layout": Route(f"{job}/layout", {}),
        "POST /v1/jobs/{job}/priority": Route(f"{job}/priority", {"priority": "low"}),
        "POST /v1/jobs/{job}/profile": Route(f"{job}/profile", {}),
        "POST /v1/jobs/{job}/scale": Route(f"{job}/scale", {"ranks": 1}),
        "POST /v1/finetune": Route("/v1/finetune", finetune),
        "POST /v1/pretrain": Route("/v1/pretrain", pretrain),
        "POST /v1/tokenize": Route("/v1/tokenize", tokenize),
        "POST /v1/yaml": Route("/v1/yaml", {}),
        "PUT /v1/bundles/{digest}": Route(f"/v1/bundles/{'0' * 64}"),
        "PUT /v1/data/{digest}": Route(f"/v1/data/{'1' * 64}?size={MAX_CHUNK_BYTES}"),
        "POST /v1/nodes/{node}/cordon": Route("/v1/nodes/a/cordon", {}),
        "POST /v1/nodes/{node}/drain": Route("/v1/nodes/a/drain", {}),
        "PATCH /v1/autoscaling": Route("/v1/autoscaling", {}),
        "PATCH /v1/scheduler": Route("/v1/scheduler", {}),
        "POST /v1/join": Route("/v1/join", {"name": "a", "release": release}, joining),
        "POST /v1/join-tokens": Route("/v1/join-tokens", {"name": "a"}),
        "POST /v1/tokens": Route("/v1/tokens", {"name": "a", "user": USER}),
        "POST /v1/users": Route("/v1/users", {"name": "a"}),
        "PATCH /v1/users/{user}": Route(f"/v1/users/{USER}", {}),
        "PUT /v1/oidc": Route("/v1/oidc", oidc),
        "PUT /v1/retention": Route("/v1/retention", {}),
        "PUT /v1/teams/{team}": Route(team, {}),
        "PATCH /v1/teams/{team}": Route(team, {}),
        "PUT /v1/teams/{team}/members/{user}": Route(f"{team}/members/{USER}", {}),
        "PUT /v1/teams/{team}/retention": Route(f"{team}/retention", {}),
        "PUT /v1/teams/{team}/secrets/{name}": Route(f"{team}/secrets/KEY", {"value": "a"}),
        "POST /v1/teams/{team}/webhooks": Route(f"{team}/webhooks", {"url": f"{url}/hook"}),
        "POST /v1/webhook-allowlist/allow": Route("/v1/webhook-allowlist/allow", {}),
        "POST /v1/webhook-allowlist/disallow": Route("/v1/webhook-allowlist/disallow", {}),
        "POST /login": Route("/login"),
    }


def send_case(operator: httpx.Client, name: str, route: Route, case: Case) -> httpx.Response:
    """Send a case to the route with this name."""
    headers = route.headers | {"content-type": case.media}
    return operator.request(name.split()[0], case.path or route.path, content=case.body, headers=headers)


def is_bounded(case: Case, response: httpx.Response) -> bool:
    """Return whether a response is a short refusal, or a success that at most repeats the request, indented."""
    limit = (1 << 20) + 4 * len(case.body) if response.is_success else MAX_REFUSAL_BYTES
    return response.status_code < 500 and len(response.content) <= limit


def list_cases(operator: httpx.Client, name: str, route: Route, selection: Selection) -> Iterator[Case]:
    """Yield a route's cases."""
    is_full = selection is not Selection.SMALL
    if route.base is not None:
        fields = _list_fields(_get_schema(operator), name)
        yield from _vary_body(route.base, fields, is_full)
        if is_full:
            yield from (case for case in list_oversized() if case.name in SLOW_OVERSIZED)
            yield from _vary_fields(route.base, fields)
    yield from _list_route_cases(operator, name, route, is_full)


def _list_route_cases(operator: httpx.Client, name: str, route: Route, is_full: bool) -> Iterator[Case]:
    match name:
        case "POST /v1/jobs":
            for case, changes in (*_list_specs(is_full), *(_list_entry_points(operator) if is_full else ())):
                yield _encode(case, (route.base or {}) | changes)
        case "POST /v1/jobs/{job}/clone" if is_full:
            yield from (_encode(case, changes) for case, changes in _list_specs(is_full))
        case "POST /v1/yaml":
            documents = _list_documents(LONG if is_full else 500)
            yield from (_encode(f"YAML: {case}", {"yaml": text}) for case, text in documents.items())
            yield _encode("many values", {"spec": {"a": _nest([0] * (MAX_YAML_NODES - 100), 60)}})
            yield _encode("many words", {"spec": {"a": "a " * (LONG // 2 - 10)}})
        case "POST /v1/finetune":
            size = MAX_OVERRIDE_CHARACTERS - 20 if is_full else 500
            changes = {case: [f"params.a={{{text}}}"] for case, text in _list_documents(size).items()}
            changes |= {"many": [f"{n:x}=1" for n in range(size // 5)], "dots": ["a." * (size // 2) + "a=1"]}
            base = route.base or {}
            yield from (_encode(f"overrides: {case}", base | {"overrides": each}) for case, each in changes.items())
        case "PUT /v1/bundles/{digest}":
            archives = _list_archives(is_full)
            yield from (Case(case, data, ZIP, f"/v1/bundles/{bundle.digest_of(data)}") for case, data in archives)
        case "PUT /v1/data/{digest}":
            yield Case("wrong digest", bytes(MAX_CHUNK_BYTES), OCTETS)
            yield Case("too large", bytes(MAX_CHUNK_BYTES + 1), OCTETS)
        case "POST /login":
            yield Case("many fields", b"a=1&" * (MAX_FORM_BYTES // 4), FORM)
            yield Case("long target", urlencode({"to": "/" + '"' * (MAX_FORM_BYTES // 3 - 9)}).encode(), FORM)
            yield Case("not text", b"token=" + b"\xff" * (MAX_FORM_BYTES - 6), FORM)
            yield Case("too large", bytes(MAX_JSON_BYTES), FORM)


@cache
def list_oversized() -> list[Case]:
    """Return bodies within the size limit that exceed another limit, or are not JSON."""
    size = MAX_JSON_BYTES - 100
    return [
        _encode("150,000 labels", {"labels": {f"k{n}": "v" for n in range(150_000)}}),
        _encode("90,000 unknown fields", {f"field{n}": 1 for n in range(90_000)}),
        _encode("90,000 lists", {"a": [[]] * 90_000}),
        _encode("huge key", {"k" * size: 1}),
        _encode("huge string", {"name": "\\" * (size // 2)}),
        Case("a million lists", b"[" + b"[]," * (size // 3) + b"1]"),
        Case("repeated keys", b"{" + b'"a":1,' * (size // 6) + b'"a":1}'),
        Case("nesting of 5,000", b"[" * 5000 + b"]" * 5000),
        Case("nesting of a million", b'{"a":' + b"[" * 1_000_000),
        Case("huge number", b'{"steps":' + b"9" * size + b"}"),
        Case("huge fraction", b'{"steps":0.' + b"9" * size + b"}"),
        Case("quotes", b'"' * size),
        Case("open string", b'"' + b'\\"' * (size // 2)),
        Case("not UTF-8", b'{"a":"' + b"\xff" * size + b'"}'),
    ]


def _encode(name: str, body: Any) -> Case:
    text = json.dumps(body, ensure_ascii=False, separators=(",", ":"))
    return Case(name, text.encode("utf-8", "backslashreplace"))


def _nest(value: Any, depth: int) -> Any:
    return _nest([value], depth - 1) if depth else value


@cache
def _get_schema(operator: httpx.Client) -> Json:
    return dict(operator.get("/v1/openapi.json").json())


def _list_fields(openapi: Json, name: str) -> list[str]:
    """Return the fields of a route's body."""
    method, path = name.split()
    schema = openapi["paths"][path][method.lower()]["requestBody"]["content"]["application/json"]["schema"]
    schema = schema.get("anyOf", [schema])[0] if "properties" not in schema else schema
    if "$ref" in schema:
        schema = openapi["components"]["schemas"][schema["$ref"].rpartition("/")[2]]
    return list(schema.get("properties", {}))


def _list_values(count: int, length: int) -> Json:
    """Return slow or invalid values of any field, with up to `count` elements or `length` characters."""
    return {
        "digits": "9" * length,
        "duration": "1s" * (length // 2),
        "combining marks": "\u0301" * (length // 2) + "\u0316" * (length // 2),
        "brackets": "[" * length,
        "surrogates": "\ud800" * (length // 8),
        "huge number": 10**999,
        "tiny number": "1e-999999999999",
        "list of strings": [f"k{n}" for n in range(count)],
        "list of mappings": [{}] * count,
        "mapping of strings": {f"k{n}": "v" for n in range(count)},
        "mapping of lists": {f"k{n}": [] for n in range(count)},
        "long key": {"k" * KEY: [{}] * (count - 1)},
        "nesting": _nest(1, min(count, body_limits.MAX_DEPTH - 5)),
    }


def _vary_body(base: Json, names: list[str], is_full: bool) -> Iterator[Case]:
    """Yield bodies with unknown fields, and with one kind of bad value in all of the named fields."""
    count, length, size = (COUNT, LONG, MAX_JSON_BYTES // 3) if is_full else (1000, 1000, 2 * LONG)
    yield _encode("unknown fields", base | {f"field{n}": "v" for n in range(count)})
    yield _encode("long unknown fields", base | {f"{n}".ljust(KEY, "k"): "v" * length for n in range(60)})
    yield _encode("unknown field with a surrogate", base | {"a\ud800": 1})
    if is_full:
        yield _encode("huge numbers", base | {f"field{n}": 10**999 for n in range(4000)})
        yield _encode("large params", base | {"params": {"a": [[]] * (body_limits.MAX_VALUES - 100)}})
    if names:
        for kind, value in _list_values(count // len(names) - 2, min(LONG, size // len(names))).items():
            yield _encode(f"all fields: {kind}", dict.fromkeys(names, value))


def _vary_fields(base: Json, fields: list[str]) -> Iterator[Case]:
    """Yield bodies with a bad value in one field."""
    for kind, value in _list_values(COUNT, LONG).items():
        for name in fields:
            if (name, kind) in SLOW_FIELDS:
                yield _encode(f"{name}: {kind}", base | {name: value})


def _list_specs(is_full: bool) -> Iterator[tuple[str, Json]]:
    most, count = (body_limits.MAX_VALUES - 100, COUNT) if is_full else (3000, 1000)
    yield "most labels", {"labels": {f"{n}".ljust(500, "k"): "v" * 500 for n in range(MAX_LABELS)}}
    yield "most params", {"params": {"a": [0] * most}}
    yield "most params and an error", {"params": {"a": [[]] * most}, "steps": 0, "ranks": {"a": 1}}
    yield "many warnings", {"params": {"k" * 100_000: {f"{n}": {"a": "1"} for n in range(most // 3)}}}
    yield "many missing uploads", {"data": {f"{n}": f"{n:064x}" for n in range(count)}}
    yield "long upload names", {"data": {f"{n}" + "/a" * 400: "0" * 64 for n in range(1000 if is_full else 100)}}
    yield "long durations", {"limits": dict.fromkeys(("start", "step", "stop", "notice"), "1s" * (LONG // 2))}
    if not is_full:
        return
    script = {"program": None, "steps": None, "shard_batch": None}
    yield "many variables", script | {"script": [f"A{n}=a.py" for n in range(COUNT)] + ["python", "program.py"]}
    yield "many Python options", script | {"script": ["python", *["-" + "B" * (LONG - 1)] * 15, "program.py"]}
    yield "many arguments", script | {"script": "program.py" + " a" * (LONG // 2 - 5)}
    yield "long argument", script | {"script": "program.py " + "a" * (LONG - 11), "seed": -1}


def _list_entry_points(operator: httpx.Client) -> Iterator[tuple[str, Json]]:
    """Yield specs whose bundle is slow to check."""
    for size in (python_syntax.MAX_INLINE_BYTES, bundle.MAX_SOURCE):
        yield f"module of {size} bytes", {"bundle": upload(operator, {"program.py": b"a\n" * (size // 2)})}
    files = {f"{n}": bytes(bundle.MAX_BYTES // bundle.MAX_FILES) for n in range(bundle.MAX_FILES)}
    yield "largest bundle", {"bundle": upload(operator, files), "python": "requirements.txt"}
    slow = pack_empty_blocks("program.py", bundle.MAX_BYTES)
    yield "module of empty deflate blocks", {"bundle": upload_archive(operator, slow)}


def _list_documents(size: int) -> dict[str, str]:
    """Return YAML documents of up to `size` characters."""
    texts = {
        "aliases": "a: &a [x, x]\n" + "".join(f"b{n}: &b{n} [*a, *a]\n" for n in range(size // 30)),
        "values": "a: [" + "1," * (size // 2 - 3) + "]",
        "nested values": "a: [" + ("[" * 90 + "]" * 90 + ",") * (size // 182) + "]",
        "nesting": "a: " + "[" * (size - 3),
        "words": "a: " + "a " * (size // 2 - 2),
        "digits": "a: " + "1" * (size - 4) + "x",
        "blank lines": "\n" * (size - 4) + "a: ]",
        "repeated key": json.dumps({f"{n}": 1 for n in range(size // 12)})[:-1] + ',"z":1,"z":1}',
    }
    return texts | {f"tag {tag}": f"a: !!{tag} x" for tag in ("bool", "float", "map", "set", "timestamp")}


def pack(files: dict[str, bytes], method: int = zipfile.ZIP_DEFLATED, extra: bytes = b"") -> bytes:
    """Return a zip archive."""
    memory = io.BytesIO()
    with zipfile.ZipFile(memory, "w") as archive:
        for name, content in files.items():
            info = zipfile.ZipInfo(name)
            archive.writestr(info, content, method, 1)
            info.extra = extra  # only in the central directory
    return memory.getvalue()


def pack_empty_blocks(name: str, size: int) -> bytes:
    """Return a valid archive of one file of 1 byte, whose deflate stream starts with `size` bytes of empty blocks."""
    # RFC 1951, 3.2.7: each block defines Huffman codes, for which the decoder builds tables, and then ends.
    header = [(0, 1), (2, 2), (0, 5), (0, 5), (14, 4)]  # not final, dynamic, with 257, 1 and 18 code lengths
    lengths = [(int(index in (2, 17)), 3) for index in range(18)]  # only the symbols 18 (zeros) and 1 have a code
    codes = [(1, 1), (127, 7), (1, 1), (107, 7), (0, 1), (0, 1)]  # 256 zeros, then end of block and one distance
    bits = "".join(f"{value:0{width}b}"[::-1] for value, width in [*header, *lengths, *codes, (0, 1)])
    blocks = int((bits * 8)[::-1], 2).to_bytes(len(bits), "little")
    stream = blocks * (size // len(blocks)) + zlib.compress(b"a", wbits=-zlib.MAX_WBITS)
    data = bytearray(pack({name: stream}, zipfile.ZIP_STORED))
    for method in (8, data.rindex(b"PK\x01\x02") + 10):  # in the local header and in the central directory
        struct.pack_into("<H", data, method, zipfile.ZIP_DEFLATED)
        struct.pack_into("<I", data, method + 6, zlib.crc32(b"a"))
        struct.pack_into("<I", data, method + 14, 1)  # uncompressed size
    return bytes(data)


def upload(operator: httpx.Client, files: dict[str, bytes]) -> str:
    """Upload a bundle of these files and return its digest."""
    return upload_archive(operator, pack(files))


def upload_archive(operator: httpx.Client, data: bytes) -> str:
    """Upload a bundle and return its digest."""
    digest = bundle.digest_of(data)
    operator.put(f"/v1/bundles/{digest}", content=data, headers={"content-type": ZIP}).raise_for_status()
    return digest


def _list_archives(is_full: bool) -> Iterator[tuple[str, bytes]]:
    count = bundle.MAX_FILES
    directory = bundle.MAX_FILES * bundle.MAX_ENTRY
    yield "deep folders", pack({"a/" * 509 + f"{n}": b"" for n in range(count if is_full else 100)})
    if is_full:
        yield "many extra fields", pack({f"{n}": b"" for n in range(36)}, extra=struct.pack("<HH", 9, 0) * 16_000)
        yield "empty deflate blocks", pack_empty_blocks("a", bundle.MAX_BYTES)
        yield "deflated text", pack({"a": os.urandom(1 << 19).hex().encode() * (bundle.MAX_BYTES >> 20)})
        yield "many members", pack({f"{n:x}": b"" for n in range(directory // 51)}, zipfile.ZIP_STORED)
        yield "zeros", pack({f"{n}": bytes(bundle.MAX_BYTES // count) for n in range(count)})
        yield "random bytes", pack({"a": os.urandom(bundle.MAX_BYTES)}, zipfile.ZIP_STORED)
        yield "not an archive", b"P" * bundle.MAX_ARCHIVE
        yield "too large", bytes(bundle.MAX_ARCHIVE + 1)
