"""The comparison of single blocks, beside real ranks whose budget for whole passes is zero."""

import shutil

import msgspec
import numpy as np
import pytest

from service.settings import ROOT
from tests.cann.node import create_node
from tests.numerics.finetune import preferences
from tests.support.messages import pattern
from tests.support.ranks.runs import train
from workers.common.local_spec import LocalFailed
from workers.common.messages.reason import kinds_in
from workers.common.wire.reports import Verdict
from workers.recipes.finetune import FOLDER as RECIPE
from workers.tools import tiny_model

pytestmark = [pytest.mark.mindspore, pytest.mark.timeout(900)]
NOISY = ROOT / "tests" / "programs" / "noisy"
SMALL_BUDGET = """
from workers.conformance import budget, recorder
budget.MAX_PASS_BYTES = 0
recorder.MAX_GRADIENT_BYTES = 1 << 17
"""
KEEP_VERDICTS = """
import pathlib
from workers.conformance.process import VERDICT_FILE
def replace_and_keep(partial, target, replace=pathlib.Path.replace):
    if pathlib.Path(target).name == VERDICT_FILE:
        with open({path!r}, "ab") as file:
            file.write(partial.read_bytes() + b"\\n")
    return replace(partial, target)
pathlib.Path.replace = replace_and_keep
"""
"""Keeps each verdict that a stopped reference process would have left."""
LORA = {"lora": 4, "lora_dropout": 0.1}
LONG_ROWS = 1536
"""More than the startup comparisons of the fused kernels have."""


def copy_with_small_budget(code, folder, more=""):
    copy = shutil.copytree(code, folder / "code", ignore=shutil.ignore_patterns("__pycache__"))
    with (copy / "program.py").open("a") as file:
        file.write(SMALL_BUDGET + more)
    return copy


def describe_finetune(folder, node, model, params, **fields):
    """Return the changes to the recipe's spec for a job on emulated NPUs."""
    if model:
        inputs = {"model": preferences.FOLDER / model, "data": preferences.FOLDER / "few_tokens.jsonl"}
    else:
        inputs = {
            "model": tiny_model.write_model(folder / "model"),
            "data": tiny_model.write_documents(folder / "d.jsonl"),
        }
    params = {name: str(path) for name, path in inputs.items()} | {"validation": 0, "warmup": 0} | params
    spec = {"params": params, "environment": node.variables, "resources": {"npu": 1}, "precision": {"compute": "bf16"}}
    return spec | {"steps": 2, "epochs": None, "eval_on_start": False, "shards": 2, "conformance": "on"} | fields


def test_a_kernel_that_is_wrong_only_at_the_jobs_length_fails_the_job(tmp_path):
    node = create_node(tmp_path, 1, tracing=False)
    node.inject("wrong_results", kernel="aclnnSwiGluGrad", min_length=LONG_ROWS)
    tokens = np.random.default_rng(0).integers(0, tiny_model.CONFIG["vocab_size"], 2 * LONG_ROWS, np.int32)
    np.save(tmp_path / "tokens.npy", tokens)
    params = {"data": str(tmp_path / "tokens.npy"), "length": 192, "lora": 4}
    spec = describe_finetune(tmp_path, node, "", params, steps=1, shards=1, shard_batch=LONG_ROWS // 192)
    with pytest.raises(LocalFailed, match=pattern("conformance_in_block", name="layers.1")):
        train(copy_with_small_budget(RECIPE, tmp_path), 1, tmp_path / "run", **spec)


@pytest.mark.parametrize(
    ("model", "params", "ranks", "fields"),
    [
        ("", LORA, 1, {}),
        ("", {"parts": 2}, 2, {"layout": {"tensor": 2}, "recompute": "all"}),
        ("gemma3_text", LORA, 2, {"layout": {"stages": 2}}),
        ("qwen3", {}, 2, {"layout": {"weights": 2}}),
        ("qwen3_5_moe", {}, 2, {"layout": {"optimizer": 2}}),
        ("qwen3_moe", {"stack_experts": True, "parts": 2}, 1, {"precision": {"compute": "fp32"}}),
        ("mistral", LORA, 1, {"precision": {"compute": "fp16"}, "steps": 16, "shards": 1}),
    ],
)
def test_the_recipes_blocks_agree_on_npus(model, params, ranks, fields, tmp_path):
    spec = describe_finetune(tmp_path, create_node(tmp_path, ranks, tracing=False), model, params, **fields)
    [verdict] = train(copy_with_small_budget(RECIPE, tmp_path), ranks, tmp_path / "run", **spec).result.conformance
    codes = kinds_in(verdict.reason)
    assert verdict.outcome == "passed", verdict.text
    assert {"conformance_passed_blocks", "conformance_head_agrees"} <= codes, verdict.text
    assert codes & {"conformance_updates_agree", "conformance_sampled_updates_agree"}, verdict.text


def test_a_users_blocks_agree_and_the_weights_do_not_change(tmp_path):
    code = copy_with_small_budget(NOISY, tmp_path, KEEP_VERDICTS.format(path=str(tmp_path / "verdicts")))
    checked = train(code, 2, tmp_path / "on", layout={"stages": 2}, recompute="all").result
    [verdict] = checked.conformance
    assert (verdict.outcome, "conformance_passed_blocks" in kinds_in(verdict.reason)) == ("passed", True), verdict.text
    first = msgspec.json.decode((tmp_path / "verdicts").read_bytes().splitlines()[0], type=Verdict)
    assert first.outcome == "skipped", first.text
    assert {"conformance_passed_blocks", "conformance_part_block", "conformance_limits"} <= kinds_in(first.reason)
    assert checked.weights_sha256 == train(code, 1, tmp_path / "off", conformance="off").result.weights_sha256
