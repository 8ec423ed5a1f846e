"""Programs train to the same weights in this tree as in the latest release.

Hashes depend on the CPU, so none is stored: the release's own code computes the expected results on this machine.
That release passed the same test against its predecessor.
"""

import json
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest
from safetensors.numpy import save_file

from service.settings import ROOT
from tests.migrations.keep import COMBINED, KEPT, RECIPE, ROLLBACK
from tests.migrations.releases import LATEST, build_environment, extract_release, select_pinned
from tests.tiny_chat_model import WIDTH, create_weights, write_model

pytestmark = [pytest.mark.release, pytest.mark.mindspore]
PROGRAM = KEPT / "program"
PATTERNS = KEPT / "patterns"
WEIGHTED = {"params": {"weighted": True}}
FP16 = {"precision": {"compute": "fp16", "loss_scale": "dynamic"}, "epochs": 6}
ALSO_PAUSED = pytest.mark.sample(1, group="also paused")
"""Marks a program that test_paused_jobs.py also trains, from a checkpoint."""
PAUSED_PROGRAMS = {
    "graph": (PROGRAM, {"execution": "graph"}),
    "blocks": (PROGRAM, {"execution": "blocks"}),
    "eager": (PROGRAM, {"execution": "eager"}),
    "one-bit": (PROGRAM, {"execution": "blocks", "compress": {"gradients": "1bit"}}),
    "rollback": (COMBINED, ROLLBACK),
}
PROGRAMS = {
    "augmented": (PATTERNS, {"params": {"data": "augmented"}}),
    "split": (PATTERNS, {"params": {"data": "split"}}),
    "concat": (PATTERNS, {"params": {"data": "concat"}}),
    "weighted": (PATTERNS, WEIGHTED),
    "fp16": (PATTERNS, FP16),
    "plain-eager": (PATTERNS, {"execution": "eager"}),
}
OTHER_MODES = {
    f"{name}-{mode}": (PATTERNS, changes | {"execution": mode})
    for name, changes in {"weighted": WEIGHTED, "fp16": FP16, "weighted-fp16": WEIGHTED | FP16}.items()
    for mode in ("blocks", "eager")
}


@contextmanager
def run_trainer(tree: Path, folder: Path):
    """Yield a function that trains a program with a tree's code. A relative code folder is that tree's own."""
    command = [sys.executable, "-P", str(KEPT / "local_trainer.py"), str(folder)]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, cwd=tree, env=build_environment(tree, folder), text=True, **pipes) as process:

        def train(code: Path, changes: dict) -> dict:
            print(json.dumps([str(tree / code), changes]), file=process.stdin, flush=True)
            result = json.loads(process.stdout.readline())
            assert "error" not in result, f"{tree}: {result['error']}"
            return select_pinned(result)

        yield train


@pytest.fixture(scope="module")
def release(tmp_path_factory):
    return extract_release(LATEST, tmp_path_factory.mktemp("release"))


@pytest.fixture(scope="module")
def train_released(release, tmp_path_factory):
    with run_trainer(release, tmp_path_factory.mktemp("released")) as train:
        yield train


@pytest.fixture(scope="module")
def train_current(tmp_path_factory):
    with run_trainer(ROOT, tmp_path_factory.mktemp("current")) as train:
        yield train


def list_cases(programs: dict, *marks) -> list:
    return [pytest.param(*case, id=name, marks=marks) for name, case in programs.items()]


@pytest.mark.parametrize(
    ("code", "changes"),
    [
        *list_cases(PROGRAMS, pytest.mark.sample(3, group="pinned programs")),
        *list_cases(OTHER_MODES, pytest.mark.sample(1)),
        *list_cases(PAUSED_PROGRAMS, ALSO_PAUSED),
    ],
)
def test_program_ends_as_in_the_release(code, changes, train_released, train_current):
    assert train_current(code, changes) == train_released(code, changes)


def write_grouped_model(folder: Path) -> Path:
    """Write a model with grouped queries. Without them, the recipe of 0.3.0 computes wrong gradients of the keys."""
    write_model(folder, num_key_value_heads=1)
    weights = create_weights()
    halved = {name: each[: WIDTH // 2] for name, each in weights.items() if "k_proj" in name or "v_proj" in name}
    save_file(weights | halved, folder / "model.safetensors")
    return folder


def configure_recipe(folder: Path, **params) -> dict:
    files = {"model": str(write_grouped_model(folder / "base")), "data": str(RECIPE / "chats.jsonl")}
    return {"params": files | params, "epochs": None, "steps": 4}


@ALSO_PAUSED
def test_released_recipe_ends_as_in_the_release(release, train_released, train_current, tmp_path):
    """A clone of an old job runs the old recipe on new ranks."""
    code = release / RECIPE.relative_to(ROOT)
    changes = configure_recipe(tmp_path, lora=2)
    assert train_current(code, changes) == train_released(code, changes)


def test_current_recipe_ends_as_the_released_one(train_released, train_current, tmp_path):
    """Options whose defaults may change are set explicitly."""
    code = RECIPE.relative_to(ROOT)
    changes = configure_recipe(tmp_path, pack=True, validation=0, length=256)
    assert train_current(code, changes) == train_released(code, changes)
