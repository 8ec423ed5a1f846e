"""Blocks with Python state, side effects or code that does not compile, compared with plain MindSpore."""

import json

import pytest

from tests.support.messages import has_code
from tests.support.ranks.forked import run_module
from tests.support.ranks.runs import list_selected

pytestmark = pytest.mark.mindspore
PYTHON = {
    "CachedInLayer": "python_state",
    "CachedInGlobal": "python_state",
    "CachedInClass": "python_state",
    "CachedInPlace": "python_state",
    "ListArgument": "python_argument",
    "DictArgument": "python_argument",
    "TwoViews": "python_state",
    "ListInLoss": "python_state",
    "SharedObject": "python_state",
    "Evaluated": "python_state",
    "LateAppend": "python_state",
    "AssignedMask": "python_state",
    "DetachedMask": "python_state",
    "OverwrittenMask": "python_state",
    "Statistics": "python_state",
    "Worklist": "python_differs",
    "RareItem": "python_state",
    "BackwardHook": "python_hooks",
    "OuterHook": "python_hooks",
    "ForwardHooks": "python_hooks",
    "AssignedItem": "python_alias",
    "OverriddenCall": "python_call",
    "NoGrad": "python_compiler",
    "ThroughNumpy": "python_compiler",
    "KeywordPartial": "python_compiler",
    "LazyInline": "python_compiler",
    "BpropWithSuper": "python_bprop",
}
COMPILED = (
    "CachedInNetwork",
    "Memoized",
    "ClassFlag",
    "SharedIndex",
    "ModeSwitch",
    "AddedInPlace",
    "DiscardedInput",
    "Accumulating",
    "NestedGradient",
    "Recomputing",
    "LateFlag",
    "ObjectArgument",
)
REPEATED_BPROP = (
    pytest.param("blocks:BpropInLoop:all"),
    pytest.param("blocks:BpropInChild"),
    pytest.param("blocks:BpropInLateBranch"),
    *(
        pytest.param(f"blocks:{name}", marks=pytest.mark.sample(1))
        for name in ("BpropOfWeights", "BpropInJit", "BpropCreatedInCall", "BpropInLoss")
    ),
)
BASELINES = {"blocks:BpropTwiceInSum": "blocks:BpropOnceInSum"}
LAYOUTS = (
    "CachedInGlobal:all",
    "SharedObject:all",
    "ListArgument:all:2",
    "TwoViews:all:2",
    "ListInLoss:none:2",
    "DetachedMask:none:3",
    "ForwardHooks:none:2",
    "ClassFlag:all",
    "ModeSwitch:all",
    "Noisy:all",
    "ObjectArgument:all:2",
    "Evaluated:none:2",
    "Statistics:all:2",
)
REFUSED = {
    "blocks:RunningMean": ("blocks_python_state", {"names": "layers.0.center.*"}),
    "blocks:TensorCounter": ("blocks_python_state", {"names": "calls"}),
    "blocks:GlobalCounter": ("blocks_python_state", {"names": "program.CALLS"}),
    "eager:PeriodicCounter": ("blocks_python_state", {"names": "program.CALLS"}),
    "eager:EvaluationMean": ("blocks_python_state", {"names": "layers.0.center.*"}),
    "eager:LateAssignment": ("refused_forward_changes", {"names": ".*dense.bias"}),
    "blocks:OwnGenerator": ("blocks_python_state", {"names": "OwnGenerator.generator"}),
    "eager:FirstBatch": ("blocks_python_state", {"names": "layers.0.mean.*"}),
    "eager:FirstWeights": ("blocks_python_state", {"names": "layers.0.anchor.*"}),
    "eager:NeverCleared": ("blocks_python_state", {"names": "program.PENALTIES"}),
    "eager:LateCounter": ("blocks_python_state", {"names": "spikes"}),
    "eager:OverwrittenMask:all": ("blocks_assigned_attribute", {"name": "mask"}),
    "eager:OverwrittenMask:none:2": ("blocks_assigned_attribute", {"name": "mask"}),
    "blocks:CopiedToInput": ("blocks_in_place", {}),
    "blocks:OverwrittenInput": ("blocks_in_place", {}),
    "eager:OverwrittenInput": ("blocks_in_place", {}),
}
EAGER = "CachedInLayer", "GlobalList", "Recomputing", "Logging"


@pytest.fixture(scope="module")
def found(request, tmp_path_factory):
    """The results of the selected cases. One process trains them all."""
    cases = list_selected(request, "found")
    baselines = [get_baseline(case) for case in cases if case.removeprefix("blocks:") in LAYOUTS]
    baselines += [BASELINES[case] for case in cases if case in BASELINES]
    folder = tmp_path_factory.mktemp("python-blocks")
    run_module("tests.numerics.programs.python_blocks", "found.json", *dict.fromkeys(cases + baselines), folder=folder)
    return json.loads((folder / "found.json").read_text())


def get_baseline(case):
    """Return the same network on one stage, without recomputation."""
    return ":".join(case.split(":")[:2])


def is_right(result):
    return result.get("error", 1) < 1e-5


def has_note(result, code):
    return any(has_code(note, code) for note in result["notes"])


@pytest.mark.parametrize(
    "case", [pytest.param(f"blocks:{name}", marks=pytest.mark.sample(1, group=code)) for name, code in PYTHON.items()]
)
def test_a_block_that_needs_python_trains_as_in_plain_mindspore(case, found):
    result = found[case]
    assert is_right(result), result
    assert has_note(result, PYTHON[case.removeprefix("blocks:")]), result
    if case == "blocks:ThroughNumpy":
        assert "known only at run time" in result["notes"][0]  # not an error in a compiler thread


@pytest.mark.parametrize("case", [f"eager:{name}" for name in EAGER])
def test_eager_mode_trains_python_state_as_in_plain_mindspore(case, found):
    assert is_right(found[case]), found[case]
    assert has_note(found[case], "heard_note_logs") == (case == "eager:Logging"), found[case]


@pytest.mark.parametrize("case", ["blocks:Noisy"])
def test_each_call_of_a_block_draws_new_random_numbers(case, found):
    assert found[case]["distinct_biases"] == 9  # three layers in three micro-batches


@pytest.mark.sample(2)
@pytest.mark.parametrize("case", [f"blocks:{name}" for name in COMPILED])
def test_other_blocks_stay_compiled(case, found):
    result = found[case]
    assert is_right(result), result
    assert not has_note(result, "heard_note_python"), result
    if case == "blocks:Recomputing":
        assert result["recomputed"] == ["layers.1", "layers.2"]


@pytest.mark.parametrize("case", REPEATED_BPROP)
def test_repeated_calls_of_a_cell_with_bprop_compile_to_the_right_gradients(case, found):
    result = found[case]
    assert is_right(result), result
    assert not has_note(result, "heard_note_python"), result


@pytest.mark.parametrize("case", ["blocks:Sliced:all", "eager:Sliced"])
def test_containers_that_the_forward_pass_creates_train_as_in_plain_mindspore(case, found):
    assert is_right(found[case]), found[case]


@pytest.mark.parametrize("case", BASELINES)
def test_separating_the_calls_of_a_cell_with_bprop_changes_no_bit(case, found):
    twice = found[case]
    once = found[BASELINES[case]]
    assert twice["digest"] == once["digest"]
    # Other shapes might have given wrong gradients, so ranks of earlier releases must not join.
    assert (twice["corrections"], once["corrections"]) == (["repeated bprop"], [])


@pytest.mark.sample(3)
@pytest.mark.parametrize("case", [f"blocks:{name}" for name in LAYOUTS])
def test_recomputation_and_pipeline_stages_keep_the_result(case, found):
    result = found[case]
    alone = found[get_baseline(case)]
    assert (result.get("digest"), result.get("evaluation")) == (alone["digest"], alone["evaluation"]), result


@pytest.mark.parametrize(
    "case", [pytest.param(case, marks=pytest.mark.sample(1, group=code)) for case, (code, _) in REFUSED.items()]
)
def test_state_that_cannot_be_reproduced_is_refused(case, found):
    code, arguments = REFUSED[case]
    assert has_code(found[case].get("refused", ""), code, **arguments), found[case]
