"""Completeness of the submission form's English and Chinese text."""

import json
from collections.abc import Iterator
from typing import Any

from api.rest.routes.pages import WEB
from workers.common.spec.model import JobSpec

HIDDEN = {"bundle", "pace_ms", "replay_of", "shards", "shard_batch"}
ALIASES = {"global_batch_size", "micro_batch_size"}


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
    assert hints.keys() == set(fields(schema, schema["$defs"])) - HIDDEN | ALIASES
    assert [name for name, (english, chinese) in hints.items() if english[-1] != "." or chinese[-1] != "。"] == []
