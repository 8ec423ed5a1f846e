"""Programs train to the same weights in this tree as in the latest release.

The release's own code computes the expected results, unless recorded.py has them. That release passed the same test
against its predecessor.
"""

import json
import shutil
import subprocess
import sys
from collections.abc import Callable
from contextlib import contextmanager
from pathlib import Path

import pytest

from service.settings import ROOT
from tests.migrations import local_trainer
from tests.migrations.keep import COMBINED, KEPT, NEW_MODEL, RECIPE, ROLLBACK, write_sources
from tests.migrations.recorded import find_recorded, record
from tests.migrations.releases import LATEST, RELEASE_0_5, build_environment, extract_release, run_cli, select_pinned
from tests.support.datasets.tiny_chat_model import write_model
from tests.support.fork_servers import SERVERS
from workers.common.local_spec import read_spec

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
    "zero3": (PROGRAM, {"execution": "blocks", "layout": {"weights": 2}}),
    "rollback": (COMBINED, ROLLBACK),
}
PROGRAMS = {
    "augmented": (PATTERNS, {"params": {"data": "augmented"}}),
    "split": (PATTERNS, {"params": {"data": "split"}}),
    "concat": (PATTERNS, {"params": {"data": "concat"}}),
    "weighted": (PATTERNS, WEIGHTED),
    "fp16": (PATTERNS, FP16),
    "unshuffled": (PATTERNS, {"shuffle": False}),
    "plain-eager": (PATTERNS, {"execution": "eager"}),
}
OTHER_MODES = {
    f"{name}-{mode}": (PATTERNS, changes | {"execution": mode})
    for name, changes in {"weighted": WEIGHTED, "fp16": FP16, "weighted-fp16": WEIGHTED | FP16}.items()
    for mode in ("blocks", "eager")
}


def parse_result(tree: Path, text: str) -> dict:
    result = json.loads(text)
    assert "error" not in result, f"{tree}: {result['error']}"
    return select_pinned(result)


@contextmanager
def run_trainer(tree: Path, folder: Path):
    """Yield a function that trains a program with a tree's code. A relative code folder is that tree's own."""
    command = [sys.executable, "-P", str(KEPT / "local_trainer.py"), str(folder)]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, cwd=tree, env=build_environment(tree, folder), text=True, **pipes) as process:

        def train(code: Path, changes: dict) -> dict:
            print(json.dumps([str(tree / code), changes]), file=process.stdin, flush=True)
            return parse_result(tree, process.stdout.readline())

        yield train


@pytest.fixture(scope="module")
def release(tmp_path_factory):
    return extract_release(LATEST, tmp_path_factory.mktemp("release"))


@pytest.fixture(scope="module")
def train_released(release, tmp_path_factory):
    with run_trainer(release, tmp_path_factory.mktemp("released")) as train:
        yield train


@pytest.fixture
def check_same_end(request, tmp_path_factory):
    """A function that trains a program in this tree, and compares its result with the release's.

    `create_released` returns the release's code folder, if that is not the same.
    """

    def check(code: Path, changes: dict, create_released: Callable[[], Path] | None = None) -> None:
        name = request.node.name
        folder = tmp_path_factory.mktemp("current")
        current = parse_result(ROOT, local_trainer.train(ROOT / code, changes, folder, SERVERS))
        if current != find_recorded(LATEST, name):  # also after an edit of the program or its data
            released = request.getfixturevalue("train_released")(
                create_released() if create_released else code, changes
            )
            record(LATEST, name, released)
            assert current == released

    return check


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
def test_program_ends_as_in_the_release(code, changes, check_same_end):
    check_same_end(code, changes)


def configure_recipe(folder: Path, **params) -> dict:
    files = {"model": str(write_model(folder / "base")), "data": str(RECIPE / "chats.jsonl")}
    return {"params": files | params, "epochs": None, "steps": 4}


@ALSO_PAUSED
def test_released_recipe_ends_as_in_the_release(release, check_same_end, tmp_path):
    """A clone of an old job runs the old recipe on new ranks."""
    check_same_end(release / RECIPE.relative_to(ROOT), configure_recipe(tmp_path, lora=2))


def test_current_recipe_ends_as_the_released_one(check_same_end, tmp_path):
    """Options whose defaults may change are set explicitly."""
    check_same_end(RECIPE.relative_to(ROOT), configure_recipe(tmp_path, pack=True, validation=0, length=256))


def write_job_folder(tree: Path, folder: Path, words: list[str]) -> Path:
    """Copy a tree's recipe, with the spec that its `muster finetune` creates."""
    shutil.copytree(tree / RECIPE.relative_to(ROOT), folder)
    output = run_cli(tree, folder.parent / "home", "finetune", *words, "--dry-run", "--json")
    spec = json.loads(output)["spec"]
    del spec["data"]
    spec["params"]["data"] = str(RECIPE / "chats.jsonl")  # instead of the upload
    (folder / "job.yaml").write_text(json.dumps(spec))
    return folder


@pytest.mark.sample(3, group="pinned programs")
@pytest.mark.parametrize("kernels", ["", "--kernels 0"], ids=["kernels", "operators"])
@pytest.mark.parametrize("options", ["--lora 2", "--lora 0"], ids=["lora", "full"])
def test_a_finetune_command_repeats_the_releases(options, kernels, check_same_end, request, tmp_path):
    """Each tree chooses its own defaults. A change of this result needs an upgrade note."""
    words = [str(write_model(tmp_path / "base")), str(RECIPE / "chats.jsonl"), "--steps", "4"]
    words += [*options.split(), *kernels.split()]
    current = write_job_folder(ROOT, tmp_path / "current", words)
    assert bool(read_spec(current)["params"]["kernels"]) == (not kernels)
    check_same_end(
        current, {}, lambda: write_job_folder(request.getfixturevalue("release"), tmp_path / "released", words)
    )


@pytest.mark.sample(3, group="pinned programs")
@pytest.mark.parametrize(
    ("commit", "changes"),
    [(LATEST, {}), (RELEASE_0_5, {"precision": {"compute": "fp16", "loss_scale": 1}, "execution": "eager"})],
    ids=[LATEST, RELEASE_0_5],
)
def test_current_recipe_runs_on_ranks_of_the_release(commit, changes, tmp_path):
    """The controller keeps only the jobs that use the kernels off hosts of 0.5.0, and an fp16 job does not."""
    spec = configure_recipe(tmp_path, kernels=1, validation=0) | changes | {"steps": 1}
    with run_trainer(extract_release(commit, tmp_path), tmp_path) as train:
        assert train(RECIPE, spec)["steps"] == 1


@pytest.mark.sample(1)
@pytest.mark.parametrize("is_depth_scaled", [True, False], ids=["depth-scaled", "unscaled"])
def test_current_recipe_pretrains_as_the_released_one(is_depth_scaled, check_same_end, tmp_path):
    """The run has random initial weights, a change of the mixture, a second epoch of a source and a cooldown."""
    params = {"objective": "pretrain", "config": NEW_MODEL, "length": 8, "validation_samples": 2}
    params |= {"sources": write_sources(tmp_path), "weights": {"letters": 3, "digits": 1}}
    params |= {"phases": {"4": {"letters": 1}}, "schedule": "wsd", "warmup": 2, "cooldown": 3}
    params["depth_scaled_init"] = is_depth_scaled
    changes = {"params": params, "epochs": None, "steps": 10, "shards": 2, "shard_batch": 2}
    check_same_end(RECIPE.relative_to(ROOT), changes)
