"""Each feature that the docs claim has a real run in CI, and CI runs each test once."""

import os
import re
import subprocess
from itertools import product

import pytest

from service.settings import ROOT
from tests.support.selection.claims import CLAIM_TESTS, CLAIMS, list_selectors
from tests.support.selection.durations import COLLECTED, get_file, has_whole_files

MARKERS = "mindspore ray slow system postgres browser cluster release demo endurance arm"


def read_selections(*targets):
    """Return the marker expression of each pytest command that these targets run."""
    environment = os.environ | {"MAKEFLAGS": ""}
    commands = subprocess.check_output(["make", "--dry-run", *targets], cwd=ROOT, env=environment, text=True)
    return re.findall(r'/pytest .* -m "(.*?)"', commands)


@pytest.mark.parametrize("page", CLAIMS)
def test_the_table_lists_the_features_of_each_page(page):
    features = (ROOT / page).read_text("utf-8").partition("\n## Features\n")[2].partition("\n## ")[0]
    bullets = re.findall(r"^- (?:\*\*(.*?)\*\*)?", features, re.MULTILINE)
    assert bullets == list(CLAIMS[page]), "update tests/support/selection/claims.py"
    assert all(CLAIMS[page].values())


@pytest.mark.slow  # `make check` does not collect the folders of the real-rank tests
def test_every_ci_run_trains_real_ranks_for_each_claim(request):
    collected = request.config.stash[COLLECTED] if has_whole_files(request.config) else {}
    files = set(map(get_file, collected))
    trained = {name for test, always_trains in collected.items() if always_trains for name in list_selectors(test)}
    assert [test for test in CLAIM_TESTS if not (ROOT / get_file(test)).exists()] == []
    assert [test for test in CLAIM_TESTS - trained if get_file(test) in files] == []


def test_ci_selects_each_test_once_whatever_its_markers():
    markers = MARKERS.split()
    targets = re.findall(r"^[^#\n]*\bmake (\S+)$", (ROOT / ".ci" / "run").read_text(), re.MULTILINE)
    selections = [compile(text, "Makefile", "eval") for text in read_selections(*targets)]
    for values in product((False, True), repeat=len(markers)):
        marked = dict(zip(markers, values, strict=True))
        runs = sum(eval(selection, {}, marked) for selection in selections)  # noqa: S307
        assert runs == (0 if marked["endurance"] or marked["arm"] else 1), marked
