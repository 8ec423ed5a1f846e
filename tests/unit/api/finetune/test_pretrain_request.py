"""The syntax of pretraining requests, and the job specs that they give."""

import json
from pathlib import Path

import pytest

from api.client import locate_pretraining
from api.finetune.pretrain_request import PretrainRequest, build_pretraining_spec, explain_pretraining
from api.pretrain_options import format_count, parse_phases, parse_schedule_length, parse_sources, parse_tokens
from tests.support.messages import pattern
from workers.common.messages.reason import kind_of

BASE = {"model": "a/b", "sources": {"web": "/web", "code": "/code"}}


def build(**options):
    """Return the spec, and the codes of its notes, except the one on checkpoints that every job has."""
    request = PretrainRequest(**BASE | options)
    spec = build_pretraining_spec(request)
    codes = map(kind_of, explain_pretraining(request, spec))
    return spec, [code for code in codes if code != "pretrain_checkpoint_count"]


@pytest.mark.parametrize(
    ("value", "tokens"),
    [
        ("500M", 500_000_000),
        ("10b", 10**10),
        ("1.5T", 15 * 10**11),
        ("4.1 B tokens", 4_100_000_000),  # 4.1 * 1e9 is below this
        ("1e12", 10**12),
        (1e18, 10**18),
        (4096, 4096),
        ("1_000", 1000),
        ("2.5亿", 250_000_000),
        ("3万亿", 3 * 10**12),
    ],
)
def test_a_token_count_is_exact(value, tokens):
    assert parse_tokens("tokens", value) == tokens


@pytest.mark.parametrize("value", ["", "0", "-1", "1.5", "10GB", "1,5B", "5steps", "1e99", "nan", True, "9" * 5000])
def test_an_invalid_token_count_is_refused(value):
    with pytest.raises(ValueError, match=pattern("pretrain_tokens_invalid")):
        parse_tokens("tokens", value)


def test_counts_are_shown_with_three_digits():
    assert [*map(format_count, (0, 999, 8_190_735_360, 999_999_999, 15e12))] == ["0", "999", "8.19B", "1B", "15T"]


def test_a_phase_starts_at_the_first_step_after_its_tokens():
    found = parse_phases(["2001tokens:a=1", "1K: a=0.5, b=1e-3", "7步：b=2，a=0", "2ksteps:b=1"], 100)
    assert list(found.items()) == [
        (7, {"b": 2, "a": 0}),
        (10, {"a": 0.5, "b": 0.001}),
        (21, {"a": 1}),
        (2000, {"b": 1}),
    ]
    assert [parse_schedule_length("warmup", value, 100) for value in ("0.25", 30, "1K", "4steps")] == [0.25, 30, 10, 4]


@pytest.mark.parametrize(
    ("value", "sources", "weights"),
    [
        (["web=a", "web=/b", "s3://bkt/code/"], {"web": ["/here/a", "/b"], "code": ["s3://bkt/code/"]}, {}),
        (["/en/v1", "/zh/v1", "/lang=de"], {"en-v1": ["/en/v1"], "zh-v1": ["/zh/v1"], "lang-de": ["/lang=de"]}, {}),
        (["/v1", "/a/v1", "/网页/*.npy"], {"v1": ["/v1"], "a-v1": ["/a/v1"], "网页": ["/网页/*.npy"]}, {}),
        (["/a-b", "/x/a/b", "/c/b"], {"a-b": ["/a-b"], "x-a-b": ["/x/a/b"], "c-b": ["/c/b"]}, {}),
        ([f"/{'x' * 99}1"], {f"{'x' * 63}1": [f"/{'x' * 99}1"]}, {}),
        (["/a.bin", "/a.idx"], {"a": ["/a.bin", "/a.idx"]}, {}),
        ([0.3, "/a_text_document", "7", "x=b"], {"a": ["/a_text_document"], "x": ["/here/b"]}, {"a": 0.3, "x": 7}),
        (["1 /a 0 /b"], {"a": ["/a"], "b": ["/b"]}, {"a": 1, "b": 0}),
        ({2024: ["a", Path("/b")]}, {"2024": ["/here/a", "/b"]}, {}),
        (["2024"], {"2024": ["/here/2024"]}, {}),
    ],
)
def test_sources_get_names_and_absolute_paths(value, sources, weights):
    assert parse_sources(value, Path("/here")) == (sources, weights)


def test_a_mixture_file_and_a_configuration_are_sent_inline(tmp_path):
    (tmp_path / "mix").mkdir()
    text = "sources: {web: [a, /b], 2024: ../c}\nweights: {web: 1e-3, 2024: 1}\nphases: {1M: {web: 1}}"
    (tmp_path / "mix" / "all.yaml").write_text(text)
    (tmp_path / "small.json").write_text(json.dumps({"model_type": "qwen3"}), "utf-8-sig")
    options = {"mixture": "mix/all.yaml", "tokens": "2M", "global_batch_size": 10, "length": 1000}
    body = locate_pretraining("small.json", None, options, tmp_path)
    assert build_pretraining_spec(PretrainRequest(**body))["params"] == {
        "objective": "pretrain",
        "config": {"model_type": "qwen3"},
        "sources": {"web": [f"{tmp_path}/mix/a", "/b"], "2024": [f"{tmp_path}/c"]},
        "weights": {"web": 0.001, "2024": 1},
        "phases": {"100": {"web": 1}},
        "length": 1000,
    }
    assert locate_pretraining("a/b", None, options | {"weights": "web=1"}, tmp_path)["weights"] == "web=1"
    (tmp_path / "mix" / "all.yaml").write_text(text.replace("weights", "wieghts"))
    with pytest.raises(ValueError, match=pattern("pretrain_mixture_field", name="'wieghts'")):
        locate_pretraining("a/b", None, options, tmp_path)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({}, pattern("pretrain_budget")),
        ({"tokens": "1B", "steps": 3}, pattern("pretrain_budget")),
        ({"tokens": "1B", "overrides": ["epochs=1"]}, pattern("pretrain_budget")),
        ({"tokens": "1e18", "global_batch_size": 1}, pattern("pretrain_budget_too_long")),
        ({"steps": 9, "model": None}, pattern("pretrain_model_missing")),
        ({"steps": 9, "phases": ["5:web=1"]}, pattern("pretrain_duration_invalid")),
        ({"steps": 9, "phases": ["web=1"]}, pattern("pretrain_phase_invalid")),
        ({"steps": 9, "phases": ["1steps:web=1", "1 step:code=1"]}, pattern("pretrain_phase_repeated")),
        ({"steps": 9, "phases": ["1steps:wbe=1"]}, pattern("mixture_unknown_source", name="'wbe'")),
        ({"steps": 9, "weights": "网页=1"}, pattern("mixture_unknown_source", name="'网页'")),
        ({"steps": 9, "warmup": "2K"}, pattern("pretrain_duration_short", field="warmup")),
        ({"steps": 9, "weights": "0.7,0.3"}, pattern("pretrain_weight_invalid")),
        ({"steps": 9, "weights": {"web": -1.0}}, pattern("pretrain_weight_invalid")),
        ({"steps": 9, "weights": "web=0"}, pattern("pretrain_weights_zero")),
        ({"steps": 9, "weights": "web=1,web=2"}, pattern("pretrain_repeated")),
        ({"steps": 9, "sources": ["a=/x", "/a"]}, pattern("pretrain_repeated")),
        ({"steps": 9, "sources": ["1", "/a", "/b"]}, pattern("pretrain_weighted_list")),
        ({"steps": 9, "sources": ["1", "/a"], "weights": "a=1"}, pattern("pretrain_weights_twice")),
        ({"steps": 9, "sources": [f"/{root}{'/x' * 8}" for root in "ab"]}, pattern("pretrain_name_needed")),
        ({"steps": 9, "sources": ["a="]}, pattern("pretrain_sources_invalid")),
        ({"steps": 9, "pack": True}, pattern("finetune_only_option", name="pack")),
        ({"steps": 9, "overrides": ["params.objective=sft"]}, pattern("finetune_only_option")),
        ({"steps": 9, "ranks": 8, "global_batch_size": 4}, pattern("finetune_batch")),
    ],
)
def test_a_mistake_is_refused_by_name(options, message):
    with pytest.raises(ValueError, match=message):
        build(**options)


def test_tokens_are_converted_with_the_overridden_sizes():
    overrides = ["params.length=100", "shards=5", "micro_batch_size=2", "params.warmup=3"]
    spec, _ = build(tokens=100_001, warmup="9K", cooldown="20K", phases={"50K": {"code": 1}}, overrides=overrides)
    params = spec["params"]
    assert (spec["steps"], params["warmup"], params["cooldown"], list(params["phases"])) == (101, 3, 20, ["50"])


@pytest.mark.parametrize(("tokens", "batch"), [("1M", 4), ("10B", 128), ("1T", 2048), ("30T", 2048)])
def test_the_default_batch_depends_on_the_budget_and_never_silently_on_the_ranks(tokens, batch):
    spec, notes = build(tokens=tokens)
    assert (spec["global_batch_size"], notes) == (batch, ["pretrain_steps", "pretrain_batch_chosen"])
    assert build(tokens=tokens, ranks=4)[0] == spec | {"ranks": {"initial": 4, "max": 4}}
    wide, notes = build(tokens=tokens, ranks=2 * batch)
    assert (wide["global_batch_size"], notes) == (2 * batch, ["pretrain_steps", "finetune_batch_raised"])
    assert wide["steps"] == -(-spec["steps"] // 2)


def test_evaluations_have_an_interval_only_with_validation_samples():
    assert build(steps=9999)[0]["evaluate_every"] == 100
    spec, _ = build(steps=238_419, validation_samples=0)
    assert (spec.get("evaluate_every"), spec["eval_on_start"]) == (None, False)


def test_a_source_in_s3_gets_the_secrets_unless_it_is_public():
    options = {"steps": 9, "sources": ["s3://corpus/web"], "s3_endpoint": "https://obs.example"}
    spec, _ = build(**options, secrets="AWS_SESSION_TOKEN")
    assert spec["secrets"] == ["AWS_SESSION_TOKEN", "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"]
    assert spec["environment"] == {"AWS_ENDPOINT_URL": "https://obs.example"}
    assert "secrets" not in build(**options, overrides=["environment.AWS_SKIP_SIGNATURE=true"])[0]
    assert "secrets" not in build(steps=9)[0]
