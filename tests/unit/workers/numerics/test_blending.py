"""The order of a stream: the permutation of each source, and the blend, compared with a brute-force reference."""

import hashlib
from collections import Counter
from fractions import Fraction
from itertools import permutations
from random import Random

import numpy as np
import pytest

from tests.support.allocations import allocating_less_than
from tests.support.messages import has_code, pattern
from tests.support.selection.sampling import draw_seeds
from workers.common.errors import ProgramError
from workers.numerics.blending import Blend, SourcePlan, compute_quotas, create_blend, find_change, plan_sources
from workers.numerics.permutation import Permutation

WINDOW = 1024


def list_order(length, seed=0, name="a", epoch=0):
    order = Permutation(length, seed, name, epoch)
    return [order[place] for place in range(length)]


def assign_by_brute_force(weights, count):
    """Yield (name, draw) by Tijdeman's rule, one position at a time and without a table."""
    shares = {name: Fraction(weight, sum(weights.values())) for name, weight in sorted(weights.items()) if weight}
    margin = Fraction(1, max(2, 2 * len(shares) - 2))
    drawn = Counter()
    for time in range(1, count + 1):
        lagging = [name for name, share in shares.items() if share * time - drawn[name] >= margin]
        name = min(lagging, key=lambda name: (drawn[name] + 1 - margin) // shares[name])
        yield name, drawn[name]
        drawn[name] += 1


def measure_window_error(phases, begin, end):
    """Return the largest difference between a source's count and its share, in any window of [begin, end)."""
    blend = Blend(phases)
    names = np.array([blend.locate(position)[0] for position in range(begin, end)])
    phase_of = np.searchsorted(sorted(phases), np.arange(begin, end), "right") - 1
    errors = []
    for name in blend.names:
        shares = np.array([phases[first].get(name, 0) / sum(phases[first].values()) for first in sorted(phases)])
        lead = np.cumsum([0, *((names == name) - shares[phase_of])])
        errors.append(np.abs(lead[WINDOW:] - lead[:-WINDOW]).max())
    return max(errors)


def draw_weights(random, count):
    weights = {f"s{number}": random.choice([0, 1, 2, random.randint(1, 40)]) for number in range(count)}
    return weights | {f"s{random.randrange(count)}": random.choice([1, 30, 500])}


def test_the_permutation_and_the_blend_never_change():
    """Stored checkpoints continue these orders. Never update the values."""
    assert list_order(10, 7, "web", 0) == [8, 1, 6, 4, 3, 2, 5, 9, 7, 0]
    assert list_order(10, 7, "网页", 3) == [7, 2, 6, 5, 4, 1, 3, 0, 8, 9]
    large = Permutation(10**12, 2**63 - 1, "code", 1)
    assert [large[place] for place in (0, 1, 10**12 - 1)] == [406705630490, 178142892709, 437642306096]
    blend = Blend({0: {"a": 5, "b": 3, "c": 2}, 7: {"a": 1, "c": 1, "d": 1}})
    assert "".join(blend.locate(position)[0] for position in range(20)) == "abacabacdacdacdacdac"
    rounded = Blend(
        {0: {"a": 0.7000001, "b": 1 / 3, "c": 0.01}, 10**9 + 1: {f"s{n}": n for n in range(100)} | {"a": 9}}
    )
    places = [rounded.locate(position) for position in range(10**9 - 500, 10**9 + 500)]
    assert hashlib.sha256(repr(places).encode()).hexdigest()[:16] == "b21c7c646ac90544"


@pytest.mark.parametrize("length", [1, 2, 3, 63, 64, 65, 1000])
@draw_seeds()
def test_a_permutation_has_each_index_once(length, seed):
    assert sorted(list_order(length, seed)) == list(range(length))
    for place in (-1, length):
        with pytest.raises(IndexError):
            Permutation(length, 0, "a", 0)[place]


def test_each_part_of_the_key_gives_another_permutation():
    keys = [(0, "a", 0), (1, "a", 0), (0, "b", 0), (0, "a", 1), (1, "1|a", 0), (11, "a", 0), (1, "a", 1)]
    assert len({tuple(list_order(30, *key)) for key in keys}) == len(keys)


def test_a_permutation_is_as_even_as_a_full_shuffle():
    counts = Counter(tuple(list_order(3, epoch=epoch)) for epoch in range(600))
    assert counts.keys() == set(permutations(range(3)))
    assert sum((count - 100) ** 2 / 100 for count in counts.values()) < 20.5  # χ² with 5 degrees of freedom, p = 0.001
    order = Permutation(10**12, 0, "a", 0)
    tenths = np.array([order[place] // 10**11 for place in range(5001)])
    pairs = np.bincount(tenths[:-1] * 10 + tenths[1:], minlength=100)
    assert ((pairs - 50) ** 2 / 50).sum() < 148.2  # 99 degrees of freedom


@pytest.mark.parametrize("count", [1, 2, 3, 8])
@draw_seeds()
def test_the_blend_equals_the_brute_force_reference(count, seed):
    weights = draw_weights(Random(seed + count), count)
    expected = list(assign_by_brute_force(weights, min(1500, 2 * sum(weights.values()) + 7)))
    blend = Blend({0: weights})
    assert [blend.locate(position) for position in range(len(expected))] == expected
    for position in (0, 1, len(expected) // 2, len(expected)):
        assert Counter(blend.count_before(position)) == Counter(name for name, _ in expected[:position])


@pytest.mark.parametrize(
    "weights",
    [
        {"a": 0.6180339887, "b": 0.2718281828, "c": 0.1101378285},
        {f"s{number}": number + 1 for number in range(100)},
        {f"s{number}": 1 for number in range(99)} | {"dominant": 901},
        {"common": 0.9999, "rare": 0.00005, "rarer": 0.00001, "other": 0.00004},
    ],
    ids=["rounded", "hundred", "dominant", "extreme"],
)
@draw_seeds()
def test_each_share_of_any_window_is_right_within_two_samples(weights, seed):
    begin = Random(seed).randrange(10**12)
    assert measure_window_error({0: weights}, begin, begin + 2 * WINDOW) < 2
    counts = Blend({0: weights}).count_before(begin)
    quotas = compute_quotas(weights)
    assert all(abs(counts[name] - Fraction(begin * quota, sum(quotas.values()))) < 1 for name, quota in quotas.items())


def test_a_phase_makes_up_for_the_remainders_of_the_one_before():
    """The seeds are fixed, since no order that ignores later phases can guarantee this for all weights."""
    for seed, count in enumerate([3, 5, 10, 10, 30, 30, 100]):
        random = Random(seed)
        border = random.randint(WINDOW, 10**6)
        phases = {0: draw_weights(random, count), border: draw_weights(random, count)}
        assert measure_window_error(phases, border - WINDOW, border + WINDOW) < 2
    border = 987_676_509  # two sources are dropped while they are ahead, so the first table to be tried misses by 2.2
    phases = {0: {"a": 59, "b": 81, "c": 1000, "d": 79, "e": 4}, border: {"a": 8, "d": 1000, "e": 4}}
    assert measure_window_error(phases, border - WINDOW, border + WINDOW) < 2


@draw_seeds()
def test_each_source_counts_its_own_draws_through_the_phases(seed):
    random = Random(seed)
    phases = {begin: draw_weights(random, 6) for begin in (0, *random.sample(range(1, 600), 12))}
    blend = Blend(phases)
    drawn = dict.fromkeys(blend.names, 0)
    for position in range(700):
        assert blend.count_before(position) == drawn
        name, draw = blend.locate(position)
        assert draw == drawn[name]
        assert phases[max(begin for begin in phases if begin <= position)][name] > 0
        drawn[name] += 1


def test_nothing_but_the_shares_so_far_decides_a_position():
    def list_places(phases):
        blend = Blend(phases)
        return [blend.locate(position) for position in range(40)]

    expected = list_places({0: {"a": 3, "b": 3, "c": 4}})
    assert list_places({0: {"c": 0.4, "b": np.float32(0.3), "a": 0.3, "0": 0}}) == expected
    assert list_places({0: {"a": 3, "b": 3, "c": 4}, 13: {"a": 6, "b": 6, "c": 8}, 40: {"d": 1}}) == expected


@pytest.mark.parametrize("weights", [{"a": 1 / 3, "b": 0.9}, {"a": 1, "b": 1000.0001}, {"a": 3**25, "b": 2**28}])
def test_rounded_quotas_are_close_and_reproduce_themselves(weights):
    quotas = compute_quotas(weights)
    assert compute_quotas(quotas) == quotas
    for name, weight in weights.items():
        assert quotas[name] / sum(quotas.values()) == pytest.approx(weight / sum(weights.values()), rel=0.01)


def test_a_far_position_takes_no_more_memory():
    with allocating_less_than(100_000):
        blend = Blend({0: {"a": 7, "b": 3}, 10**11: {"a": 1, "b": 1}})
        name, draw = blend.locate(10**12)
        row = Permutation(10**12, 0, name, 0)[draw]
    assert (name, draw) == ("a", 7 * 10**10 + 45 * 10**10)
    assert 0 <= row < 10**12


def test_the_plan_gives_each_sources_samples_share_and_repetitions():
    sizes = {"a": 10, "b": 30, "c": 8}
    blend = create_blend(sizes, {"a": 1, "b": 3}, {"5": {"a": 1}}, batch=8)
    plans = {"a": SourcePlan(50, 0.625, 5.0), "b": SourcePlan(30, 0.375, 1.0), "c": SourcePlan(0, 0.0, 0.0)}
    assert plan_sources(blend, sizes, 80) == plans
    assert create_blend(sizes, None, None, batch=8).count_before(48) == sizes


@pytest.mark.parametrize(
    ("weights", "phases", "code", "arguments"),
    [
        *(({"web": bad}, None, "mixture_bad_weight", {"name": "web"}) for bad in (-1, -0.5, np.nan, np.inf, "1", True)),
        ({"web": 0}, None, "mixture_no_weight", {}),
        ({}, None, "mixture_no_weight", {}),
        ([1, 2], None, "mixture_bad_weights", {}),
        ({"webb": 1}, None, "mixture_unknown_source", {"name": "'webb'", "names": "code, web"}),
        ({"web": 1, "code": 1e-7}, None, "mixture_small_share", {"name": "code"}),
        (None, [{"web": 1}], "mixture_bad_phases", {}),
        *((None, {bad: {"web": 1}}, "mixture_bad_step", {}) for bad in (-1, 0.5, "1B", True, "²")),
        (None, {5: {"web": 1}, "5": {"code": 1}}, "mixture_bad_step", {}),
        ({"web": 1}, {0: {"code": 1}}, "mixture_first_phase", {}),
        (None, {9: {"web": None}}, "mixture_in_phase", {"step": "9", "why": pattern("mixture_bad_weight")}),
    ],
)
def test_invalid_weights_and_phases_are_named(weights, phases, code, arguments):
    with pytest.raises(ProgramError, match=pattern(code, **arguments)):
        create_blend({"web": 5, "code": 5}, weights, phases, batch=4)


@pytest.mark.parametrize("name", ["", " web", "a\nb", "x" * 65, 3, "\ud800"], ids=range(6))
def test_invalid_names_are_refused(name):
    with pytest.raises(ProgramError, match=pattern("mixture_bad_name")):
        create_blend({name: 5}, None, None, batch=4)


@pytest.mark.parametrize(
    ("phases", "begin"),
    [
        ({0: {"a": 2, "b": 4}, 8: {"a": 5}}, None),
        ({0: {"a": 1, "b": 2, "c": 0}, 8: {"a": 1}, 20: {"c": 1}}, None),
        ({0: {"a": 1, "b": 2}, 8: {"a": 1}, 16: {"c": 1}}, "4"),
        ({0: {"a": 1, "b": 2}, 12: {"a": 1}}, "2"),
        ({0: {"a": 1, "b": 1}, 8: {"a": 1}}, "0"),
    ],
)
def test_only_a_change_before_the_checkpoint_is_reported(phases, begin):
    change = find_change({"0": {"a": 1, "b": 2}, "2": {"a": 1}}, Blend(phases), batch=4, step=5)
    assert change is None if begin is None else has_code(change, "mixture_weights_changed", begin=begin, step="5")
