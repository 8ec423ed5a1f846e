"""The device, the precision and the batch size that a fine-tuning request gets on a cluster."""

import json
import re

import pytest
from typer.testing import CliRunner

from api import client
from api.cli.__main__ import app
from api.cli.full import preview
from api.finetune.devices import check_precision, choose_device
from api.finetune.micro_batch import choose_micro_batch
from api.finetune.preflight import run_preflight
from api.finetune.report import Report
from api.finetune.request import FinetuneRequest, build_spec, explain_batch_size, read_fields
from api.rest.routes import finetune
from service.admission.supply import Supply
from service.control.state.observation import Capacity, Node
from service.control.state.teams import Team
from service.control.state.workers import Provider, WorkerBounds, WorkerGroup
from tests.support.api.bench import SPEC
from tests.support.datasets.tiny_chat_model import write_chats, write_model
from tests.support.messages import has_code, pattern
from workers.common.messages.reason import Reason, kinds_in
from workers.common.spec.model import JobSpec
from workers.common.wire.devices import DeviceStatus
from workers.common.wire.hub_access import HubAccess

REQUEST = {"model": "m", "data": ["/d.txt"]}
CPU_NODE = Node("cpu", "cpu", {"CPU": 64}, labels={"cpu-type": "AMD EPYC"})


def npu_node(kind, **fields):
    labels = {"npu-type": kind} if kind else {}
    return Node(f"node {kind}", f"node {kind}", {"CPU": 64, "NPU": 8}, labels=labels, **fields)


def cluster(*kinds, teams=(), nodes=()):
    return Supply(Capacity((CPU_NODE, *map(npu_node, kinds), *nodes)), teams={team.name: team for team in teams})


def autoscaled(labels, max_workers=2, bounds=None):
    group = WorkerGroup("npu", {"CPU": 64, "NPU": 8}, labels, max_workers=max_workers)
    return Supply(Capacity((CPU_NODE,)), Provider((group,), 2), WorkerBounds(max_workers=bounds))


def choose(supply, **options):
    """Return the device, the precision, and the codes of the notes without their prefix."""
    request = FinetuneRequest(**REQUEST, **options)
    choice = choose_device(request, build_spec(request), supply, "ours")
    check_precision(request, choice)
    fields = read_fields(choice.spec)
    codes = {code.removeprefix("finetune_") for note in choice.notes for code in kinds_in(note)}
    return fields.resources.device, fields.precision.compute, codes - {"npus_unavailable"}


@pytest.mark.parametrize(
    ("supply", "expected"),
    [
        (cluster(), ("cpu", "fp32", set())),
        (cluster(nodes=[Node("g", "g", {"CPU": 8, "GPU": 1})]), ("cpu", "fp32", set())),
        *((cluster(kind), ("npu", "bf16", {"npus_chosen"})) for kind in ("910B3", "910B2C", "Ascend910", "950PR")),
        *(
            (cluster(kind), ("npu", "fp32", {"npus_chosen", "bf16_lacking"}))
            for kind in ("910A", "910B", "910ProB", "910PremiumA", "310P3", "310B4", "910B 910B3", "")
        ),
        (cluster("910A", "910B3"), ("npu", "bf16", {"npus_chosen", "bf16_types"})),
        (cluster(nodes=[npu_node("910B3", is_alive=False)]), ("cpu", "fp32", set())),
        (cluster(nodes=[npu_node("910B3", closed=Reason("cordoned"))]), ("cpu", "fp32", {"npus_short"})),
        (
            cluster("910A", nodes=[npu_node("910B3", closed=Reason("cordoned"))]),
            ("npu", "fp32", {"npus_chosen", "bf16_lacking"}),
        ),
        (autoscaled({}), ("npu", "bf16", {"npus_chosen"})),
        (autoscaled({"npu-type": "910ProB"}), ("npu", "fp32", {"npus_chosen", "bf16_lacking"})),
        (autoscaled({}, max_workers=0), ("cpu", "fp32", set())),
        (autoscaled({}, bounds=0), ("cpu", "fp32", set())),
        (cluster("910B3", teams=[Team("ours", limits={"NPU": 0})]), ("cpu", "fp32", {"npus_limit"})),
        (cluster("910B3", teams=[Team("other", {"NPU": 8})]), ("cpu", "fp32", {"npus_reserved"})),
        (cluster("910B3", teams=[Team("other", {"NPU": 7})]), ("npu", "bf16", {"npus_chosen"})),
        (
            cluster("910B3", teams=[Team("other", {"NPU": 8}), Team("ours", {"NPU": 1})]),
            ("npu", "bf16", {"npus_chosen"}),
        ),
    ],
)
def test_auto_selects_npus_only_where_the_job_can_start(supply, expected):
    assert choose(supply) == expected


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"device": "cpu"}, ("cpu", "fp32", {"npus_idle"})),
        ({"device": "gpu"}, ("gpu", "fp32", {"device"})),
        ({"device": "npu"}, ("npu", "bf16", {"device"})),
        ({"device": "npu", "overrides": ["resources={npu: 0.5}"]}, ("npu", "bf16", {"device"})),
        ({"precision": "fp32"}, ("npu", "fp32", {"npus_chosen"})),
        ({"overrides": ["seed=1", "placement.device_types=910"]}, ("npu", "bf16", {"npus_chosen"})),
        ({"overrides": ["placement.device_types=EPYC"]}, ("cpu", "fp32", {"npus_short"})),
        ({"pipeline_parallel": 16, "global_batch_size": 16}, ("cpu", "fp32", {"npus_short"})),
        ({"tensor_parallel": 2, "overrides": ["execution=graph"]}, ("cpu", "fp32", {"device_graph_tensor"})),
    ],
)
def test_options_and_overrides_decide_before_the_cluster(options, expected):
    assert choose(cluster("910B3"), **options) == expected


@pytest.mark.parametrize(
    ("override", "code"),
    [
        ("resources.npu=1", "finetune_bf16_unused"),
        ("resources.memory=8GiB", "finetune_npus_idle"),
        ("resources={cpu: 2}", "finetune_npus_idle"),
        ("precision.compute=fp16", "finetune_npus_idle"),
    ],
)
def test_a_request_that_overrides_its_resources_or_precision_is_unchanged(override, code):
    request = FinetuneRequest(**REQUEST, overrides=[override])
    choice = choose_device(request, build_spec(request), cluster("910B3"), "ours")
    assert choice.spec == build_spec(request)
    assert code in kinds_in(choice.notes[-1])


def test_a_mixed_cluster_keeps_a_bf16_job_off_older_npus():
    request = FinetuneRequest(**REQUEST)
    supply = cluster("910A", "910B3", "310P3")
    fields = read_fields(choose_device(request, build_spec(request), supply, "ours").spec)
    assert [node.name for node in supply.list_matching(fields)] == ["node 910B3"]


def test_bf16_without_npus_runs_on_cpus_and_names_the_cause():
    supply = cluster("910B3", teams=[Team("other", {"NPU": 8})])
    assert choose(supply, precision="bf16") == ("cpu", "bf16", {"npus_reserved"})


@pytest.mark.parametrize(
    ("supply", "options", "device"),
    [
        (cluster("910A"), {}, "cpu"),
        (autoscaled({"npu-type": "910ProB"}), {}, "cpu"),
        (cluster("310P3", nodes=[npu_node("910B3", closed=Reason("cordoned"))]), {}, "cpu"),
        (cluster("910A", "910B3"), {"overrides": ["ranks={initial: 16, min: 16}"]}, "cpu"),
        (cluster("910A", "910B3"), {"overrides": ["placement.device_types=910"]}, "npu"),
        (cluster("910A", ""), {}, "npu"),
        (cluster("910A"), {"device": "npu"}, "npu"),
    ],
)
def test_bf16_runs_on_cpus_if_it_fits_only_with_npus_that_lack_it(supply, options, device):
    *chosen, codes = choose(supply, precision="bf16", **options)
    assert chosen == [device, "bf16"]
    assert "bf16_lacking" in codes


@pytest.mark.parametrize(
    ("options", "batch"),
    [
        ({"ranks": 4}, 4),
        ({"ranks": 8, "pipeline_parallel": 2}, 4),
        ({"ranks": 8, "overrides": ["layout.optimizer=8"]}, 4),  # accepted since before the default could grow
        ({"ranks": 8}, 8),
        ({"ranks": 2, "max_ranks": 6, "micro_batch_size": 2}, 12),
        ({"micro_batch_size": 3}, 6),
        ({"optimizer_sharding": 8}, 8),
        ({"weight_sharding": 8}, 8),
        ({"weight_sharding": 4, "pipeline_parallel": 2, "ranks": 16}, 8),
        ({"ranks": 16, "overrides": ["redundancy=1"]}, 8),
        ({"overrides": ["ranks={initial: 16}", "tensor_parallel=2"]}, 8),
    ],
)
def test_the_default_batch_size_grows_only_if_it_does_not_fit(options, batch):
    request = FinetuneRequest(**REQUEST, **options)
    spec = build_spec(request)
    assert (spec["global_batch_size"], len(explain_batch_size(request, spec))) == (batch, int(batch != 4))
    assert isinstance(read_fields(spec), JobSpec), "the spec is valid"


@pytest.mark.parametrize("override", ["global_batch_size=4", "shards=4"])
def test_an_overridden_batch_size_is_refused_with_the_value_to_use(override):
    with pytest.raises(ValueError, match=pattern("finetune_batch", least=8)):
        build_spec(FinetuneRequest(**REQUEST, ranks=8, overrides=[override]))


def choose_size(most, **options):
    """Return the micro-batch size, the global batch size, and the codes of the notes without their prefix."""
    request = FinetuneRequest(**REQUEST, **{"device": "npu"} | options)
    choice = choose_micro_batch(request, build_spec(request), Report(max_micro_batch_size=most))
    fields = read_fields(choice.spec)
    codes = [code.removeprefix("finetune_micro_") for note in choice.notes for code in kinds_in(note)]
    return fields.shard_batch, fields.micro_batch_count * fields.shard_batch, *codes


@pytest.mark.parametrize(
    ("most", "options", "expected"),
    [
        (2, {}, (1, 4)),
        (16, {}, (1, 4, "batch_short")),
        (16, {"ranks": 16}, (1, 16)),
        (3, {"global_batch_size": 64}, (2, 64, "batch")),
        (8, {"global_batch_size": 48, "ranks": 6}, (2, 48, "batch", "batch_short")),
        (16, {"global_batch_size": 32, "weight_sharding": 8}, (4, 32, "batch")),
        (8, {"overrides": ["global_batch_size=32", "tensor_parallel=2"]}, (4, 32, "batch")),
        (8, {"global_batch_size": 32, "micro_batch_size": 1}, (1, 32)),
        *((8, {"global_batch_size": 32, "overrides": [given]}, (1, 32)) for given in ("shard_batch=1", "shards=32")),
        (8, {"global_batch_size": 32, "device": "cpu"}, (1, 32)),
        (None, {"global_batch_size": 32}, (1, 32, "batch_unchecked")),
    ],
)
def test_the_default_micro_batch_size_on_npus_follows_the_tokens(most, options, expected):
    assert choose_size(most, **options) == expected


def test_ranks_change_the_default_micro_batch_size_only_if_they_cannot_run_it():
    assert {choose_size(8, global_batch_size=32, ranks=ranks)[0] for ranks in range(1, 9)} == {4}
    assert choose_size(8, global_batch_size=32, ranks=16) == (1, 32, "batch_ranks")


def test_the_longest_sample_bounds_the_micro_batch_size(tmp_path):
    def check(model, data, **options):
        request = FinetuneRequest(model=str(model), data=[str(data)], **options)
        spec = build_spec(request)
        fields = read_fields(spec).model_copy(update={"params": spec["params"]})
        return run_preflight(fields, {str(data): data} if data.exists() else {}, HubAccess({}), None)

    dense = write_model(tmp_path / "dense")
    short = check(dense, write_chats(tmp_path / "chats.jsonl"))
    assert short.max_micro_batch_size == 2048 // short.counts["length"] > 2
    absent = tmp_path / "absent.jsonl"
    assert check(dense, absent).max_micro_batch_size == 2
    assert check(dense, absent, objective="dpo", length=256).max_micro_batch_size == 4
    experts = {"model_type": "qwen3_moe", "num_experts": 2, "num_experts_per_tok": 1, "moe_intermediate_size": 8}
    assert check(write_model(tmp_path / "sparse", **experts, num_key_value_heads=2), absent).max_micro_batch_size == 1


def show_nodes(bench, *nodes):
    bench.lead().jobs.show_nodes(nodes, bench.now)


def submit(bench, key=None, **options):
    headers = {"idempotency-key": key} if key else {}
    return bench.user.post("/v1/finetune?preflight=false", json=REQUEST | options, headers=headers).json()


def get_device(submitted):
    return submitted["spec"]["resources"]["npu"], submitted["spec"]["precision"]["compute"]


def test_eight_ranks_get_npus_and_a_batch_size_and_the_response_says_so(bench):
    show_nodes(bench, npu_node("910B3"))
    submitted = submit(bench, lora=8, ranks=8, optimizer_sharding=2)
    stored = bench.user.get(f"/v1/jobs/{submitted['id']}").json()
    assert (get_device(stored), stored["spec"]["shards"], stored["spec"]["layout"]["optimizer"]) == ((1, "bf16"), 8, 2)
    codes = [parts["kind"] for parts in submitted["warnings_parts"]]
    assert codes == ["finetune_npus_chosen", "finetune_batch_raised", "warning_device_untested"]


def test_the_response_says_if_the_job_gets_fewer_npus_than_ranks(bench):
    show_nodes(bench, npu_node("910B3"))
    submitted = submit(bench, ranks=12, weight_sharding=3, transport="hccl")
    assert (submitted["spec"]["layout"]["weights"], submitted["spec"]["transport"]) == (3, "hccl")
    assert has_code("\n".join(submitted["warnings"]), "finetune_fewer_ranks", value=12, most=8, count=6)
    assert not has_code("\n".join(submit(bench, ranks=8)["warnings"]), "finetune_fewer_ranks")


def test_a_full_fine_tune_that_no_npu_can_hold_is_told_the_option(bench, tmp_path, monkeypatch):
    monkeypatch.setattr(finetune, "run_isolated", lambda spec, files, hub, *_: run_preflight(spec, files, hub, 1))
    sizes = {"num_hidden_layers": 36, "hidden_size": 4096, "intermediate_size": 12288, "num_attention_heads": 32}
    model = write_model(tmp_path / "base", **sizes, num_key_value_heads=32, head_dim=128)

    def request(**options):
        return bench.user.post("/v1/finetune?dry_run=true", json=REQUEST | {"model": str(model), "ranks": 8} | options)

    told = pattern("finetune_npu_memory", limit="64 GB", ranks=8, value=8)
    show_nodes(bench, npu_node("910B3"))
    assert re.search(told, "\n".join(request().json()["warnings"])), "NPUs of unknown size refuse nothing"
    show_nodes(bench, npu_node("910B3", devices=(DeviceStatus("npu", 0, memory_total=64 * 10**9),)))
    assert re.search(told, request().json()["errors"][0]["problem"])
    for options in ({"weight_sharding": 8}, {"lora": 8}, {"pipeline_parallel": 8}, {"device": "cpu"}):
        assert not has_code("\n".join(request(**options).json()["warnings"]), "finetune_npu_memory")


def test_only_a_job_that_is_short_of_memory_gets_accumulation_groups(bench, tmp_path, monkeypatch):
    monkeypatch.setattr(finetune, "run_isolated", lambda spec, files, hub, *_: run_preflight(spec, files, hub, 1))
    sizes = {"num_hidden_layers": 64, "hidden_size": 5120, "intermediate_size": 25600, "num_attention_heads": 64}
    model = write_model(tmp_path / "base", **sizes, num_key_value_heads=8, head_dim=128)
    large = {"model": str(model), "ranks": 256, "tensor_parallel": 8, "pipeline_parallel": 4, "device": "npu"}
    large |= {"global_batch_size": 1024, "micro_batch_size": 1, "overrides": ["params.parts=8"]}
    show_nodes(bench, npu_node("910B3"))

    def request(**options):
        answer = bench.user.post("/v1/finetune", json=REQUEST | large | options)
        assert answer.is_success, answer.text
        return answer.json()["spec"]["accumulation_group_size"], "\n".join(answer.json()["warnings"])

    size, warnings = request()
    assert size == 32
    assert has_code(warnings, "finetune_accumulation", value=32, before=10, after=4, each="3.9 GB")
    unchanged = (
        {"lora": 8},
        {"global_batch_size": 64},
        {"pipeline_parallel": 32},
        {"overrides": ["params.parts=8", "accumulation_group_size=1"]},
    )
    assert [request(**options)[0] for options in unchanged] == [1] * 4


@pytest.mark.parametrize(("before", "after"), [(CPU_NODE, npu_node("910B3")), (npu_node("910B3"), CPU_NODE)])
def test_a_retried_or_resumed_job_keeps_its_device_when_the_cluster_changes(bench, before, after):
    show_nodes(bench, before)
    options = {"global_batch_size": 32, "micro_batch_size": 8, "steps": 9}
    first = submit(bench, "key", **options)
    bench.save(job := first["id"])
    show_nodes(bench, after)
    assert get_device(submit(bench, **options)) != get_device(first)
    assert submit(bench, "key", **options)["id"] == job
    resumed = submit(bench, **options, overrides=[f"start_from.job={job}"])
    cloned = bench.user.post(f"/v1/jobs/{job}/clone", json={"start_from": {"job": job}}).json()
    assert get_device(resumed) == get_device(cloned) == get_device(first)
    moved = submit(bench, **options, overrides=[f"start_from.job={job}"], device="cpu", precision="fp16")
    assert get_device(moved) == (0, "fp16")


@pytest.mark.parametrize("size", [1, 4])
def test_a_retried_or_resumed_job_keeps_its_micro_batch_size(bench, monkeypatch, size):
    def request(most, key=None, **options):
        monkeypatch.setattr(finetune, "run_isolated", lambda *_: Report(max_micro_batch_size=most))
        body = REQUEST | {"global_batch_size": 32, "steps": 9} | options
        return bench.user.post("/v1/finetune", json=body, headers={"idempotency-key": key} if key else {}).json()

    show_nodes(bench, npu_node("910B3"))
    first = request(size, "key")
    for name in "shards", "shard_batch":  # for the checkpoint
        monkeypatch.setitem(SPEC, name, first["spec"][name])
    bench.save(job := first["id"])
    assert has_code("\n".join(first["warnings"]), "finetune_micro_batch") == (size > 1)
    assert request(2, "key")["id"] == job
    jobs = first, request(2, overrides=[f"start_from.job={job}"]), request(2)
    assert [each["spec"]["shard_batch"] for each in jobs] == [size, size, 2]


def test_a_local_dry_run_shows_the_choice_of_the_service(bench, tmp_path, monkeypatch):
    monkeypatch.setenv("MUSTER_HOME", str(tmp_path / "absent"))
    files = write_model(tmp_path / "base"), write_chats(tmp_path / "chats.jsonl")
    command = ["finetune", *map(str, files), "--ranks", "8", "--dry-run"]
    offline = json.loads(CliRunner().invoke(app, [*command, "--json"]).stdout)
    assert ("resources" in offline["spec"], offline["spec"]["global_batch_size"]) == (False, 8)
    assert has_code(offline["warnings"][-1], "finetune_cluster_unknown")
    show_nodes(bench, npu_node("910B3"))
    with client.Client("http://127.0.0.1", "") as sdk:
        sdk._http.close()
        sdk._http = bench.user
        monkeypatch.setattr(preview, "connect", lambda: sdk)
        output = CliRunner().invoke(app, command).output
        assert "micro_batch_size: 2" in CliRunner().invoke(app, [*command, "--batch-size", "16"]).output
    assert "npu: 1" in output
    assert "compute: bf16" in output
    assert has_code(output, "finetune_npus_chosen", precision="bf16")
    assert has_code(output, "finetune_batch_raised", batch=8)


def test_a_local_dry_run_recognizes_a_service_that_chooses_nothing(monkeypatch):
    def refuse():
        raise client.MusterError(422, "", [{"field": "preflight", "value": "false", "problem": "unknown parameter"}])

    monkeypatch.setattr(preview, "connect", refuse)
    request = FinetuneRequest(**REQUEST)
    resolved = preview._complete_spec(request, build_spec(request), [], client.Client.resolve_finetune)
    assert (resolved.spec, *map(kinds_in, resolved.warnings)) == (build_spec(request), {"finetune_service_old"})
