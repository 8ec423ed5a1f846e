"""Frozen weights in 16 bits give bitwise the results of float32 storage."""

import json
import shutil
from contextlib import contextmanager

import numpy as np
import pytest
from safetensors.numpy import save_file

from service.settings import ROOT
from tests.numerics.recipes.test_finetune import FIXTURES, LORA, fine_tune
from tests.numerics.training.test_export import export, open_checkpoint, slow
from tests.support.messages import pattern
from tests.support.ranks.forked import open_module
from tests.support.ranks.runs import resume_training, train
from workers.common.local_spec import LocalFailed
from workers.common.storage.checkpoints.index import TensorSpec, build_header, read_specs
from workers.numerics.state import sha256_of
from workers.weights.pretrained.files import index_weights

pytestmark = pytest.mark.mindspore
PROGRAM = ROOT / "tests" / "programs" / "half_storage"
WIDTH = 259
SHAPES = {f"layers.{index}.weight": (WIDTH, WIDTH) for index in range(4)}
SHAPES |= {"table": (75, WIDTH), "trained.weight": (WIDTH, WIDTH), "trained.bias": (WIDTH,)}


def write_weights(folder, dtype):
    header, offsets = build_header({name: TensorSpec(dtype, shape) for name, shape in SHAPES.items()})
    count = sum(np.prod(SHAPES[name]) for name in offsets)
    values = np.random.default_rng(0).normal(0, 0.1, count).astype(np.float32)
    stored = values.view(np.uint16)[1::2] if dtype == "bfloat16" else values.astype(dtype)
    (path := folder / f"{dtype}.safetensors").write_bytes(header + stored.tobytes())
    return str(path)


@contextmanager
def open_trainer(folder, **environment):
    with open_module("tests.numerics.programs.half_storage_check", "phase", folder=folder, **environment) as (
        requests,
        replies,
    ):

        def run(case, dtype, fields, half_stored=True):
            params = {"case": case, "weights": write_weights(folder, dtype), "half_storage": half_stored}
            print(json.dumps(fields | {"params": params}), file=requests, flush=True)
            return json.loads(replies.readline())

        yield run


@pytest.fixture(scope="module")
def trainer(tmp_path_factory):
    with open_trainer(tmp_path_factory.mktemp("half_storage")) as run:
        yield run


def compare_storage(trainer, case, dtype, fields):
    found = trainer(case, dtype, fields)
    assert found["result"] == trainer(case, dtype, fields, half_stored=False)["result"]
    assert np.isfinite(found["result"][1:]).all()
    assert found["dtypes"] == {name: "float32" if "trained" in name else dtype for name in found["dtypes"]}
    return found


@pytest.mark.sample(1)
@pytest.mark.parametrize("execution", ["blocks", "eager"])
@pytest.mark.parametrize(
    ("case", "dtype", "fields"),
    [
        ("plain", "bfloat16", {}),
        ("views", "float16", {}),
        ("returned", "bfloat16", {}),
        slow("views", "bfloat16", {"recompute": "all"}),
        slow("views", "bfloat16", {"precision": {"compute": "fp16"}}),
        slow("plain", "float32", {}),
    ],
)
def test_results_equal_those_of_float32_storage(trainer, execution, case, dtype, fields):
    found = compare_storage(trainer, case, dtype, fields | {"execution": execution})
    if case == "plain":
        assert 0 < found["saved_bytes"] < 4 * WIDTH * WIDTH, "the tape keeps no upcast weight"


def test_the_tape_keeps_no_tensor_that_a_custom_gradient_ignores(trainer):
    assert 0 < trainer("unread", "bfloat16", {"execution": "eager"})["saved_bytes"] < 4 * WIDTH * WIDTH


@pytest.mark.endurance
def test_copying_mode_gives_the_results_of_float32_storage(tmp_path):
    with open_trainer(tmp_path, MUSTER_TRANSFER_MODE="copied") as copying:
        for execution in ("blocks", "eager"):
            compare_storage(copying, "views", "bfloat16", {"execution": execution})


@pytest.mark.parametrize(
    ("case", "execution", "code", "name"),
    [
        ("foreign", "eager", "compact_foreign_read", "layers.2.weight"),
        ("written", "eager", "refused_forward_changes", "layers.0.weight"),
        ("written", "blocks", "refused_forward_changes", "layers.0.weight"),
    ],
)
def test_misuse_is_refused_at_startup(trainer, case, execution, code, name):
    found = trainer(case, "bfloat16", {"execution": execution})
    assert found["code"] == code
    assert name in found["text"]


def list_stored_types(scratch):
    return {name: spec.dtype for name, spec in read_specs(open_checkpoint(scratch)[1]).items()}


def resume(scratch, ranks, **fields):
    below = open_checkpoint(scratch)[1].number + 1
    report = resume_training(PROGRAM, ranks, scratch, below, **{"execution": "eager"} | fields)[0]
    assert report.restored.step == fields["steps"] - 1
    return report.result.weights_sha256


def test_checkpoints_resume_in_either_type(tmp_path):
    half_stored = {"weights": write_weights(tmp_path, "bfloat16")}
    wide = half_stored | {"half_storage": False}
    expected = train(
        PROGRAM, 1, tmp_path / "whole", params=half_stored, steps=4, execution="eager", conformance="on"
    ).result
    assert [verdict.outcome for verdict in expected.conformance] == ["passed"]
    train(PROGRAM, 1, tmp_path, params=wide, steps=1, execution="eager")
    resume(tmp_path, 1, params=half_stored, steps=2)
    digest = resume(tmp_path, 2, params=half_stored, steps=3, layout={"stages": 2})
    assert list_stored_types(tmp_path)["layers.3.weight"] == "bfloat16"
    assert sha256_of(export(tmp_path, raw=True)) == digest
    assert resume(tmp_path, 1, params=wide, steps=4) == expected.weights_sha256


def test_a_checkpoint_is_never_rounded(tmp_path):
    train(PROGRAM, 1, tmp_path, params={"weights": write_weights(tmp_path, "float32")}, execution="eager")
    with pytest.raises(LocalFailed, match=pattern("compact_inexact")):
        resume(tmp_path, 1, params={"weights": write_weights(tmp_path, "bfloat16")}, steps=3)


@pytest.mark.parametrize(("length", "table_type"), [(2048, "bfloat16"), slow(141, "float32")])
def test_the_recipe_has_the_hash_of_a_float32_model(tmp_path, length, table_type):
    folder = shutil.copytree(FIXTURES / "llama", tmp_path / "model")
    params = LORA | {"length": length}
    tensors = {}
    for name, stored in index_weights([folder]).items():
        stored.read_into(tensors.setdefault(name, np.empty(stored.shape, np.float32)))
    save_file(tensors, folder / "model.safetensors")
    expected = fine_tune(tmp_path / "wide", folder, params, epochs=2).result.weights_sha256
    assert fine_tune(tmp_path, "llama", params, epochs=2).result.weights_sha256 == expected
    types = list_stored_types(tmp_path)
    assert {dtype for name, dtype in types.items() if name.endswith("_proj.weight")} == {"bfloat16"}
    assert {dtype for name, dtype in types.items() if name.endswith("partitions.0.weight")} == {table_type}
