"""The recipe's dense models on MindSpore's Ascend plugin and the CANN emulator, compared with the CPU in fp32."""

import json
import pickle
from functools import cache
from itertools import product

import numpy as np
import pytest
from safetensors.numpy import save_file

from tests.cann.kernels.attention_tiling import Problem, tile_forward, tile_gradient
from tests.cann.node import create_node
from tests.cann.worker import Worker
from tests.numerics.devices import device_caches
from tests.numerics.devices.device_rollouts import describe_batch, run_doctor_cases, run_rollouts, sample_on_both
from tests.numerics.devices.fused_kernels import SELECTIONS, select_kernel
from tests.numerics.finetune import deepseek, pretraining
from tests.numerics.finetune.distillation import write_teacher
from tests.numerics.finetune.preferences import FOLDER, list_pairs, write_model
from tests.numerics.finetune.rollouts import FAMILIES
from tests.numerics.recipes.recipe_micro_batch import (
    RECIPE,
    check_operators,
    compare_cast_copies,
    measure_attention,
    measure_loss,
    run_micro_batch,
    start_runtime,
    update_buffers,
)
from tests.support.messages import has_code
from tests.support.ranks.forked import run_module
from tests.support.ranks.runs import list_selected, train

pytestmark = pytest.mark.mindspore
SIZES = {"hidden_size": 32, "head_dim": 16, "intermediate_size": 64, "num_attention_heads": 4, "num_key_value_heads": 2}
"""Within the limits of all fused kernels, unlike the sizes of the fixtures."""
PLAIN_ROPE = {"rope_type": "default", "rope_theta": 50.0}
SCRATCH_MODELS = {
    "llama": {},  # biases and a tied head
    "mistral": {},  # a sliding window
    "qwen2": {"num_key_value_heads": 4},  # the queries and the keys have the same shape
    "qwen3-sliding": {},
    "gemma3_text": {},
    "qwen3_5_text": {"layer_types": ["full_attention"] * 2, "rope_parameters": PLAIN_ROPE},  # partial RoPE, and gates
}
CASES = *SCRATCH_MODELS, "lora", "dpo-lora", "dpo-full", "unfused", "masked", "unmasked", "masked-hybrid"
CASES += "predicting", "joined", "joined-hybrid"
LATENT = {"head_dim": 6, "qk_rope_head_dim": 6, "qk_nope_head_dim": 10, "v_head_dim": 12, "num_key_value_heads": 4}
ALL_EXPERTS = {"moe_intermediate_size": 32, "num_experts_per_tok": 6, "topk_group": 3}
"""Otherwise, bf16 would decide near ties differently."""
TOLERANCES = {"fp32": 1e-4, "bf16": 0.05, "fp16": 0.01}
TYPES = {"fp32": "float32", "bf16": "bfloat16", "fp16": "float16"}
ALWAYS_RUN = ("lora", "bf16"), ("dpo-full", "bf16"), ("gemma3_text", "bf16"), ("llama", "fp32"), ("qwen2", "fp32")
ALWAYS_RUN += ("masked", "bf16"), ("masked-hybrid", "fp32"), ("joined", "bf16"), ("joined-hybrid", "fp32")
COMPILED_CASES = ("qwen2",)
"""The CPU compiles these, because MindSpore's compiler can confuse two calls of a cell that have the same shapes."""
ALL_LINEAR = {"lora": 3, "lora_targets": "all-linear"}
WHOLE_ATTENTION = {"model": str(FOLDER / "glm4_moe"), "config": {}, "parts": 3}
"""More partitions than key-value heads. Attention gets a gradient from each sum after it, and from the residual."""
KERNELS = "attention", "cross_entropy", "rms_norm", "rotary", "swiglu"
FORWARD = "aclnnFlashAttentionVarLenScore"
GRADIENT = "aclnnFlashAttentionUnpaddingScoreGrad"
FUSED_KERNELS = {
    "attention": (FORWARD, GRADIENT),
    "masked attention": ("aclnnFlashAttentionScore", "aclnnFlashAttentionScoreGrad"),
    "cache_attention": ("aclnnFlashAttentionScore",),
    "rms_norm": ("aclnnRmsNorm", "aclnnRmsNormGrad"),
    "rotary": ("aclnnRotaryPositionEmbedding", "aclnnRotaryPositionEmbeddingGrad"),
    "swiglu": ("aclnnSwiGlu", "aclnnSwiGluGrad"),
    "geglu": ("aclnnGeluV2", "aclnnGeluBackwardV2"),
    "cross_entropy": ("aclnnCrossEntropyLoss", "aclnnCrossEntropyLossGrad"),
    "grouped_matmul": ("aclnnGroupedMatmulV4/SplitM", "aclnnGroupedMatmulV4/SplitK"),
    "token_permutation": tuple(f"aclnnMoeToken{x}{y}" for x in ("Permute", "Unpermute") for y in ("", "Grad")),
    "joined_swiglu": ("aclnnSwiGlu", "aclnnSwiGluGrad"),
    "adamw": ("aclnnApplyAdamWV2",),
}


def read_config(model):
    return json.loads((FOLDER / model / "config.json").read_bytes()) | SIZES | {"initializer_range": 0.1}


def write_qwen3(parent):
    """Write a Qwen3 of SIZES in bf16, with a tokenizer."""
    import mindspore  # noqa: F401 - registers bfloat16 with NumPy

    folder = write_model("qwen3", parent)
    config = read_config("qwen3") | {"tie_word_embeddings": False}
    matrices = {"q": (64, 32), "k": (32, 32), "v": (32, 32), "o": (32, 64)}
    layer = {f"self_attn.{name}_proj": shape for name, shape in matrices.items()}
    layer |= {"mlp.gate_proj": (64, 32), "mlp.up_proj": (64, 32), "mlp.down_proj": (32, 64)}
    layer |= {"self_attn.q_norm": 16, "self_attn.k_norm": 16, "input_layernorm": 32, "post_attention_layernorm": 32}
    shapes = {f"model.layers.{index}.{name}": shape for index in range(2) for name, shape in layer.items()}
    shapes |= {"model.embed_tokens": (37, 32), "lm_head": (37, 32), "model.norm": 32}
    rng = np.random.default_rng(0)
    weights = {f"{name}.weight": rng.normal("norm" in name, 0.1, shape) for name, shape in shapes.items()}
    save_file(
        {name: each.astype(np.float32).astype("bfloat16") for name, each in weights.items()},
        folder / "model.safetensors",
    )
    (folder / "config.json").write_text(json.dumps(config))
    return folder


@pytest.fixture(scope="module")
def describe(tmp_path_factory):
    """Returns a case's spec. The two samples of its micro-batch have several documents, and padding."""
    folder = tmp_path_factory.mktemp("recipe")
    model = str(write_qwen3(folder))
    rng = np.random.default_rng(0)
    documents = [{"input_ids": rng.integers(0, 37, size).tolist()} for size in (30, 2, 12, 21, 9, 14)]
    uneven = [{"input_ids": rng.integers(0, 37, size).tolist()} for size in (51, 9, 70)]
    for name, records in ("tokens", documents), ("uneven", uneven), ("pairs", list_pairs()):
        (folder / f"{name}.jsonl").write_text("".join(f"{json.dumps(each)}\n" for each in records))
    packed = {"data": str(folder / "tokens.jsonl"), "length": 48, "pack": True}
    pairs = {"model": model, "data": str(folder / "pairs.jsonl"), "objective": "dpo"}
    params = {name: packed | {"model": None, "config": read_config(name) | x} for name, x in SCRATCH_MODELS.items()}
    params["lora"] = packed | {"model": model, "lora": 8}
    params["lora-one-layer"] = params["lora"] | {"config": {"num_hidden_layers": 1}}
    params["dpo-lora"] = pairs | {"lora": 4, "lora_targets": "all-linear", "parts": 2}
    params["dpo-full"] = pairs
    params["unfused"] = packed | {"model": str(FOLDER / "qwen3-sliding"), "parts": 2}
    joined = {"data": str(folder / "uneven.jsonl"), "padding_free": True}  # the CPU pads them
    params["joined"] = joined | {"model": None, "config": read_config("qwen3-sliding")}
    params["joined-hybrid"] = joined | {"model": str(FOLDER / "qwen3_5_moe")}
    params = {name: each | {"validation": 0} for name, each in params.items()}
    np.save(folder / "corpus.npy", pretraining.draw_tokens())
    corpus = {"objective": "pretrain", "sources": {"all": str(folder / "corpus.npy")}, "validation_samples": 0}
    corpus |= {"length": pretraining.LENGTH, "end_token": pretraining.END_TOKEN}
    params["masked"] = corpus | {"model": model, "z_loss": 0.1, "check_tokens": False}  # no special end token
    params["unmasked"] = params["masked"] | {"mask_documents": False}
    params["masked-hybrid"] = corpus | {"model": str(FOLDER / "qwen3_5_moe")}
    config = read_config("deepseek_v3") | LATENT | ALL_EXPERTS | {"num_nextn_predict_layers": 1}
    params["predicting"] = corpus | {"config": config}

    def describe_case(case, compute=None):
        spec = {"params": params[case], "shards": 1, "shard_batch": 2, "eval_on_start": False}
        spec |= {"shuffle": not {"sources", "padding_free"} & {*params[case]}}  # their first samples matter
        if compute is None:
            return spec | {"execution": "blocks" if case in COMPILED_CASES else "eager"}
        scaling = {"loss_scale": 1} if compute == "fp16" else {}
        return spec | {"resources": {"npu": 1}, "precision": {"compute": compute} | scaling}

    return describe_case


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    return create_node(tmp_path_factory.mktemp("node"))


@pytest.fixture(scope="module")
def worker(node):
    """Building a program changes MindSpore's settings, so these tests do not share the `npu` fixture's process."""
    worker = Worker(node)
    worker.call(start_runtime)
    yield worker
    worker.close()


@pytest.fixture(scope="module")
def run_on_npu(worker, describe):
    return cache(lambda case, compute: worker.call(run_micro_batch, describe(case, compute)))


@pytest.fixture(scope="module")
def expected(request, describe, tmp_path_factory):
    cases = [case for case in CASES if case in list_selected(request, "expected")]
    folder = tmp_path_factory.mktemp("cpu")
    run_module("tests.numerics.recipes.recipe_micro_batch", json.dumps([*map(describe, cases)]), folder=folder)
    return dict(zip(cases, pickle.loads((folder / "results.pickle").read_bytes()), strict=True))


@pytest.mark.parametrize(
    ("case", "compute"),
    [
        pytest.param(case, compute, marks=[] if (case, compute) in ALWAYS_RUN else pytest.mark.sample(3))
        for case, compute in [*product(CASES, ["fp32", "bf16"]), ("gemma3_text", "fp16")]
        if not (case.endswith("hybrid") and compute == "bf16")  # rounding changes the choice of experts
    ],
)
def test_the_loss_and_the_gradients_match_the_cpu(run_on_npu, expected, case, compute):
    found = run_on_npu(case, compute)
    gradients = expected[case].gradients
    assert found.loss == pytest.approx(expected[case].loss, rel=TOLERANCES[compute] / 10)
    assert found.gradients.keys() == gradients.keys()
    floor = 1e-2 * max(map(np.linalg.norm, gradients.values()))  # a key's bias, for example, has almost no gradient
    assert floor > 0
    for name, gradient in gradients.items():
        error = np.linalg.norm(found.gradients[name] - gradient) / max(np.linalg.norm(gradient), floor)
        assert error < TOLERANCES[compute], name
    assert not found.trace.compiled_kernels
    assert found.trace.flops.keys() == {TYPES[compute]} or case in ("unfused", "masked-hybrid", "predicting")


def test_joined_samples_take_fewer_operations_than_padded_ones(worker, describe, run_on_npu):
    spec = describe("joined", "bf16")
    padded = worker.call(run_micro_batch, spec | {"params": spec["params"] | {"padding_free": False}})
    assert run_on_npu("joined", "bf16").trace.flops.total() < 0.5 * padded.trace.flops.total()


def test_a_layer_has_few_kernels_and_never_waits(run_on_npu):
    deep = run_on_npu("lora", "bf16").trace
    shallow = run_on_npu("lora-one-layer", "bf16").trace
    assert 0 < deep.kernels.total() - shallow.kernels.total() <= 68
    assert deep.kernels["aclnnFlashAttentionVarLenScore"] == 2
    assert deep.transfers == shallow.transfers
    assert deep.synchronizations == shallow.synchronizations <= 6


@pytest.mark.parametrize(
    ("params", "recompute", "saved_casts"),
    [
        pytest.param(ALL_LINEAR, "all", 45, id="lora"),
        pytest.param(ALL_LINEAR | {"parts": 2}, "none", 27, id="partitions", marks=pytest.mark.sample(1)),
        pytest.param({"lora": 0}, "none", 3, id="full", marks=pytest.mark.sample(1)),
        pytest.param(
            {"lora_targets": ["q_proj", "o_proj"]} | WHOLE_ATTENTION, "none", 11, id="lora-with-whole-attention"
        ),
        pytest.param({"lora": 0} | WHOLE_ATTENTION, "all", 7, id="full-with-whole-attention"),
    ],
)
def test_casting_small_weights_together_changes_no_bit(worker, describe, params, recompute, saved_casts):
    spec = describe("lora-one-layer", "bf16") | ({"recompute": recompute} if recompute == "all" else {})
    (expected, casts), (found, fewer_casts) = worker.call(
        compare_cast_copies, spec | {"params": spec["params"] | params}
    )
    assert all(gradient.any() for gradient in expected.values())
    np.testing.assert_equal(found, expected)
    assert casts - fewer_casts == saved_casts


def test_one_event_and_the_numeric_class_name_the_fused_kernels(run_on_npu):
    found = run_on_npu("lora", "bf16")
    assert {found.numeric_class[name] for name in KERNELS} == {"fused"}
    [note] = [note for note in found.notes if has_code(note, "fused_used") or has_code(note, "fused_unused")]
    assert all(name in note for name in KERNELS)
    found = run_on_npu("llama", "fp32")
    assert found.numeric_class["attention"] == "portable"
    assert sum(has_code(note, "fused_precision") for note in found.notes) == 1


def test_operators_at_their_limits_and_those_of_earlier_recipes(worker):
    worker.call(check_operators)


def select_with_fault(worker, fault, kernel, name, min_length=0, **settings):
    worker.node.inject(fault, kernel=rf"{kernel}\b", min_length=min_length)
    try:
        return worker.call(select_kernel, name, **settings)[0]
    finally:
        worker.node.repair()


@pytest.mark.parametrize("name", [name for name in SELECTIONS if "attention" not in name])
def test_a_rank_accepts_correct_kernels_because_it_selects_the_deterministic_mode(worker, name):
    note, launched = worker.call(select_kernel, name)
    assert has_code(note, "fused_used"), note
    assert launched >= set(FUSED_KERNELS[name])


@pytest.mark.parametrize("min_length", [0, 1024])
@pytest.mark.parametrize(("name", "kernel"), [(name, each) for name in SELECTIONS for each in FUSED_KERNELS[name]])
def test_a_wrong_kernel_is_refused_also_if_only_long_inputs_show_it(worker, name, kernel, min_length):
    assert has_code(select_with_fault(worker, "wrong_results", kernel, name, min_length), "fused_differs")


@pytest.mark.parametrize(
    ("fault", "kernel", "settings", "code"),
    [
        ("unrepeatable", f"{GRADIENT}/BasicDet", {}, "fused_unrepeatable"),
        ("unrepeatable", f"{FORWARD}/SameAB", {"max_length": 512}, "fused_unrepeatable"),
        ("wrong_results", f"{FORWARD}/SameAB", {"max_length": 512}, "fused_differs"),
        ("wrong_results", f"{GRADIENT}/SameAb", {"window": 512}, "fused_differs"),
    ],
)
def test_a_fault_in_one_of_the_kernels_of_attention_is_found(worker, fault, kernel, settings, code):
    assert has_code(select_with_fault(worker, fault, kernel, "attention", **settings), code)


@pytest.mark.parametrize(
    ("head_size", "window", "max_length"), [(16, None, 511), (16, None, 1023), (16, 2048, 8192), (144, None, 1024)]
)
def test_the_startup_reaches_exactly_the_kernels_of_attention_that_a_job_can_use(worker, head_size, window, max_length):
    settings = {"head_size": head_size, "window": window, "max_length": max_length}
    note, launched = worker.call(select_kernel, "attention", **settings)
    assert has_code(note, "fused_used"), note
    used = set()
    for heads, samples, longest in product(
        [(32, 8), (4, 1), (1, 1)], [1, 32], [*range(100, max_length, 100), max_length]
    ):
        is_causal = not window or longest <= window
        problem = Problem([longest] * samples, *heads, head_size, has_basic_mask=is_causal)
        used |= {f"{FORWARD}/{tile_forward(problem).template}", f"{GRADIENT}/{tile_gradient(problem, True).template}"}
    assert {label for label in launched if "FlashAttention" in label} == used


def test_the_memory_of_a_block_includes_the_workspace_of_attention(worker):
    peak_bytes = worker.call(measure_attention, 1024, max_length=1024)
    workspace_bytes = tile_gradient(Problem([1024], 1, 1, 16), True).workspace_bytes
    assert peak_bytes == pytest.approx(workspace_bytes, rel=0.01)
    assert worker.call(measure_attention, 64, max_length=63) < 1 << 20, "the portable code needs none"


def test_the_loss_holds_one_chunk_of_logits_and_transfers_nothing(worker):
    tokens = 1024
    vocab_size = 2048
    peak_bytes, trace = worker.call(measure_loss, tokens, vocab_size, chunk_tokens=128)
    assert trace.kernels["aclnnCrossEntropyLoss"] == 8
    assert peak_bytes < 14 * 128 * vocab_size
    assert (trace.transfers, trace.synchronizations, trace.flops.keys()) == (0, 0, {"bfloat16"})


def test_a_rollout_has_few_kernels_waits_once_per_token_and_holds_the_estimated_memory(worker, tmp_path):
    found = worker.call(run_rollouts, describe_batch(tmp_path, "qwen3", ALL_LINEAR, "bf16"))
    assert found.numeric_class["cache_attention"] == "fused"
    assert found.metrics["sampler_mismatch"] < 0.03
    assert found.layer_launches == [38, 36]
    # The ids, the mask, the positions and the noise are uploaded. An operator on the host would add transfers.
    assert (found.token.synchronizations, found.token.transfers) == (1, 5)
    assert found.training.synchronizations <= 4
    assert not found.compiled_kernels
    assert found.estimated_bytes == pytest.approx(found.held_bytes, rel=0.1)


@pytest.mark.parametrize("window", [None, 1, 70])
def test_the_cache_has_only_the_columns_that_attention_reads(worker, window):
    error, widths = worker.call(device_caches.decode_long, window)
    assert error < 1e-5
    assert widths == {None: [128, 192, 128], 1: [64], 70: [128, 192, 128]}[window]


def test_cann_transposes_the_cache_of_a_stored_job_from_sixteen_sequences(worker):
    assert worker.call(device_caches.attend_as_stored_job, 15) == ("aclnnFlashAttentionScore", 0)
    copies = 16 * 2 * (32 + 64 * 8) * 128 * 2
    assert worker.call(device_caches.attend_as_stored_job, 16) == ("aclnnFlashAttentionScore/Transposed", copies)


@pytest.mark.parametrize("is_latent", [False, True], ids=["qwen3-8b", "deepseek-v3"])
def test_only_attention_reads_the_cache_for_a_token(worker, is_latent):
    assert worker.call(device_caches.list_readers, is_latent) == [("aclnnFlashAttentionScore", 0)]


@pytest.mark.sample(1)
@pytest.mark.parametrize("params", [{}, ALL_LINEAR | {"parts": 2, "temperature": 0.7}], ids=["full", "lora"])
@pytest.mark.parametrize("model", FAMILIES)
def test_the_sampler_has_the_log_probabilities_of_training(worker, model, params, tmp_path):
    found = worker.call(run_rollouts, describe_batch(tmp_path, model, params, "fp32"))
    assert found.metrics["sampler_mismatch"] < 1e-5
    assert (found.token.synchronizations, found.compiled_kernels) == (1, set())


def test_distillation_scores_all_stop_tokens_as_one_event_on_the_device(worker, tmp_path):
    teacher = write_teacher("llama", tmp_path)
    (teacher / "generation_config.json").write_text(json.dumps({"eos_token_id": list(range(37))}))
    params = {"objective": "distill", "teacher": str(teacher), "reward": None, "parts": 2, "temperature": 0.7}
    found = worker.call(run_rollouts, describe_batch(tmp_path, "qwen3", params, "fp32"))
    assert abs(found.metrics["kl"]) < 1e-5, "every token stops, so both models stop with certainty"
    assert found.metrics["sampler_mismatch"] < 1e-5
    assert found.training.synchronizations <= 5, "as with one stop token"
    assert not found.compiled_kernels


@pytest.mark.parametrize("rows", [1, 50])
def test_the_device_samples_the_tokens_of_the_host(worker, rows):
    found, expected = worker.call(sample_on_both, rows, count=50, size=90)
    assert len(set(expected[0])) > 5
    np.testing.assert_allclose(found, expected, atol=1e-5)


def test_the_doctor_finds_a_decoding_kernel_that_is_not_repeatable(worker):
    worker.node.inject("unrepeatable", kernel="aclnnAddmm")
    try:
        passed = worker.call(run_doctor_cases)
    finally:
        worker.node.repair()
    assert [name for name in passed if passed[name]] == [
        f"decoding {x}" for x in ("attention", "delta rule", "sampler")
    ]
    assert passed["decoding matmul"] is False


@pytest.mark.endurance
def test_prediction_layers_and_a_changing_bias_add_no_wait_per_layer(worker, describe, run_on_npu):
    found = run_on_npu("predicting", "bf16")
    assert found.numeric_class["attention"] == "fused"
    assert found.trace.synchronizations == 4  # the documents, the two kinds of metrics, and the loss
    biases, trace = worker.call(update_buffers, describe("predicting", "bf16"), [9, 0, 3, 3, 1, 2])
    np.testing.assert_allclose(biases, [[-2e-3, 2e-3, 0, 0, 2e-3, 2e-3]] * 2)
    assert trace.synchronizations == 1


@pytest.mark.endurance
def test_a_changing_bias_keeps_the_hash_in_tensor_and_pipeline_parallelism(tmp_path):
    spec = deepseek.describe_job(tmp_path, steps=2, shards=2, resources={"npu": 1}, precision={"compute": "bf16"})
    spec |= {"environment": create_node(tmp_path, 4, tracing=False).variables, "transport": "hccl"}
    single = train(RECIPE, 1, tmp_path / "single", **spec)
    parallel = train(RECIPE, 4, tmp_path / "parallel", layout={"tensor": 2, "stages": 2}, recompute="all", **spec)
    assert parallel.result.weights_sha256 == single.result.weights_sha256
