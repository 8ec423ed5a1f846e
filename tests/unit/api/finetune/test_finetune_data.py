"""The options for columns and bad records in the CLI, the SDK and the REST API."""

import json
import re

import pytest

from api.cli.full import preview
from tests.support.messages import has_code, pattern
from tests.unit.api.finetune.test_finetune import pytestmark, run_dry, sdk, workspace  # noqa: F401

OPTIONS = {
    "rename_columns": ["标题=prompt", "body=completion"],
    "ignore_columns": "weight,mask",
    "skip_bad_records": True,
}


def test_the_cli_and_the_service_skip_the_same_lines(sdk, tmp_path, monkeypatch):  # noqa: F811
    records = [{"标题": "Q", "body": body, "weight": 70, "mask": "N95"} for body in ("A", None, "B", "C", [1])]
    (tmp_path / "own.jsonl").write_text("".join(f"{json.dumps(record)}\n" for record in records))
    monkeypatch.setattr(preview, "DRY_RUN_RECORDS", 2)
    flags = "--columns 标题=prompt,body=completion --ignore-columns weight --ignore-columns mask --skip-bad-records"
    local = json.loads(run_dry(f"base own.jsonl {flags} --json").stdout)["preview"]
    assert (local["skipped"], local["counts"]["documents"]) == ({"own.jsonl": [2, 5]}, 3)
    assert has_code(local["notes"][1]["text"], "text_skipped", count=2, places=pattern("text_lines", numbers="2, 5"))
    assert sdk.finetune("base", "own.jsonl", dry_run=True, **OPTIONS)["preview"] == local


@pytest.mark.sample(1)
@pytest.mark.parametrize("value", ["a", "a=", "a=b，c=d", "a=b,a=c"])
def test_a_malformed_rename_is_refused(value):
    result = run_dry(f"base chats.jsonl --rename-columns {value}")
    assert re.search(pattern("finetune_option", name="--rename-columns"), result.output)
