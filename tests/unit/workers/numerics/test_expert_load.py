"""The rule for the warning about idle experts."""

import numpy as np
import pytest

from workers.numerics.policies.expert_load import ExpertLoad


def list_warnings(route, steps, steps_total=1000):
    """Return the step and the arguments of each warning. `route(step)` gives the tokens by layer and expert."""
    load = ExpertLoad()
    warnings = []
    for step in range(1, steps + 1):
        tokens = route(step)
        load.add(range(len(tokens)), tokens)
        if warning := load.end_step(step, steps_total):
            warnings.append((step, {name: int(value) for name, value in warning.parts["values"].items()}))
    return warnings


def starve(experts, share=0.0):
    """Return the tokens of 48 layers of 20 experts, in which those given of layer 7 get a share of the others'."""
    tokens = np.full((48, 20), 50.0)
    tokens[7, experts] *= share
    return tokens


def test_one_collapsed_layer_gets_one_warning():
    figures = {"layer": 7, "count": 3, "total": 20, "first": 1, "last": 200, "affected": 1, "layers": 48}
    assert list_warnings(lambda _: starve([0, 5, 9], 0.05), 700) == [(200, figures)]


def test_the_warning_names_the_steps_of_a_later_collapse():
    [(step, figures)] = list_warnings(lambda step: starve([0, 1, 2] if step > 250 else []), 700)
    assert (step, figures["first"], figures["last"]) == (500, 301, 500)


@pytest.mark.parametrize(("steps_total", "expected"), [(200, 200), (30_000, 600), (500_000, 2000)])
def test_a_longer_job_has_longer_to_balance_its_experts(steps_total, expected):
    assert [step for step, _ in list_warnings(lambda _: starve([0, 1, 2]), 2000, steps_total)] == [expected]


@pytest.mark.parametrize(
    "route",
    [
        pytest.param(lambda _: starve([0, 1]), id="a tenth of the experts"),
        pytest.param(lambda _: starve([0, 1, 2], 0.2), id="an uneven load"),
        pytest.param(lambda step: starve(range(15) if step < 180 else []), id="a router that recovers"),
        pytest.param(lambda step: starve(range((step - 1) // 100, 20, 4)), id="other experts in each window"),
        pytest.param(lambda step: np.eye(20)[[step % 20]] * 4096, id="one expert per micro-batch"),
    ],
)
def test_no_warning_for(route):
    assert list_warnings(route, 400) == []


def test_short_micro_batches_get_a_warning_only_for_experts_that_are_never_chosen():
    generator = np.random.default_rng(0)

    def route_among(count):
        return lambda _: np.bincount(generator.integers(0, count, 8), minlength=128)[None]

    assert list_warnings(route_among(128), 3200) == []
    assert [(step, each["count"]) for step, each in list_warnings(route_among(100), 3200)] == [(3200, 28)]
