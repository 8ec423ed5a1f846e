"""The version of the CPU kernels that a request gets."""

import json

import pytest
from typer.testing import CliRunner

from api import client
from api.cli.__main__ import app
from api.cli.full import preview
from api.finetune.preflight import run_preflight
from api.rest.routes import finetune
from service.control.state.observation import Node
from tests.support.datasets.tiny_chat_model import write_chats, write_model
from tests.support.messages import has_code
from workers.common.messages.reason import Reason

REQUEST = {"model": "m", "data": ["/d.txt"]}
PRETRAINING = {"model": "m", "sources": ["/web"], "steps": 9}


def post(bench, route, body, key=None):
    return bench.user.post(f"/v1/{route}", json=body, headers={"idempotency-key": key} if key else {}).json()


def submit(bench, key=None, **options):
    return post(bench, "finetune?preflight=false", REQUEST | options, key)


def get_kernels(submitted):
    """Return the stored version, and the codes of the warnings about it."""
    codes = [parts["kind"] for parts in submitted["warnings_parts"] if "kernels" in parts["kind"]]
    return submitted["spec"]["params"].get("kernels"), *codes


def show_releases(bench, *releases, others=()):
    nodes = [Node(str(number), "node", {"CPU": 8}, release=release) for number, release in enumerate(releases)]
    bench.lead().jobs.show_nodes([*nodes, *others], bench.now)


@pytest.fixture
def sdk(bench, monkeypatch):
    """Connect the CLI to the bench."""
    with client.Client("http://127.0.0.1", "") as made:
        made._http.close()
        made._http = bench.user
        monkeypatch.setattr(preview, "connect", lambda: made)
        yield made


def test_a_new_job_stores_the_kernel_version_only_where_it_applies(bench):
    assert get_kernels(submit(bench)) == get_kernels(submit(bench, overrides=["execution=eager"])) == (1,)
    assert get_kernels(post(bench, "pretrain?preflight=false", PRETRAINING)) == (1,)
    assert get_kernels(submit(bench, kernels=0)) == (0,)
    for options in ({"device": "npu"}, {"precision": "fp16"}, {"overrides": ["execution=graph"]}):
        assert get_kernels(submit(bench, **options)) == (None,)
        assert get_kernels(submit(bench, kernels=1, **options)) == (1, "finetune_kernels_unused")


def test_bf16_on_cpus_needs_the_kernels_and_is_not_the_default(bench):
    job = submit(bench)
    assert job["spec"]["precision"]["compute"] == "fp32"
    bf16 = {"precision": {"compute": "bf16"}}
    pretraining = post(bench, "pretrain?preflight=false", PRETRAINING | {"precision": "bf16"})
    for each in submit(bench, precision="bf16"), pretraining, post(bench, f"jobs/{job['id']}/clone", bf16):
        assert (get_kernels(each), each["spec"]["precision"]["compute"]) == ((1,), "bf16")
    on_npus = submit(bench, device="npu", precision="bf16")
    assert get_kernels(on_npus) == (None,)
    for refused in (
        submit(bench, precision="bf16", kernels=0),
        submit(bench, precision="bf16", overrides=["execution=graph"]),
        post(bench, f"jobs/{on_npus['id']}/clone", {"resources": {"npu": 0}}),
    ):
        [error] = refused["errors"]
        assert has_code(error["problem"], "precision_bf16_on_cpu")


def test_an_unknown_version_is_refused(bench, monkeypatch):
    monkeypatch.setattr(finetune, "run_isolated", lambda spec, files, hub, *_: run_preflight(spec, files, hub, 1))
    [error] = post(bench, "finetune", REQUEST | {"kernels": 2})["errors"]
    assert has_code(error["problem"], "finetune_option", name="params.kernels", value=2)
    assert error["parts"]["values"]["expected"]["kind"] == "recipe_says_kernels"


def test_a_cluster_of_older_nodes_gets_kernels_only_on_request(bench):
    unusable = {"is_alive": False}, {"closed": Reason("cordoned")}
    others = [Node(f"new {number}", "new", {"CPU": 8}, **each) for number, each in enumerate(unusable)]
    show_releases(bench, "0.5.0", "<=0.4.0", others=[*others, Node("head", "head", {})])
    assert get_kernels(submit(bench)) == (None, "finetune_kernels_lacking")
    assert get_kernels(submit(bench, kernels=1)) == (1,)
    for release in ("0.6.0", ""):
        show_releases(bench, "0.5.0", release)
        assert get_kernels(submit(bench)) == (1,)


@pytest.mark.parametrize(("before", "after", "version"), [("0.5.0", "0.6.0", None), ("0.6.0", "0.5.0", 1)])
def test_a_retried_resumed_or_cloned_job_keeps_its_version(bench, before, after, version):
    options = {"global_batch_size": 32, "micro_batch_size": 8, "steps": 9}
    show_releases(bench, before)
    job = submit(bench, "key", **options)["id"]
    bench.save(job)
    show_releases(bench, after)
    assert submit(bench, "key", **options)["id"] == job
    resume = {"overrides": [f"start_from.job={job}"], **options}
    changes = [{}, {"resources": {"npu": 1}}, {"params": REQUEST}, {"start_from": {"job": job}, "params": REQUEST}]
    derived = [submit(bench, **resume), *(post(bench, f"jobs/{job}/clone", each) for each in changes)]
    assert {get_kernels(each) for each in derived} == {(version,)}
    assert submit(bench, kernels=int(not version), **resume)["errors"][0]["field"] == "params.kernels"


@pytest.mark.parametrize(("before", "after", "is_stacked"), [("0.5.0", "0.6.0", None), ("0.6.0", "0.5.0", True)])
def test_a_new_job_on_npus_stacks_its_experts_and_a_derived_job_keeps_that(bench, before, after, is_stacked):
    options = {"global_batch_size": 32, "micro_batch_size": 8, "steps": 9}
    show_releases(bench, before)
    assert "stack_experts" not in submit(bench)["spec"]["params"]
    explicit = submit(bench, device="npu", overrides=["params.stack_experts=false"])
    assert explicit["spec"]["params"]["stack_experts"] is False
    job = submit(bench, device="npu", **options)["id"]
    bench.save(job)
    show_releases(bench, after)
    resume = f"start_from.job={job}"
    changes = {"resources": {"npu": 0}, "precision": {"compute": "fp32"}}, {"params": REQUEST}
    clones = (post(bench, f"jobs/{job}/clone", each) for each in changes)
    derived = [submit(bench, overrides=[resume], **options), *clones]
    assert all("spec" in each for each in derived), derived
    assert {each["spec"]["params"].get("stack_experts") for each in derived} == {is_stacked}
    changed = submit(bench, overrides=[resume, f"params.stack_experts={json.dumps(not is_stacked)}"], **options)
    assert changed["errors"][0]["field"] == "params.stack_experts"


@pytest.mark.parametrize(("release", "expected"), [("0.6.0", 1), ("0.5.0", None)])
def test_a_local_dry_run_shows_the_kernels_of_the_service(bench, sdk, tmp_path, release, expected):
    show_releases(bench, release)
    files = write_model(tmp_path / "base"), write_chats(tmp_path / "chats.jsonl")
    command = ["finetune", *map(str, files), "--lora", "8", "--ranks", "2", "--dry-run", "--json"]
    spec = json.loads(CliRunner().invoke(app, command).stdout)["spec"]
    assert spec["params"].get("kernels") == expected
