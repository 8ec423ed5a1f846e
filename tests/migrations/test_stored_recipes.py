"""What Muster reads from a bundle of the recipe: that of each release, of this tree, and a user's edited copy."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from api.finetune.resuming import list_unsupported_options
from api.finetune_options import PARAM_NAMES
from service.settings import ROOT
from tests.migrations.releases import LATEST, RELEASE_0_2, RELEASE_0_3, RELEASE_0_4, RELEASE_0_5
from tests.unit.api.keep import format_recipe_record
from workers.common.jobfolder import packing, stored_recipe
from workers.common.jobfolder.stored_recipe import RECORD
from workers.recipes.finetune import FOLDER

LIST_FIELDS = "import importlib, sys; print(*vars(importlib.import_module(sys.argv[1] + '.settings').Params()))"


def extract_recipe(release: str, parent: Path) -> Path:
    source = "examples/finetune" if release == RELEASE_0_2 else "workers/recipes/finetune"
    archive = subprocess.check_output(["git", "archive", "--prefix=recipe/", f"{release}:{source}"], cwd=ROOT)
    subprocess.run(["tar", "x"], cwd=parent, input=archive, check=True)
    return parent / "recipe"


def list_fields(folder: Path) -> set[str]:
    """Return the options that a copy of the recipe has when it runs."""
    command = [sys.executable, "-B", "-S", "-c", LIST_FIELDS, folder.name]
    return set(subprocess.check_output(command, cwd=folder.parent, text=True).split())


def find_options(folder: Path, *further: str) -> set[str]:
    code = packing.pack(folder)[1]
    return {name for name in (*PARAM_NAMES, *further) if stored_recipe.has_option(code, name)}


def list_traits(folder: Path) -> set[str]:
    code = packing.pack(folder)[1]
    traits = {
        "recipe": stored_recipe.is_recipe(code),
        "rewards": stored_recipe.has_rewards(code),
        "latent targets": stored_recipe.adapts_latent_attention(code),
        "nested theta": stored_recipe.ignores_theta_override(folder),
    }
    return {name for name, is_found in traits.items() if is_found}


@pytest.fixture
def copy(tmp_path) -> Path:
    return shutil.copytree(FOLDER, tmp_path / "recipe", ignore=shutil.ignore_patterns("__pycache__"))


@pytest.mark.parametrize(
    ("release", "traits"),
    [
        (RELEASE_0_2, {"nested theta"}),
        (RELEASE_0_3, set()),
        (RELEASE_0_4, set()),
        (RELEASE_0_5, {"rewards", "latent targets"}),
        (LATEST, {"rewards"}),
    ],
)
def test_the_recipe_of_a_release_has_its_options_and_behavior(tmp_path, release, traits):
    folder = extract_recipe(release, tmp_path)
    assert find_options(folder) == list_fields(folder)
    assert list_traits(folder) == {"recipe", *traits}


@pytest.mark.parametrize(("release", "refused"), [(RELEASE_0_2, True), (RELEASE_0_3, True), (RELEASE_0_4, False)])
def test_a_resumed_job_cannot_add_an_option_that_its_recipe_only_mentions(tmp_path, release, refused):
    folder = extract_recipe(release, tmp_path)
    assert b"adapter" in (folder / "settings.py").read_bytes()
    found = list_unsupported_options({}, {"params": {"adapter": "a/b"}}, packing.pack(folder)[1])
    assert found == ["adapter"] * refused


def test_the_record_describes_this_trees_recipe():
    assert (FOLDER / RECORD).read_text() == format_recipe_record(), "run `python -m tests.unit.api.keep`"
    assert find_options(FOLDER) == set(PARAM_NAMES)
    assert list_traits(FOLDER) == {"recipe", "rewards"}


def test_a_record_replaces_the_searches(copy):
    record = json.loads((copy / RECORD).read_bytes())
    (copy / RECORD).write_text(json.dumps(record | {"options": ["lora"], "version": 2, "added_later": True}))
    shutil.rmtree(copy / "objectives")
    (copy / "models/decoder.py").unlink()
    (copy / "models/config.py").write_bytes(stored_recipe.LATENT_TARGETS)
    assert find_options(copy) == {"lora"}
    assert list_traits(copy) == {"recipe", "rewards"}


def test_an_edited_copy_has_the_options_of_its_code(copy):
    for path in copy.rglob("*.py"):
        path.write_bytes(path.read_bytes().replace(b"z_loss", b"logit_penalty"))
    assert find_options(copy, "logit_penalty") == list_fields(copy) == {*PARAM_NAMES, "logit_penalty"} - {"z_loss"}
    assert list_traits(copy) == {"recipe", "rewards"}


@pytest.mark.parametrize("has_record", [True, False])
def test_a_copy_with_crlf_has_all_options(copy, has_record):
    for path in (*copy.rglob("*.py"), copy / RECORD):
        path.write_bytes(path.read_bytes().replace(b"\n", b"\r\n"))
    if not has_record:
        (copy / RECORD).unlink()
    assert find_options(copy) == set(PARAM_NAMES)
    assert list_traits(copy) == {"recipe", "rewards"}


def test_a_service_that_reads_no_record_finds_its_options(tmp_path):
    settings = (FOLDER / "settings.py").read_text()  # release 0.6.0 searches only this text
    assert {name for name in list_fields(extract_recipe("4db9560f", tmp_path)) if name not in settings} == set()


def test_an_older_recipe_that_overwrites_a_copy_keeps_its_behavior(copy):
    extract_recipe(RELEASE_0_5, copy.parent)
    assert list_traits(copy) == {"recipe", "rewards", "latent targets"}


@pytest.mark.parametrize(
    "content",
    [b"", b"\xff", b"[1]", b"[" * 50_000, {"name": "soup"}, {"options": "lora"}, {"option_files": {}}],
    ids=["empty", "binary", "list", "nested", "name", "options", "no files"],
)
def test_another_programs_file_is_no_record(copy, content):
    record = json.loads((copy / RECORD).read_bytes())
    (copy / RECORD).write_bytes(content if isinstance(content, bytes) else json.dumps(record | content).encode())
    shutil.rmtree(copy / "models")
    shutil.rmtree(copy / "objectives")
    assert list_traits(copy) == set()


def test_an_unreadable_bundle_is_no_recipe():
    assert (stored_recipe.is_recipe(b"text"), stored_recipe.has_rewards(b"")) == (False, False)
