"""The default packs of supervised fine-tuning on NPUs."""

import json

import pytest
import yaml
from typer.testing import CliRunner

from api import client
from api.cli import sweeps
from api.cli.__main__ import app
from api.cli.full import preview
from api.finetune.devices import Choice
from api.finetune.packs import can_choose_packs, choose_packs, choose_padding
from api.finetune.preflight import run_preflight
from api.finetune.report import MAX_RECORDS
from api.finetune.request import FinetuneRequest, build_spec
from api.rest.routes import finetune
from benchmarks.emulated.models import QWEN3, QWEN3_5, QWEN3_32B, QWEN3_MOE
from tests.support.api.bench import SPEC
from tests.support.datasets.tiny_chat_model import write_model
from tests.support.messages import has_code
from tests.unit.api.finetune.test_finetune_devices import npu_node, show_nodes
from workers.common.local_spec import validate
from workers.common.messages.reason import kinds_in
from workers.common.wire.hub_access import HubAccess

ON_ONE_NODE = {"ranks": 8, "weight_sharding": 8}
MODELS = {"8B": QWEN3, "32B": QWEN3_32B, "experts": QWEN3_MOE, "DeltaNet": QWEN3_5}


def write_tokens(path, count, length):
    path.write_text("".join(f"{json.dumps({'input_ids': [n % 97, n // 97] + [1] * length})}\n" for n in range(count)))
    return path


@pytest.fixture(scope="module")
def choose(tmp_path_factory):
    """Returns the packs per step, their length, and the codes of the notes without their prefix."""
    folder = tmp_path_factory.mktemp("packs")
    models = {name: model.write(folder / name) for name, model in MODELS.items()}

    def choose(model="8B", data=(40, 126), npu_bytes=None, **options):
        path = write_tokens(folder / "data.jsonl", *data) if data else folder / "unread.jsonl"
        options = {"device": "npu", "precision": "bf16", "lora": 8} | options
        request = FinetuneRequest(model=str(models[model]), data=[str(path)], **options)
        choice = choose_padding(Choice(build_spec(request)))
        if can_choose_packs(request, choice.spec):
            report = run_preflight(validate(choice.spec), {str(path): path} if data else {}, HubAccess({}), MAX_RECORDS)
            choice = choose_packs(choice.spec, report, npu_bytes)
        spec = validate(choice.spec)
        codes = [code.removeprefix("finetune_") for note in choice.notes for code in kinds_in(note)]
        return spec.micro_batch_count, spec.params.get("pack_length"), *codes

    return choose


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, (1, 4096)),
        ({"pack": True}, (1, 4096)),
        ({"data": (40, 1500), "length": 8192}, (2, 4096)),  # a step keeps its four records
        ({"data": (8, 3000), "length": 8192}, (4, 4096)),
        ({"data": None}, (4, 4096)),
        ({"length": 256}, (2, 256)),
        ({"max_ranks": 2}, (2, 4096)),
        ({"ranks": 3}, (4, 4096)),
        ({"ranks": 2, "tensor_parallel": 2, "parts": 2}, (1, 4096)),
        ({"ranks": 2, "pipeline_parallel": 2}, (4, 4096)),
        ({"ranks": 8, "overrides": ["layout.optimizer=8"]}, (4, 4096)),
        ({"ranks": 16}, (16, 4096)),
        ({"model": "experts", **ON_ONE_NODE}, (8, 8192)),
        ({"model": "32B", "overrides": ["recompute=all"], **ON_ONE_NODE}, (8, 4096)),
    ],
    ids=str,
)
def test_a_step_has_as_few_packs_as_its_records_and_ranks_allow(choose, options, expected):
    assert choose(**options) == (*expected, "packs")


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"lora_targets": "all-linear", "lora_dropout": 0.1}, (1, 2048, "packs", "packs_memory")),
        ({"npu_bytes": 32 * 10**9}, (1, 1024, "packs", "packs_memory")),
        ({"model": "DeltaNet"}, (1, 1024, "packs", "packs_memory")),
        ({"model": "32B", **ON_ONE_NODE}, (8, 2048, "packs", "packs_memory")),
        ({"lora": 0, **ON_ONE_NODE}, (8, 2048, "packs", "packs_memory")),
        ({"precision": "fp32"}, (1, 1024, "packs", "packs_memory")),
        ({"overrides": ["resources.npu=0.3"]}, (4, None, "packs_too_large")),
    ],
    ids=str,
)
def test_packs_shrink_to_fit_the_memory(choose, options, expected):
    assert choose(**options) == expected


@pytest.mark.parametrize(
    "options",
    [
        {"global_batch_size": 4},
        {"micro_batch_size": 1},
        {"pack": False},
        {"objective": "dpo"},
        {"device": "cpu", "precision": "fp32"},
        {"overrides": ["params.padding_free=false"]},
        {"overrides": ["params.pack_length=0"]},
    ],
    ids=str,
)
def test_other_jobs_keep_their_batch(choose, options):
    assert choose(**options) in ((4, None), (4, 0))


def test_a_cluster_of_older_nodes_keeps_padded_micro_batches():
    choice = Choice(build_spec(FinetuneRequest(model="m", data=["/d.txt"], device="npu")))
    assert choose_padding(choice, ["0.5.0"]) == choice
    assert choose_padding(choice, ["0.5.0", "0.6.0"]).spec["params"]["padding_free"]


@pytest.fixture
def sdk(bench, monkeypatch):
    """Connect the CLI to a bench with NPUs, which checks jobs in this process."""
    monkeypatch.setattr(finetune, "run_isolated", lambda *given: run_preflight(*given[:3], MAX_RECORDS))
    show_nodes(bench, npu_node("910B3"))
    with client.Client("http://127.0.0.1", "") as made:
        made._http.close()
        made._http = bench.user
        for module in preview, sweeps:
            monkeypatch.setattr(module, "connect", lambda: made)
        yield made


def get_batch(submitted):
    spec = validate(submitted["spec"])
    return spec.micro_batch_count, spec.params.get("pack_length"), spec.params["padding_free"]


def test_a_dry_run_a_retry_a_resume_and_a_clone_have_the_stored_packs(bench, sdk, tmp_path, monkeypatch):
    model = write_model(tmp_path / "base")
    data = write_tokens(tmp_path / "data.jsonl", 420, 6)
    body = {"model": str(model), "data": sdk.upload_data({data.name: data}), "validation": 0}
    first, retried = (bench.user.post("/v1/finetune", json=body, headers={"idempotency-key": "k"}).json() for _ in "12")
    assert has_code("\n".join(first["warnings"]), "finetune_packs", count=1, length=4096)
    assert first["preview"]["counts"]["train_samples"] == 105, "a pack holds the default batch"
    for name in "shards", "shard_batch":  # for the checkpoint
        monkeypatch.setitem(SPEC, name, 1)
    bench.save(job := first["id"])
    resumed = bench.user.post("/v1/finetune", json=body | {"overrides": [f"start_from.job={job}"]}).json()
    cloned = bench.user.post(f"/v1/jobs/{job}/clone", json={"params": {"model": str(model), "data": data.name}}).json()
    command = ["finetune", str(model), str(data), "--validation=0", "--dry-run", "--json"]
    local = json.loads(CliRunner().invoke(app, command).stdout)
    assert {get_batch(each) for each in (first, retried, resumed, cloned, local)} == {(1, 4096, True)}
    assert (retried["id"], local["preview"]["counts"]) == (job, first["preview"]["counts"])
    unchecked = bench.user.post("/v1/finetune?preflight=false", json=body).json()
    assert get_batch(unchecked) == (4, None, True)


@pytest.mark.parametrize(
    ("space", "expected"),
    [("params.lora_alpha=8,16", (1, 4096)), ("global_batch_size=4,8", (4, 0)), ("ranks.max=1,4", (4, 0))],
)
def test_a_sweep_over_the_batch_or_the_ranks_gets_no_default_packs(sdk, tmp_path, monkeypatch, space, expected):
    write_model(tmp_path / "base")
    write_tokens(tmp_path / "data.jsonl", 40, 6)
    (tmp_path / "sweep.yaml").write_text(yaml.dump({"finetune": {"model": "base", "data": "data.jsonl", "lora": 2}}))
    sent = []
    submit = sdk.submit_sweep
    monkeypatch.setattr(sdk, "submit_sweep", lambda sweep, *rest: sent.append(sweep["job"]) or submit(sweep, *rest))
    done = CliRunner().invoke(app, ["sweep", "submit", str(tmp_path / "sweep.yaml"), space, "--dry-run"])
    assert done.exit_code == 0, done.output
    assert get_batch({"spec": sent[0]})[:2] == expected
