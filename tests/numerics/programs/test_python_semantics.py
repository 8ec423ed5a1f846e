"""Without an explicit `execution: graph`, a program that graph mode would train differently is refused by line."""

import json
import re

import pytest

from service.settings import ROOT
from tests.support.ranks.forked import run_module
from tests.support.ranks.runs import list_selected

pytestmark = pytest.mark.mindspore
FOLDER = ROOT / "tests" / "programs" / "python_semantics"
REFUSED = {
    "RareBranch": "graph_constant_draw",
    "PrivateGenerator": "graph_constant_draw",
    "NoiseBesideLayerDrop": "graph_constant_draw",
    "NewGenerator": "graph_constant_draw",
    "DrawInTensorBranch": "graph_constant_draw",
    "DrawForLaterShape": "graph_constant_draw",
    "DrawInLoss": "graph_constant_draw",
    "DrawInUpdate": "graph_constant_draw",
    "BufferCounter": "graph_carried_state",
    "WindowCounter": "graph_carried_state",
    "AttributeCounter": "graph_carried_state",
    "UncompiledCounter explicit": "graph_carried_state",
    "CachedData": "graph_carried_state",
    "CountingOptimizer": "graph_carried_state",
    "DroppedAppend": "graph_other_output",
    "AppendForOtherStage pipelined": "graph_stage_state",
    "HalvedRate": "graph_rate_in_place",
    # The probe refuses these before the comparison with Python, under other codes in an elastic script.
    "VisibleCounter explicit": "graph_carried_state",
    "VisibleCounter explicit script": "graph_carried_state_in_script",
    "NoiseBesideLayerDrop explicit pipelined script": "graph_constant_draw_in_script",
}
WARNED = {"RunningMean explicit": "graph_carried_state", "PrivateGenerator explicit": "graph_constant_draw"}
INTERPRETED = ["LazyTable", "LazyTableInDict"]
RIGHT = ["UnusedCounters", "ConstantCache", "OrdinaryEffects", "DisabledLayerDrop"]


@pytest.fixture(scope="module")
def outcomes(request, tmp_path_factory):
    cases = list_selected(request, "outcomes")
    unchecked = [f"{case} unchecked" for case in cases if case not in (*REFUSED, *INTERPRETED)]
    folder = tmp_path_factory.mktemp("semantics")
    run_module("tests.numerics.programs.python_semantics", FOLDER, *cases, *unchecked, folder=folder)
    return json.loads((folder / "found.json").read_text())


def assert_named(case, code, outcome):
    lines = (FOLDER / "program.py").read_text().splitlines()
    [marked] = [number for number, line in enumerate(lines, 1) if line.endswith(f"# {case.split()[0]}")]
    assert code in outcome["codes"], outcome
    assert str(marked) in re.findall(r" program\.py:(\d+)", f" {outcome['text']}"), outcome


@pytest.mark.parametrize(
    "case", [pytest.param(case, marks=pytest.mark.sample(2, group=code)) for case, code in REFUSED.items()]
)
def test_the_refusal_names_the_line(case, outcomes):
    assert "weights" not in outcomes[case]
    assert_named(case, REFUSED[case], outcomes[case])
    assert ("refused_default_graph" in outcomes[case]["codes"]) == ("explicit" not in case)


@pytest.mark.parametrize("case", INTERPRETED)
def test_a_loss_that_the_compiler_only_interprets_is_refused_with_a_remedy(case, outcomes):
    assert "refused_interpreted" in outcomes[case]["codes"], outcomes[case]


@pytest.mark.parametrize("case", WARNED)
def test_explicit_graph_mode_trains_as_before_with_a_warning(case, outcomes):
    assert_named(case, WARNED[case], outcomes[case])
    assert "note_explicit_graph" in outcomes[case]["codes"]
    assert outcomes[case]["weights"] == outcomes[f"{case} unchecked"]["weights"]


@pytest.mark.parametrize("case", RIGHT)
def test_a_right_program_keeps_its_weights_and_notes(case, outcomes):
    assert "weights" in outcomes[case], outcomes[case]
    assert outcomes[case] == outcomes[f"{case} unchecked"]
