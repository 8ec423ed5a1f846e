"""Search algorithms that assign layers to pipeline stages."""

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from service.planning.search import Stages, dynamic, exhaustive, genetic, greedy

UNEVEN = Stages(
    # Three layers on two stages. Without recomputation, the first stage has memory for only one layer.
    np.array([[[np.inf, np.inf], [1, 2], [np.inf, 4], [np.inf, 6]], [[np.inf, np.inf], [1, 2], [2, 4], [3, 6]]]),
    np.zeros(4),
    micro_batch_count=8,
)


@st.composite
def problems(draw: st.DrawFn) -> Stages:
    count = draw(st.integers(1, 4))
    ways = draw(st.integers(1, 2))
    layers = draw(st.integers(count, 7))
    seconds = np.full((count, layers + 1, ways), np.inf)
    for stage in range(count):
        for way in range(ways):
            most = draw(st.integers(0, layers))
            times = draw(st.lists(st.integers(1, 9), min_size=most, max_size=most))
            seconds[stage, 1 : most + 1, way] = np.cumsum(times)
    after = np.array(draw(st.lists(st.integers(0, 20), min_size=layers + 1, max_size=layers + 1)), dtype=float)
    return Stages(seconds, after, draw(st.integers(1, 12)))


@given(problems())
@settings(max_examples=500, deadline=None)
@pytest.mark.slow
def test_dynamic_programming_matches_exhaustive_search(of: Stages) -> None:
    best = exhaustive(of)
    found = dynamic(of)
    assert (best is None) == (found is None)
    if best and found:
        assert of.step(found) == pytest.approx(of.step(best))


@given(problems())
@settings(max_examples=50, deadline=None)
@pytest.mark.slow
def test_heuristics_do_not_beat_the_optimum(of: Stages) -> None:
    for search in (greedy, genetic):
        if found := search(of):
            assert sum(layers for layers, _ in found) == of.layers
            assert of.step(found) >= of.step(dynamic(of) or ()) - 1e-9


@pytest.mark.parametrize("search", [exhaustive, dynamic, greedy, genetic])
def test_a_stage_without_memory_gets_fewer_layers(search: object) -> None:
    assert callable(search)
    assert search(UNEVEN) == ((1, 0), (2, 0))


def test_exhaustive_search_refuses_large_problems() -> None:
    many = Stages(np.ones((32, 97, 3)), np.zeros(97), 64)
    with pytest.raises(ValueError, match="--search dynamic"):
        exhaustive(many)
