"""The recipe on the CPU kernels: compared with transformers, TRL and plain MindSpore, and across CPUs and layouts."""

import json
import shutil
from dataclasses import replace

import pytest
from safetensors.numpy import load_file

from tests.numerics.finetune import grpo_gradients as gradients
from tests.numerics.finetune import rollouts
from tests.numerics.finetune.draws import make_draw, select_covering_seeds
from tests.numerics.finetune.preferences import list_pairs
from tests.numerics.recipes.kernel_jobs import (
    BF16,
    BF16_HASHES,
    HASHES,
    JOINT,
    WIDE,
    describe_job,
    pause_job,
    resume_job,
    train_job,
)
from tests.numerics.recipes.recipe_runs import measure_errors, start_reference, train_with_disruptions
from tests.numerics.recipes.rollout_runs import LAYOUTS, run_undisturbed
from tests.support.ranks.forked import run_module
from tests.support.ranks.runs import train
from tests.support.selection.sampling import draw_seeds, session_seed
from workers.common.messages.reason import kinds_in
from workers.common.wire.devices import KERNEL_TARGET_VARIABLE
from workers.kernels.library import list_targets
from workers.recipes.finetune import FOLDER as RECIPE
from workers.tools.tiny_model import CONFIG, write_tiled_model

pytestmark = pytest.mark.mindspore
TOLERANCE = 1e-3
"""As in test_families.py. Draws have about 1e-5, but transformers itself is further from float64 in a few."""
LOG_JOINT_PASSES = """
from workers.compute.engine import passes
def log_and_join(count, *arguments, join=passes.running_jointly):
    with open({path!r}, "a") as file:
        file.write(f"{{count}} ")
    return join(count, *arguments)
passes.running_jointly = log_and_join
"""
SMALL_CHUNKS_OF_UNDEFINED_MEMORY = """
import numpy as np
from workers.compute.operators.kernels import fusion, head, layers, products, tape
head.MAX_LOGITS = head.MIN_CHUNK_TOKENS = 7
fusion.MAX_FUSED_ELEMENTS = 0
assert tape.probe_addresses()
tape.probe_addresses = lambda: False
def allocate(shape, like, allocate=tape.allocate, rng=np.random.default_rng()):
    value, memory = allocate(shape, like)
    memory[...] = rng.random()
    return value, memory
head.allocate = layers.allocate = products.allocate = tape.allocate = allocate
"""
LOG_SHORTCUTS = """
import numpy as np
from workers.compute.engine import accumulation
from workers.compute.operators.kernels import fusion, products
def watch(owner, name, describe):
    def call(*arguments, original=getattr(owner, name)):
        result = original(*arguments)
        with open({path!r}, "a") as file:
            file.write(describe(*arguments) + " ")
        return result
    setattr(owner, name, call)
watch(fusion.Fusion, "backward", lambda *_: "fused")
watch(accumulation, "_copy_to", lambda _, tops, value: "in-place" * np.shares_memory(tops[0], value))
watch(products.RowSelection, "__init__", lambda rows, _: "shared" * bool(rows.copies))
watch(products.RowSelection, "__init__", lambda rows, _: "skipped" * bool(rows.unneeded))
"""
SELECT_ALL_TOKENS = """
from workers.program import Context
Context._allow_token_selection = lambda *_: None
"""
OVERRIDE_PRECISION = """
def build(ctx, build=build):
    from mindspore import float32
    program = build(ctx)
    for cell in program.network, program.loss:
        cell.to_float(float32)
    return program
"""
HIDE_KERNELS = """
import sys
if "conformance" in sys.argv[0]:
    sys.modules["workers.compute.operators.kernels.operators"] = None
"""
OLD_CPU = {"ONEDNN_MAX_CPU_ISA": "SSE41", "OPENBLAS_CORETYPE": "Nehalem"}
OLD_CPU |= {"NPY_DISABLE_CPU_FEATURES": "AVX2 FMA3 AVX512F AVX512CD AVX512_SKX"}
ONLY_BLOCKS = "\nfrom workers.conformance import budget\nbudget.MAX_PASS_BYTES = 0\n"


def extend_recipe(folder, code):
    copy = shutil.copytree(RECIPE, folder / "code", ignore=shutil.ignore_patterns("__pycache__"))
    with (copy / "program.py").open("a") as file:
        file.write(code)
    return copy


def list_values(run, name):
    return [*{record.step: record.value for record in run.records if record.name == name}.values()]


@pytest.fixture(scope="module")
def reference():
    with start_reference() as call:
        yield call


def check_draw(reference, seed, folder):
    draw = make_draw(seed)
    errors = measure_errors(reference, replace(draw, params=draw.params | {"kernels": 1}), folder, TOLERANCE)
    assert not {name: error for name, error in errors.items() if not error <= TOLERANCE}, draw


@draw_seeds(select_covering_seeds(session_seed(), 4))
def test_draws_match_transformers(reference, tmp_path, seed):
    check_draw(reference, seed, tmp_path)


@pytest.mark.endurance
@draw_seeds(range(session_seed(), session_seed() + 96))
def test_many_draws_match_transformers(reference, tmp_path, seed):
    check_draw(reference, seed, tmp_path)


@pytest.mark.parametrize("name", JOINT)
def test_joint_passes_and_separate_passes_on_another_target_give_the_recorded_hash(tmp_path, name):
    code = extend_recipe(tmp_path, LOG_JOINT_PASSES.format(path=str(log := tmp_path / "passes")))
    joint = train_job(name, tmp_path / "joint", code=code)
    assert joint.result.weights_sha256 == HASHES[name]
    assert max(map(int, log.read_text().split())) >= 4
    assert joint.reports[0].numeric_class["device"] == "CPU of any model"
    log.unlink()
    other = {"environment": {KERNEL_TARGET_VARIABLE: list_targets()[:2][-1]}, "threads": 3, "layout": {"stages": 2}}
    separate = train_job(name, tmp_path / "separate", 2, code, **other)
    assert set(log.read_text().split()) == {"1"}
    assert (separate.result.weights_sha256, separate.result.ledger) == (HASHES[name], joint.result.ledger)
    assert list_values(separate, "loss") == list_values(joint, "loss")
    assert separate.reports[0].probe == joint.reports[0].probe


@pytest.mark.sample(3)
@pytest.mark.parametrize("name", [name for name in HASHES if name not in JOINT])
def test_other_objectives_and_layers_give_the_recorded_hash_without_vector_instructions(tmp_path, name):
    """The hashes were recorded with AVX-512, so this fails for a function of oneDNN or NumPy."""
    code = extend_recipe(tmp_path, LOG_JOINT_PASSES.format(path=str(log := tmp_path / "passes")))
    run = train_job(name, tmp_path, code=code, environment=OLD_CPU | {KERNEL_TARGET_VARIABLE: list_targets()[-1]})
    assert run.result.weights_sha256 == HASHES[name]
    assert run.reports[0].numeric_class["device"] == "CPU of any model"
    assert not log.exists() or set(log.read_text().split()) == {"1"}


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("name", "target", "ranks", "fields"),
    [
        ("LoRA", 1, 2, {"layout": {"stages": 2}, "threads": 3}),
        ("full", 0, 1, {"conformance": "on"}),
        ("pretraining", 0, 2, {"layout": {"optimizer": 2}, "recompute": "all"}),
        ("DPO", 2, 1, {}),
        ("GRPO", 1, 1, {}),
        ("GRPO with latent attention", 0, 2, {}),
        ("distillation", 0, 2, {"layout": {"tensor": 2}}),
        ("pretraining with experts", 1, 1, {"execution": "eager"}),
        ("pretraining with DeltaNet", 2, 1, {}),
    ],
    ids=BF16_HASHES,
)
def test_bf16_gives_the_recorded_hash_on_any_target_and_layout(tmp_path, name, target, ranks, fields):
    environment = {KERNEL_TARGET_VARIABLE: list_targets()[: target + 1][-1]}
    run = train_job(name, tmp_path, ranks, environment=environment, **BF16, **fields)
    assert run.result.weights_sha256 == BF16_HASHES[name]
    assert run.reports[0].numeric_class["device"] == "CPU of any model"
    assert not any(list_values(run, "sampler_mismatch"))
    assert "conformance" not in fields or run.result.conformance[0].outcome == "passed"


def test_to_float_keeps_the_head_experts_adapters_and_decoding_in_fp32(tmp_path):
    name = "GRPO with latent attention"
    run = train_job(name, tmp_path, code=extend_recipe(tmp_path, OVERRIDE_PRECISION), **BF16)
    assert run.result.weights_sha256 == HASHES[name]


@pytest.mark.parametrize("name", ["LoRA", "pretraining"], ids=["frozen table", "trained table"])
def test_chunks_of_logits_unfused_layers_and_the_contents_of_new_memory_change_no_result(tmp_path, name):
    code = extend_recipe(tmp_path, SMALL_CHUNKS_OF_UNDEFINED_MEMORY)
    assert train_job(name, tmp_path, code=code).result.weights_sha256 == HASHES[name]


def test_joint_passes_take_every_shortcut(tmp_path):
    code = extend_recipe(tmp_path, LOG_SHORTCUTS.format(path=str(log := tmp_path / "log")))
    train_job("LoRA", tmp_path, code=code, steps=1)
    assert set(log.read_text().split()) == {"fused", "in-place", "shared", "skipped"}


@pytest.mark.sample(1)
@pytest.mark.parametrize("model", ["qwen3", "qwen3_5_text"])
@pytest.mark.parametrize("objective", ["dpo", "grpo"])
def test_skipping_padding_and_repeated_prompts_changes_no_result(tmp_path, objective, model):
    params = {"kernels": 1, "lora": 3, "lora_targets": "all-linear"} if model == "qwen3_5_text" else {"kernels": 1}
    spec = rollouts.describe_job(tmp_path, model, params | {"kl_beta": 0.1}, steps=2)
    if objective == "dpo":
        (data := tmp_path / "pairs.jsonl").write_text("".join(f"{json.dumps(each)}\n" for each in list_pairs()))
        params |= {"objective": "dpo", "model": spec["params"]["model"], "data": str(data), "validation": 0}
        spec |= {"params": params, "shards": 2, "shard_batch": 2, "eval_on_start": False}
    variants = {"some": LOG_SHORTCUTS.format(path=str(log := tmp_path / "log")), "all": SELECT_ALL_TOKENS}
    some, every = (
        train(extend_recipe(tmp_path / name, code), 1, tmp_path / name, **spec) for name, code in variants.items()
    )
    assert {"shared", "skipped"} <= set(log.read_text().split())
    assert list_values(some, "gradient_norm") == list_values(every, "gradient_norm")
    assert some.result.weights_sha256 == every.result.weights_sha256


def test_a_job_resumes_on_the_slowest_target_and_on_more_ranks(tmp_path):
    pause_job("full", tmp_path)
    assert resume_job("full", tmp_path, 3, environment={KERNEL_TARGET_VARIABLE: list_targets()[-1]}) == HASHES["full"]


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    "params", [{"lora_dropout": 0.2}, {"model": str(rollouts.FOLDER / "glm4")}], ids=["dropout", "glm4"]
)
def test_micro_batches_that_would_affect_each_other_keep_their_own_passes(tmp_path, params):
    spec = describe_job("LoRA", tmp_path, **params) | {"shards": 2}
    one, two = (train(RECIPE, ranks, tmp_path / str(ranks), **spec) for ranks in (1, 2))
    assert list_values(one, "gradient_norm") == list_values(two, "gradient_norm"), "Adam hides most last bits"
    assert one.result.weights_sha256 == two.result.weights_sha256


def test_layout_changes_and_a_lost_rank_keep_the_hash(tmp_path):
    spec = describe_job("LoRA", tmp_path, parts=2) | {"steps": 12, "shards": 2, "recompute": "all"}
    assert train_with_disruptions(tmp_path / "two", spec) == train(RECIPE, 1, tmp_path, **spec).result.weights_sha256


def test_the_memory_estimate_sees_the_activations_and_limits_joint_passes(tmp_path):
    spec = json.dumps(describe_job("pretraining", tmp_path))
    found = json.loads(
        run_module("tests.numerics.recipes.kernel_memory", spec, "tokens", folder=tmp_path).splitlines()[-1]
    )
    gate_up_and_product = 4 * 99 * 3 * WIDE["intermediate_size"]
    assert gate_up_and_product < found["saved"]["layers.1"] < 2 * gate_up_and_product
    assert found["tokens"] == [99, 198, 396, 792, 1024]


def test_the_memory_estimate_counts_mixed_lengths(tmp_path):
    """A record of 560 tokens has its MLP in the pool, and one of 500 on the heap. RSS grows by 2.35 MB per layer."""
    model = write_tiled_model(tmp_path / "model", CONFIG | {"hidden_size": 256, "intermediate_size": 512})

    def measure_layer(*lengths):
        (data := tmp_path / f"{lengths}.jsonl").write_text("".join(f'{{"input_ids": {[7] * n}}}\n' for n in lengths))
        params = {"model": str(model), "data": str(data), "kernels": 1, "lora": 8, "validation": 0}
        found = run_module("tests.numerics.recipes.kernel_memory", json.dumps({"params": params}), folder=tmp_path)
        return json.loads(found.splitlines()[-1])["saved"]["layers.1"]

    assert measure_layer(560, 500) - measure_layer(560, 555) == pytest.approx(2.35e6, rel=0.1)


def test_the_memory_estimate_counts_all_logits_but_no_activations_of_frozen_layers(tmp_path):
    """A chunk of 279 tokens has 67 MB of logits. A record that fits it keeps them beside the table's gradient."""
    model = write_tiled_model(tmp_path / "model", CONFIG | {"hidden_size": 64, "vocab_size": 60000})

    def measure(lengths, labels, **options):
        records = ({"input_ids": [7] * n, "labels": [-100] * (n - labels) + [7] * labels} for n in lengths)
        (data := tmp_path / f"{lengths}{labels}.jsonl").write_text("\n".join(map(json.dumps, records)))
        params = {"model": str(model), "data": str(data), "kernels": 1, "validation": 0} | options
        found = run_module("tests.numerics.recipes.kernel_memory", json.dumps({"params": params}), folder=tmp_path)
        return json.loads(found.splitlines()[-1])

    equal = measure((400, 400), 390)
    mixed = measure((400, 270), 2)
    assert mixed["resident"] == pytest.approx(equal["resident"], abs=20e6)
    assert mixed["saved"]["<loss>"] - equal["saved"]["<loss>"] == pytest.approx(4 * 60000 * 64, rel=0.05)
    assert measure((400, 270), 2, frozen_layers=1)["saved"]["layers.0"] == 4 * 400 * 64


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("name", "code"),
    [("LoRA", ""), ("full", ONLY_BLOCKS), ("pretraining with DeltaNet", "")],
    ids=["passes", "blocks", "DeltaNet"],
)
def test_the_conformance_check_compares_the_kernels_with_plain_mindspore(tmp_path, name, code):
    result = train_job(name, tmp_path, code=extend_recipe(tmp_path, code + HIDE_KERNELS), conformance="on").result
    [verdict] = result.conformance
    assert verdict.outcome == "passed", verdict.text
    assert ("conformance_passed_blocks" in kinds_in(verdict.reason)) == bool(code)
    assert result.weights_sha256 == HASHES[name]


@pytest.mark.sample(1)
@pytest.mark.parametrize("case", gradients.FIXTURE_CASES)
def test_grpo_gradients_match_trl(tmp_path, case, monkeypatch):
    model, params = gradients.CASES[case]
    monkeypatch.setitem(gradients.CASES, case, (model, params | {"kernels": 1}))
    found = gradients.compute_gradients(tmp_path, case)
    whole, worst = gradients.measure_errors(found, load_file(gradients.locate_fixture(case)))
    assert whole < 2 * gradients.TOLERANCE, "TRL rounds differently, which gives 1.2e-5 with a reference model"
    assert worst < gradients.TENSOR_TOLERANCE


@pytest.mark.sample(2)
@pytest.mark.parametrize("model", rollouts.FAMILIES)
def test_the_sampler_has_exactly_the_probabilities_of_training(tmp_path, model):
    prompts = [[{"role": "user", "content": "a long one? " * 25}], *rollouts.PROMPTS[:3]]
    params = {"kernels": 1, "max_completion_length": 30, "config": {"max_position_embeddings": 512}}
    params |= {"lora": 3, "lora_targets": "all-linear"} if rollouts.FAMILIES.index(model) % 2 else {}
    run = train(RECIPE, 1, tmp_path, **rollouts.describe_job(tmp_path, model, params, prompts, steps=2))
    assert list_values(run, "sampler_mismatch") == [0, 0]


@pytest.mark.sample(1, group="rollouts across layouts and faults")
@pytest.mark.parametrize("name", [*LAYOUTS][1:])
def test_rollouts_are_bitwise_identical_in_any_layout(tmp_path, name):
    fields = rollouts.describe_job(tmp_path, "qwen3", {"kernels": 1, "lora": 3, "parts": 2, "kl_beta": 0.1}, steps=3)
    ranks, layout = LAYOUTS[name]
    expected = run_undisturbed(fields, 1, tmp_path / "one")
    assert run_undisturbed(fields | {"layout": layout}, ranks, tmp_path / "several") == expected
