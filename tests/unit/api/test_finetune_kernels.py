"""The version of the CPU kernels that a request gets, and the default micro-batch size with them."""

import json

import pytest
from typer.testing import CliRunner

from api import client
from api.cli import jobs
from api.cli.__main__ import app
from api.cli.full import preview
from api.finetune.devices import Choice
from api.finetune.isolation import run_isolated
from api.finetune.kernels import choose_kernels
from api.finetune.micro_batch import choose_micro_batch
from api.finetune.preflight import run_preflight
from api.finetune.report import Report
from api.finetune.request import FinetuneRequest, build_spec, read_fields
from api.rest.routes import finetune
from service.control.state.observation import Node
from tests.messages import has_code
from tests.tiny_chat_model import write_adapter, write_chats, write_model
from workers.common.messages.reason import Reason
from workers.common.wire.hub_access import HubAccess
from workers.numerics.numeric_class import CPU_KERNELS
from workers.numerics.reduction import combine
from workers.numerics.sampling import Sampling

REQUEST = {"model": "m", "data": ["/d.txt"]}
PRETRAINING = {"model": "m", "sources": ["/web"], "steps": 9}
EXPERTS = {"model_type": "qwen3_moe", "num_experts": 2, "num_experts_per_tok": 1, "moe_intermediate_size": 8}


def post(bench, route, body, key=None):
    return bench.user.post(f"/v1/{route}", json=body, headers={"idempotency-key": key} if key else {}).json()


def submit(bench, key=None, **options):
    return post(bench, "finetune?preflight=false", REQUEST | options, key)


def get_kernels(submitted):
    """Return the stored version, and the codes of the warnings about it."""
    codes = [parts["kind"] for parts in submitted["warnings_parts"] if "kernels" in parts["kind"]]
    return submitted["spec"]["params"].get("kernels"), *codes


def get_batch(submitted):
    return submitted["spec"]["shards"], submitted["spec"]["shard_batch"]


def show_releases(bench, *releases, others=()):
    nodes = [Node(str(number), "node", {"CPU": 8}, release=release) for number, release in enumerate(releases)]
    bench.lead().jobs.show_nodes([*nodes, *others], bench.now)


@pytest.fixture
def sdk(bench, monkeypatch):
    """Connect the CLI to the bench."""
    with client.Client("http://127.0.0.1", "") as made:
        made._http.close()
        made._http = bench.user
        for module in (jobs, preview):
            monkeypatch.setattr(module, "connect", lambda: made)
        yield made


@pytest.fixture
def lora_job(bench, monkeypatch):
    """A job on one rank with one micro-batch of four samples, and a checkpoint."""
    monkeypatch.setattr(finetune, "run_isolated", lambda *_: Report(max_micro_batch_size=5))
    submitted = post(bench, "finetune", REQUEST | {"lora": 8, "steps": 9})
    assert get_batch(submitted) == (1, 4)
    bench.save(submitted["id"], {"sampling": Sampling(64, 1, 4, 0).to_json(), "class": {CPU_KERNELS: "1"}})
    return submitted["id"]


def test_a_new_job_stores_the_kernel_version_only_where_it_applies(bench):
    assert get_kernels(submit(bench)) == get_kernels(submit(bench, overrides=["execution=eager"])) == (1,)
    assert get_kernels(post(bench, "pretrain?preflight=false", PRETRAINING)) == (1,)
    assert get_kernels(submit(bench, kernels=0)) == (0,)
    for options in ({"device": "npu"}, {"precision": "fp16"}, {"overrides": ["execution=graph"]}):
        assert get_kernels(submit(bench, **options)) == (None,)
        assert get_kernels(submit(bench, kernels=1, **options)) == (1, "finetune_kernels_unused")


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
    changes = [{}, {"resources": {"npu": 1}}, {"start_from": {"job": job}, "params": REQUEST}]
    derived = [submit(bench, **resume), *(post(bench, f"jobs/{job}/clone", each) for each in changes)]
    assert {get_kernels(each) for each in derived} == {(version,)}
    assert submit(bench, kernels=int(not version), **resume)["errors"][0]["field"] == "params.kernels"


@pytest.mark.parametrize(("release", "expected"), [("0.6.0", (1, 2)), ("0.5.0", (None, 1))])
def test_a_local_dry_run_shows_the_kernels_of_the_service(bench, sdk, tmp_path, release, expected):
    show_releases(bench, release)
    files = write_model(tmp_path / "base"), write_chats(tmp_path / "chats.jsonl")
    command = ["finetune", *map(str, files), "--lora", "8", "--ranks", "2", "--dry-run", "--json"]
    spec = json.loads(CliRunner().invoke(app, command).stdout)["spec"]
    assert (spec["params"].get("kernels"), read_fields(spec).shard_batch) == expected


def choose_size(report=None, nodes=(), **options):
    request = FinetuneRequest(**REQUEST, **{"lora": 8} | options)
    spec = choose_kernels(Choice(build_spec(request))).spec
    choice = choose_micro_batch(request, spec, report or Report(max_micro_batch_size=5), nodes)
    fields = read_fields(choice.spec)
    assert fields.micro_batch_count * fields.shard_batch == spec["global_batch_size"]
    return fields.shard_batch


@pytest.mark.parametrize(
    ("options", "size"),
    [
        ({}, 4),
        ({"ranks": 2}, 2),
        ({"ranks": 3}, 1),
        ({"ranks": 4}, 1),
        ({"max_ranks": 4}, 1),
        ({"weight_sharding": 2}, 2),
        ({"global_batch_size": 64}, 4),
        ({"global_batch_size": 6}, 2),
        ({"micro_batch_size": 1}, 1),
        ({"pipeline_parallel": 2}, 1),
        ({"overrides": ["layout=auto"]}, 1),
        *(({name: value}, 1) for name, value in (("kernels", 0), ("lora", 0), ("lora_dropout", 0.1), ("parts", 2))),
        *(({name: value}, 1) for name, value in (("lora_head", True), ("add_tokens", "a"), ("pack", True))),
        ({"objective": "dpo"}, 1),
        ({"precision": "fp16", "kernels": 1}, 1),
        ({"overrides": ["compress.gradients=bf16"]}, 1),
        ({"overrides": ["compress.activations=fp16"]}, 1),
    ],
)
def test_the_default_size_grows_only_where_it_keeps_the_weights(options, size):
    assert choose_size(**options) == size


def test_the_default_size_fits_the_memory():
    report = Report(max_micro_batch_size=8, rank_bytes=10**9, sample_bytes=10**9)
    nodes = [Node("a", "a", {"CPU": 2, "memory": 7e9}), Node("b", "b", {"CPU": 2, "memory": 1e9}, is_alive=False)]
    assert [choose_size(report, nodes, global_batch_size=32, ranks=ranks) for ranks in (1, 2, 4)] == [4, 2, 2]
    assert [choose_size(report, overrides=[f"resources.memory={size}GB"]) for size in (1, 3, 9)] == [1, 2, 4]


def test_the_model_and_the_data_bound_the_size(tmp_path):
    def check(model, data, run=lambda *arguments: run_preflight(*arguments, None), **options):
        uploads = {data.name: "0" * 64}
        spec = build_spec(FinetuneRequest(model=str(model), data=uploads, kernels=1, **{"lora": 8} | options))
        fields = read_fields(spec).model_copy(update={"params": spec["params"]})
        return run(fields, {data.name: data} if data.exists() else {}, HubAccess({}))

    dense = write_model(tmp_path / "dense")
    chats = write_chats(tmp_path / "chats.jsonl")
    short = check(dense, chats, run_isolated)
    assert short.max_micro_batch_size == 320 // short.counts["length"] > 4
    assert short.rank_bytes > short.sample_bytes > 0
    absent = tmp_path / "absent.jsonl"
    assert [check(dense, absent, length=64, pack=pack).max_micro_batch_size for pack in (None, False)] == [1, 5]
    many = tmp_path / "many.jsonl"
    many.write_text(chats.read_text() * 20)
    assert check(dense, many, global_batch_size=1).max_micro_batch_size == 1, "the job packs these"
    assert check(write_model(tmp_path / "sparse", **EXPERTS, num_key_value_heads=2), chats).max_micro_batch_size == 1
    for dropout, size in ((0, short.max_micro_batch_size), (0.1, 1)):
        adapter = write_adapter(tmp_path / f"adapter {dropout}", str(dense), lora_dropout=dropout)
        assert check(dense, chats, lora=None, adapter=str(adapter)).max_micro_batch_size == size


@pytest.mark.parametrize("batch", [4, 8, 12, 24])
def test_each_power_of_two_gives_a_step_the_same_summation_tree(batch):
    def add_up(values):
        leaves = {(index, index + 1): value for index, value in enumerate(values)}
        return combine(len(values), leaves, lambda left, right: (left, right))

    def build_trees(length, size):
        sampling = Sampling(length, batch // size, size, seed=0)
        return [
            add_up([add_up(sampling.ids(step, index).tolist()) for index in range(sampling.occupied(step))])
            for step in range(2 * sampling.steps_per_epoch)
        ]

    for length in range(1, 2 * batch + 1):
        sizes = [size for size in (2, 4, 8) if batch % size == 0]
        assert all(build_trees(length, size) == build_trees(length, 1) for size in sizes)


def test_derived_jobs_get_smaller_micro_batches_if_they_need_them(bench, sdk, lora_job):
    def clone(*options):
        ended = CliRunner().invoke(app, ["clone", lora_job, *options, "--dry-run", "--json"])
        assert ended.exit_code == 0, ended.output
        return get_batch(json.loads(ended.stdout))

    assert clone() == (1, 4)
    assert clone("--set", "ranks.max=2") == clone("--set", "ranks.max=2", "--resume") == (2, 2)
    assert clone("--set", "layout.weights=4", "--resume") == (4, 1)
    assert clone("--set", "global_batch_size=6") == (3, 2)
    resumed = submit(bench, lora=8, steps=9, ranks=4, overrides=[f"start_from.job={lora_job}"])
    assert get_batch(resumed) == (4, 1)
    assert "errors" in post(bench, f"jobs/{lora_job}/clone", {"ranks": {"max": 4}, "micro_batch_size": 2})
    with pytest.raises(client.MusterError) as refusal:
        sdk.scale(lora_job, 4)
    assert has_code(str(refusal.value), "scale_needs_resume")


def test_a_sweep_can_vary_the_global_batch_size(bench, lora_job):
    sweep = post(bench, "sweeps", {"job": lora_job, "space": {"global_batch_size": [1, 6, 8]}})["id"]
    trials = bench.user.get(f"/v1/jobs?label=sweep={sweep}").json()["jobs"]
    batches = {get_batch(bench.user.get(f"/v1/jobs/{each['id']}").json()) for each in trials}
    assert batches == {(1, 1), (3, 2), (2, 4)}


def test_a_size_that_affects_the_weights_is_never_lowered(bench):
    job = submit(bench, micro_batch_size=4)["id"]
    assert "errors" in post(bench, f"jobs/{job}/clone", {"ranks": {"max": 2}})
