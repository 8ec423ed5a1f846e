"""Validation of API responses against the snapshot of the OpenAPI document."""

import json
import re
from pathlib import Path

from jsonschema import Draft202012Validator

DOCUMENT = json.loads((Path(__file__).parents[1] / "unit/api/openapi.json").read_text())


def resolve(schema):
    return DOCUMENT["components"]["schemas"][schema["$ref"].rpartition("/")[2]] if "$ref" in schema else schema


def find_undocumented(response) -> list[str]:
    """Return the ways in which a JSON response violates its operation's schema."""
    media = response.headers.get("content-type", "")
    if "json" not in media:
        return []
    method = response.request.method.lower()
    operation = next(
        methods[method]
        for path, methods in DOCUMENT["paths"].items()
        if method in methods and re.fullmatch(re.sub(r"\{\w+\}", "[^/]+", path), response.request.url.path)
    )
    schema = operation["responses"][str(response.status_code)]["content"][media]["schema"]
    errors = Draft202012Validator(schema | {"components": DOCUMENT["components"]}).iter_errors(response.json())
    return [f"{response.request.url.path} {error.json_path}: {error.message[:300]}" for error in errors]
