"""Property tests of the block executor over seeded random architectures and layouts."""

import json
import random
import re

import pytest

from service.settings import ROOT
from tests.support.messages import pattern
from tests.support.ranks.forked import run_module
from tests.support.ranks.runs import list_selected, train

pytestmark = [pytest.mark.mindspore]
CODE = ROOT / "tests" / "programs" / "architectures"
MAX_RANKS = 4
TRAINED_IDIOMS = "CustomGradient", "Jitted", "Padded", "DynamicShape", "Routed", "Teacher", "Toggled", "GradientHooks"
REFUSED_IDIOMS = {
    "eager:Auxiliary:none:2": "blocks_side_channel",
    "eager:Auxiliary:all": "blocks_side_channel",
    "eager:Counter": "blocks_python_state",
    "eager:Undeclared": "refused_forward_changes",
    "blocks:Undeclared": "refused_forward_changes",
    "eager:OwnGenerator": "blocks_python_state",
    "eager:Shuffled": "refused_random",
    "eager:Unregistered": "blocks_unknown_source",
    "blocks:Unregistered": "refused_hidden",
    "eager:CapturedBySum": "blocks_captured_weight",
    "eager:InPlace": "blocks_in_place",
    "eager:Network:none:4": "blocks_too_few",
    "eager:NestedGradient": "blocks_nested_gradient",
}


def longer(*values):
    return pytest.param(*values, marks=pytest.mark.endurance)


def run_cases(cases, folder):
    run_module("tests.numerics.programs.block_reference", "found.json", *cases, folder=folder)
    return json.loads((folder / "found.json").read_text())


def find_errors(found, cases):
    return {case: found[case] for case in cases if isinstance(found[case], str) or not sum(found[case].values()) < 1e-5}


@pytest.mark.parametrize(
    "cases",
    [
        *([f"eager:{number}", f"eager:{number + 5}"] for number in range(5)),
        ["eager:2:all", "blocks:1"],
        ["blocks:3:all"],
        longer([f"blocks:{number}" for number in range(30)]),
    ],
)
def test_gradients_and_buffers_match_plain_mindspore(cases, tmp_path):
    assert find_errors(run_cases(cases, tmp_path), cases) == {}


@pytest.fixture(scope="module")
def idioms(request, tmp_path_factory):
    """The results of the selected idioms. One process trains them all."""
    return run_cases(list_selected(request, "idioms"), tmp_path_factory.mktemp("idioms"))


@pytest.mark.parametrize(
    "case",
    [
        *(f"eager:{name}" for name in TRAINED_IDIOMS),
        *(pytest.param(f"blocks:{name}", marks=pytest.mark.sample(3)) for name in TRAINED_IDIOMS),
        *("eager:Uncompilable", "eager:Auxiliary", "eager:SameArgument", "eager:StockAttention:all"),
        *("blocks:CapturedOwnWeight", "blocks:CapturedByFrozen", "blocks:Auxiliary"),
    ],
)
def test_pynative_idioms_are_trained_correctly(case, idioms):
    assert find_errors(idioms, [case]) == {}


@pytest.mark.parametrize("case", REFUSED_IDIOMS)
def test_unsupported_pynative_idioms_are_refused(case, idioms):
    assert re.search(pattern(REFUSED_IDIOMS[case]), str(idioms[case])), idioms[case]


def test_a_dependency_outside_the_tape_crosses_stages(tmp_path):
    code = CODE.with_name("idioms")
    fields = {"execution": "eager", "params": {"case": "Threshold"}}
    alone = train(code, 1, tmp_path / "alone", **fields).result
    assert train(code, 3, tmp_path / "spread", layout={"stages": 3}, **fields).result == alone


def draw_layout(choice):
    """Return a number of ranks and a layout with model parallelism."""
    while True:
        tensor, stages, optimizer, replicas = (choice.randint(1, most) for most in (3, 4, 2, 2))
        ranks = tensor * stages * optimizer * replicas
        if tensor * stages > 1 and ranks <= MAX_RANKS:
            schedule = choice.choice(["1f1b", "gpipe", "interleaved"][: {1: 1, 2: 3}.get(stages, 2)])
            return ranks, {"tensor": tensor, "stages": stages, "optimizer": optimizer, "schedule": schedule}


def add_weight_sharding(number, ranks, layout):
    """Shard the weights over the replicas, or over as many further ranks as are allowed, in most draws."""
    each = layout["tensor"] * layout["stages"] * layout["optimizer"]
    weights = MAX_RANKS // each
    if weights == 1 or number % 8 == 0:
        return ranks, layout
    return each * weights, layout | {"weights": weights}


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("execution", "number"),
    [
        *(pytest.param("eager", number, marks=pytest.mark.sample(1)) for number in (1, 2, 4, 7, 9)),
        ("blocks", 8),
        *(longer("eager" if number % 4 else "blocks", number) for number in range(10, 40)),
    ],
)
def test_weights_do_not_depend_on_the_layout(execution, number, tmp_path):
    choice = random.Random(f"layout {number}")
    ranks, layout = add_weight_sharding(number, *draw_layout(choice))
    is_cheap = execution == "eager"  # an evaluation and a smaller last batch are compiled separately
    fields = {"execution": execution, "params": {"number": number, "evaluates": is_cheap, "samples": 18 - 3 * is_cheap}}
    fields |= choice.choice(
        [{}, {}, {"compress": {"activations": "fp16"}}, {"precision": {"compute": "fp16", "loss_scale": 8}}]
    )
    alone = train(CODE, 1, tmp_path / "alone", **fields).result
    recompute = choice.choice(["none", "all"])
    spread = train(CODE, ranks, tmp_path / "spread", layout=layout, recompute=recompute, **fields).result
    assert spread == alone
