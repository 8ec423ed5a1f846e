"""DeepSeek, GLM and TeleChat3 against transformers, with a tenth of the tolerance of test_families.py."""

import math
from itertools import count, islice

import pytest

from tests.numerics.finetune.draws import make_draw, select_family
from tests.numerics.recipes.recipe_runs import measure_errors, start_reference

pytestmark = [pytest.mark.mindspore, pytest.mark.endurance]
FAMILIES = ("deepseek_v3", "glm4", "glm4_moe", "glm4_moe_lite", "telechat3")
DRAWS = 20
TOLERANCE = 1e-4
COMPARED = ("gradient of", "update of", "logits of", "exported")
KNOWN_MISSES = {("glm4_moe", 10): 2e-4, ("glm4_moe", 34): 2e-4}
"""Bounds on the draws that exceed the tolerance on some CPUs. Their hidden sizes, 4 and 6, amplify rounding.

Draw 10 differs by 1.4e-4, but is closer to a float64 result (5e-5) than transformers is (8e-5). With AVX2, draw 34
differs by 1.06e-4, and from float64 by 9e-5. On 30 copies of its weights that differ by rounding, transformers differs
from float64 by up to 6e-5."""


def list_seeds(family):
    return islice((seed for seed in count() if select_family(seed) == family), DRAWS)


@pytest.fixture(scope="module")
def reference():
    with start_reference() as call:
        yield call


@pytest.mark.parametrize(("family", "draw"), [(family, seed) for family in FAMILIES for seed in list_seeds(family)])
def test_a_draw_matches_without_an_allowance_for_rounding(reference, tmp_path, family, draw):
    found = measure_errors(reference, make_draw(draw), tmp_path, math.inf)
    errors = {name: error for name, error in found.items() if any(kind in name for kind in COMPARED)}
    bound = KNOWN_MISSES.get((family, draw), TOLERANCE)
    assert {name: error for name, error in errors.items() if not error <= bound} == {}
    if (worst := max(errors.values())) > TOLERANCE:
        pytest.xfail(f"a known error of {worst:.1e} exceeds {TOLERANCE:g}")
