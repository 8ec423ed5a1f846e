"""Tokenization requests: the resulting spec, and refusals before a job exists."""

import pytest

from api import client
from api.cli.render import job_text
from tests.support.messages import has_code
from workers.tokens.tokenizing.settings import Settings, parse_arguments

pytestmark = pytest.mark.slow
REQUEST = {"inputs": ["/text"], "tokenizer": "acme/base", "output": "/tokens"}


def test_the_options_reach_the_ranks_with_absolute_paths(bench, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "base").mkdir()
    options = {"column": "-my text", "split_text": "line", "end_token": "<|a=b|>", "skip_bad_records": True}
    with client.Client("http://127.0.0.1", "") as sdk:
        sdk._http.close()
        sdk._http = bench.user
        job = sdk.tokenize(["a b/*.gz", "/c.py"], "base", "web 1", ranks=2, max_ranks=8, part_size="2MiB", **options)
        status = sdk.job(job["id"])
    paths = [str(tmp_path / name) for name in ("a b/*.gz", "base", "web 1")]
    spec = status["spec"]
    assert parse_arguments(spec["script"][2:]) == Settings(
        [paths[0], "/c.py"], *paths[1:], part_size=2 << 20, **options
    )
    assert (spec["name"], spec["ranks"]) == ("tokenize-web-1", {"initial": 2, "min": 1, "max": 8})
    assert spec["secrets"] == []
    text = job_text(status | {"step": 3, "steps_total": 10, "metrics": {"tokens": 1.5e12, "documents": 7.0}})
    assert "parts 3/10  ranks" in text
    assert "documents 7  tokens 1,500,000,000,000" in text


def test_s3_needs_the_teams_keys_unless_the_bucket_is_public(bench):
    request = REQUEST | {"inputs": ["s3://corpus/web"], "s3_region": "cn-north-4"}
    refused = bench.user.post("/v1/tokenize", json=request)
    assert refused.status_code == 422
    assert "AWS_SECRET_ACCESS_KEY" in refused.text
    public = request | {"overrides": ["environment.AWS_SKIP_SIGNATURE=true"]}
    answer = bench.user.post("/v1/tokenize", json=public, params={"dry_run": True}).json()
    assert (answer["id"], answer["spec"]["environment"]["AWS_REGION"]) == (None, "cn-north-4")


def test_a_mistake_is_refused_by_name(bench):
    for changes, code in (
        ({"inputs": ["text"]}, "tokenize_location"),
        ({"output": "gs://bucket/a"}, "tokenize_location"),
        ({"output": "/tokens[1]"}, "tokenize_output_pattern"),
        ({"part_size": 64}, "tokenize_part_size"),
        ({"ranks": 4, "max_ranks": 2}, "ranks_initial_outside"),
        ({"overrides": ["ranks"]}, "override_malformed"),
    ):
        refused = bench.user.post("/v1/tokenize", json=REQUEST | changes)
        assert refused.status_code == 422, changes
        assert has_code(refused.json()["detail"], code), refused.text
