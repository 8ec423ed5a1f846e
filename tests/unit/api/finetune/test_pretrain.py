"""The dry run and the submission of pretraining jobs, through the CLI, the SDK and REST."""

import json
import re
from dataclasses import replace

import numpy as np
import pytest
import yaml
from typer.testing import CliRunner

from api import client
from api.cli.__main__ import app
from api.finetune import source_checks
from api.finetune.preflight import run_preflight
from api.finetune.source_checks import SourceAccess
from api.rest.routes import finetune as route
from tests.support.datasets.tiny_chat_model import CONFIG, create_weights, write_chats, write_model
from tests.support.datasets.tiny_corpus import END, write_source
from tests.support.messages import has_code, pattern
from tests.support.servers.s3_server import ACCESS_KEY, BUCKET, SECRET_KEY, run_moto
from tests.unit.api.finetune import test_finetune
from tests.unit.workers.tokens.corpora import write_output

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:You should not use the 'timeout' argument")]
sdk = test_finetune.sdk
SIZES = {"length": 10, "global_batch_size": 10, "validation_samples": 9}
FLAGS = "--length 10 --batch-size 10 --validation-samples 9"
MIXTURE = "small.json web code --source-weights web=3,code=1 --phase 4K:code=1 --tokens 8K"
KEYS = {"AWS_ACCESS_KEY_ID": ACCESS_KEY, "AWS_SECRET_ACCESS_KEY": SECRET_KEY}


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    folder = tmp_path_factory.mktemp("pretraining")
    base = write_model(folder / "base")
    write_source(folder / "web", base, 4)
    write_source(folder / "code", base, 1)
    other = write_model(folder / "other") / "tokenizer.json"
    other.write_text(other.read_text().replace('"!"', '"swap"').replace('"#"', '"!"').replace('"swap"', '"#"'))
    (folder / "small.json").write_text(json.dumps(CONFIG))
    np.save(folder / "wide.npy", np.arange(300))
    write_chats(folder / "chats.jsonl")
    return folder


@pytest.fixture(autouse=True)
def workspace(files, tmp_path, monkeypatch):
    monkeypatch.chdir(files)
    monkeypatch.setenv("MUSTER_HOME", str(tmp_path / "home"))
    for name in KEYS:
        monkeypatch.delenv(name, raising=False)


@pytest.fixture
def in_process(monkeypatch):
    """Run the service's check without a subprocess, which takes a second to start."""

    def check(spec, _files, hub, _box, is_one_machine, inherited, _is_legacy):
        return run_preflight(spec, {}, hub, None, SourceAccess(is_one_machine, inherited=inherited))

    monkeypatch.setattr(route, "run_isolated", check)


@pytest.fixture
def connected(sdk, in_process, monkeypatch):
    """Let the CLI reach the service."""
    for module in ("pretrain", "full.preview", "jobs", "sweeps"):
        monkeypatch.setattr(f"api.cli.{module}.connect", lambda: sdk)


def run(line):
    return CliRunner().invoke(app, line.split(), env={"COLUMNS": "200"})


def run_dry(line):
    return run(f"pretrain {FLAGS} {line} --dry-run")


def read_preview(line):
    result = run_dry(f"{line} --json")
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout)["preview"]


def list_codes(preview):
    return [note["parts"]["kind"] for note in preview["notes"]]


def test_the_dry_run_shows_each_sources_tokens_and_repetitions():
    output = run_dry(f"{MIXTURE} --phase 80steps:web=1").output
    lines = [" ".join(line.split()) for line in output.splitlines()]
    assert "web 4 4K 37.5% 3K 0.77" in lines  # 300 of 390 training samples
    assert "code 1 1K 62.5% 5K 5.56" in lines
    assert [line for line in lines if line.startswith("From step")] == [
        "From step 0 (0 tokens): code 25%, web 75%",
        "From step 40 (4K tokens): code 100%",
    ]
    assert f"The model has {sum(each.size for each in create_weights().values()):,} parameters." in lines
    assert has_code(output, "pretrain_steps", steps=80, tokens="8K")
    assert has_code(output, "pretrain_heavy_repetition", name="code", count="5.6")
    assert not has_code(output, "pretrain_heavy_repetition", name="web")
    assert has_code(output, "pretrain_phase_late", step=80)


def test_many_sources_get_a_short_and_timely_answer(monkeypatch):
    line = f"small.json {' '.join(f's{number}=code' for number in range(7))} --steps 700"
    overlaps = ["tokens_sources_overlap", "tokens_overlap_skipped"] * 5
    assert list_codes(read_preview(line)) == [*overlaps, *["pretrain_heavy_repetition"] * 5, "pretrain_more_notes"]
    monkeypatch.setattr(source_checks, "READ_SECONDS", -1)
    assert list_codes(read_preview(line)) == ["pretrain_sources_late"]


def test_the_sources_determine_a_missing_vocabulary_size():
    plans = [
        read_preview(f"small.json web --steps 9 --set params.config.vocab_size={size}")["plan"] for size in ("", 384)
    ]
    assert plans[0] == plans[1]


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("absent.json web", pattern("pretrain_config_unreadable")),
        ("web/manifest.json web", pattern("pretrain_config_untyped")),
        ("small.json", pattern("pretrain_sources_invalid")),
        ("small.json x=wbe", pattern("pretrain_in_source", name="x", why=pattern("tokens_not_found"))),
        ("small.json chats.jsonl", pattern("tokens_other_files")),
        ("small.json s3://b", pattern("tokens_location")),
        ("small.json code --validation-samples 99", pattern("tokens_all_held_out")),
        ("small.json web --end-token 7", pattern("tokens_end_differs")),
        ("small.json web code --weights web=1,code=1e-9", pattern("mixture_small_share")),
        ("small.json web --tokenizer other", pattern("source_other_tokenizer")),
        ("other web", pattern("source_other_tokenizer")),
        ("other web --from-scratch", pattern("source_other_tokenizer")),
        ("small.json web --set params.config.vocab_size=100", pattern("vocabulary_too_small")),
        ("small.json wide.npy --no-mask-documents", pattern("pretrain_token_too_high", token=299)),
        ("base wide.npy --no-mask-documents", pattern("pretrain_token_too_high", size=257)),
        ("small.json web --set params.config.model_type=gpt2", "model_type is 'gpt2'"),
        ("small.json web --lora 8", "--lora is 8"),
        ("small.json web --set params.lora=8", "params.lora is 8"),
        ("small.json web --phase web=1", "--phase has 'web=1'"),
        ("small.json web --warmup soon", "--warmup has 'soon'"),
        ("small.json wide.npy", "--end-token.*--no-mask-documents"),
        ("small.json web --tensor-parallel 2", "--tensor-parallel is 2, but parts is 1"),
        ("small.json web --keep-best --validation-samples 0", pattern("finetune_no_validation")),
        ("small.json web --template chatml", pattern("finetune_only_option", name="--template")),
    ],
)
def test_a_mistake_is_refused_before_submission(line, message):
    result = run_dry(f"{line} --steps 9")
    assert (result.exit_code, bool(re.search(message, result.output))) == (3, True), result.output


def test_the_services_refusal_names_the_flag(connected):
    result = run(f"pretrain {FLAGS} small.json web --steps 9 --adam-beta1 2")
    assert (result.exit_code, "(422): --adam-beta1 is 2" in result.output) == (3, True), result.output


@pytest.mark.parametrize(("context", "codes"), [(9, ["pretrain_beyond_context"]), (10, [])])
def test_a_length_beyond_a_pretrained_models_context_is_noted(context, codes):
    assert (
        list_codes(read_preview(f"base web --steps 9 --set params.config.max_position_embeddings={context}")) == codes
    )


def test_a_model_that_no_npu_holds_is_named_with_its_sharding():
    sizes = " ".join(f"--set params.config.{item}" for item in ("hidden_size=32768", "num_hidden_layers=2"))
    assert has_code(run_dry(f"small.json web --steps 9 --device npu {sizes}").output, "pretrain_npu_memory", value=8)


def test_fine_tuning_points_to_pretraining(bench):
    for line in ("small.json web=/absent --tokens 1B", "base chats.jsonl --objective pretrain --dry-run"):
        assert has_code(run(f"finetune {line}").output, "pretrain_only_option")
    for options in ({"sources": ["/a"]}, {"objective": "pretrain"}):
        refused = bench.user.post("/v1/finetune", json={"model": "m", "data": ["/d.txt"], **options})
        assert (refused.status_code, has_code(refused.json()["detail"], "pretrain_only_option")) == (422, True)


def test_only_the_users_own_keys_open_a_source_in_s3(sdk, bench, in_process, monkeypatch):
    with run_moto() as server:
        endpoint = server.config().endpoint
        source = f"s3://{BUCKET}/zh"
        write_output(
            source, [[[*range(199), END]]], KEYS | {"AWS_ENDPOINT_URL": endpoint}, vocab_size=257, end_token=END
        )
        line = f"small.json {source} --steps 2 --s3-endpoint {endpoint}"
        assert list_codes(read_preview(line)) == ["pretrain_sources_secret"]
        for name, value in KEYS.items():
            monkeypatch.setenv(name, value)
        assert read_preview(line)["plan"]["sources"][0]["repetitions"] == 2
        options = {"steps": 2, "s3_endpoint": endpoint, "dry_run": True, **SIZES}
        with pytest.raises(client.MusterError, match=pattern("secret_unknown", name="AWS_ACCESS_KEY_ID")):
            sdk.pretrain(CONFIG, source, **options)
        public = sdk.pretrain(CONFIG, source, overrides=["environment.AWS_SKIP_SIGNATURE=true"], **options)
        assert list_codes(public["preview"]) == ["pretrain_sources_secret"], "the service contacts no store"


def test_the_service_submits_what_the_dry_run_shows_once(sdk, bench):
    shown = json.loads(run_dry(f"{MIXTURE} --json").stdout)
    options = {"weights": {"web": 3, "code": 1}, "phases": {"4K": {"code": 1}}, "tokens": 8000, **SIZES}
    body = client.locate_pretraining("small.json", ["web", "code"], options)
    done, again = (
        bench.user.post("/v1/pretrain", json=body, headers={"Idempotency-Key": "k"}).json() for _ in range(2)
    )
    spec = sdk.job(done["id"])["spec"]
    assert (spec["params"], done["preview"], again["id"]) == (shown["spec"]["params"], shown["preview"], done["id"])
    assert (spec["steps"], spec["checkpoint"]["keep_at"], spec["budgets"]["NODE_LOST"]) == (80, [64], None)
    assert any(has_code(text, "pretrain_heavy_repetition") for text in done["warnings"])
    for notes in ("\n".join(each["warnings"]) for each in (shown, done)):
        assert has_code(notes, "pretrain_checkpoint_count", count=4, kept=1)
        assert has_code(notes, "pretrain_checkpoint_size", total="121 kB", size="30.3 kB"), "2,528 parameters"


def test_a_cluster_leaves_a_path_that_only_its_nodes_have_to_the_job(bench, connected):
    line = "small.json web far=/nodes/only --steps 10"
    assert has_code(run_dry(line).output, "tokens_not_found")
    bench.app.state.backend = replace(bench.app.state.backend, is_one_machine=False)
    preview = read_preview(f"{line} --weights web=1,far=3")
    far = {"name": "far", "files": None, "tokens": None, "share": 0.75, "tokens_used": 750, "repetitions": None}
    assert (preview["plan"]["sources"][1], list_codes(preview)) == (far | {"sample": None}, ["pretrain_sources_unseen"])
    assert re.search(r"\nweb +4 +4K +\? +\? +\?", run_dry(line).output), "the shares depend on both sizes"


def test_the_services_subprocess_knows_that_nodes_may_see_more(sdk, bench):
    bench.app.state.backend = replace(bench.app.state.backend, is_one_machine=False)
    done = sdk.pretrain(CONFIG, "/nodes/only", steps=1, dry_run=True)
    assert list_codes(done["preview"]) == ["pretrain_sources_unseen"]


def test_the_job_can_be_copied_cloned_and_swept(sdk, connected, files, tmp_path):
    (tmp_path / "prompts.txt").write_text("Once\n")
    submitted = run(f"pretrain {FLAGS} {MIXTURE} --eval-prompts {tmp_path}/prompts.txt --detach")
    assert submitted.exit_code == 0, submitted.output
    job = submitted.stdout.strip()
    spec = sdk.job(job)["spec"]
    assert list(spec["data"]) == [spec["params"].pop("eval_prompts")]
    clone = json.loads(run(f"clone {job} --set params.weights.web=1 --dry-run --json").stdout)
    assert clone["spec"]["params"]["weights"] == {"web": 1, "code": 1}

    run(f"example finetune {tmp_path}/copy")
    (tmp_path / "copy" / "job.yaml").write_text(run_dry(MIXTURE).stdout.partition("\nThe model has")[0])
    copied = json.loads(run(f"submit {tmp_path}/copy --dry-run --json").stdout)["spec"]
    assert copied | {"bundle": spec["bundle"], "data": spec["data"]} == spec

    options = {"model": "../small.json", "sources": ["../web"], "steps": 9, **SIZES}
    (files / "sweeps").mkdir()
    (files / "sweeps" / "lr.yaml").write_text(yaml.safe_dump({"pretrain": options}))
    assert "2 trials, 18 steps" in run("sweep submit sweeps/lr.yaml params.learning_rate=1e-3,2e-3 --dry-run").output


def test_a_resumed_job_may_change_its_mixture_and_schedule(bench, sdk, in_process):
    done = sdk.pretrain("small.json", "web", steps=9, length=10, global_batch_size=32, micro_batch_size=8)
    bench.save(done["id"])

    def list_refused(**changes):
        body = {"start_from": {"job": done["id"]}, "params": done["spec"]["params"] | changes}
        answer = bench.user.post(f"/v1/jobs/{done['id']}/clone?dry_run=true", json=body).json()
        return [error["field"] for error in answer.get("errors", [])]

    sources = done["spec"]["params"]["sources"] | {"code": "/code"}
    assert list_refused(sources=sources, phases={"4": {"code": 1}}, cooldown=3) == []
    assert list_refused(length=20, mask_documents=False) == ["params.length", "params.mask_documents"]
    assert list_refused(objective="sft", sources=None, data="/a.txt") == ["params.objective"]
