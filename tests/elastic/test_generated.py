"""Generated scripts give the results of plain MindSpore, also after a kill, or are refused by name.

A test's id is the seed of its draw. To replay draw 123, whose kill then has the same step but other timing:

    TEST_SEED=123 make one T="tests/elastic/test_generated.py::test_two_hundred_draws[seed=123]"
"""

from itertools import count

import pytest

from tests.elastic.generated.checking import check_draw, judge_failure
from tests.elastic.generated.drawing import MODEL_TRAINING, START, draw_script
from tests.elastic.generated.outputs import TOLERANCE, list_differences, parse_files
from tests.support.selection.sampling import draw_seeds, session_seed
from workers.common.messages.reason import Reason
from workers.local import LocalFailed


def find_seed(first, condition):
    return next(seed for seed in count(first) if condition(draw_script(seed)))


def must_train(script):
    return script.has_reference and not script.may_be_refused


def select_seeds(first):
    """Return a draw that must train as under msrun, and one that Muster may refuse, which is usually quick."""
    return [
        find_seed(first, lambda script: script.is_sharded and must_train(script)),
        find_seed(first, lambda script: script.workers == 1 and script.has_reference and script.may_be_refused),
    ]


def assert_right(seed, folder):
    verdict = check_draw(seed, folder)
    assert verdict.outcome != "wrong", verdict.describe()


@pytest.mark.mindspore
@draw_seeds(select_seeds(session_seed()))
def test_sampled_draws(seed, tmp_path):
    assert_right(seed, tmp_path)


@pytest.mark.mindspore
@pytest.mark.endurance
@draw_seeds(range(session_seed(), session_seed() + 200))
def test_two_hundred_draws(seed, tmp_path):
    assert_right(seed, tmp_path)


def test_every_idiom_is_drawn_and_most_scripts_must_train_as_in_plain_mindspore():
    scripts = [draw_script(seed) for seed in range(600)]
    names = [idiom.name for slot in (*START, *MODEL_TRAINING) for idiom in slot.idioms]
    assert sorted({idiom.name for script in scripts for idiom in script.idioms}) == sorted(names)
    assert sum(not script.may_be_refused for script in scripts) > 0.6 * len(scripts)
    assert sum(map(must_train, scripts)) > 0.4 * len(scripts)
    assert draw_script(7).render() == scripts[7].render()


@pytest.mark.parametrize(
    ("reason", "is_refusable", "outcome"),
    [
        (Reason.of("elastic_own_loop", where="train.py, line 3"), True, "refused"),
        (Reason.of("elastic_own_loop", where="train.py, line 3"), False, "wrong"),
        (Reason.of("elastic_own_loop", where="somewhere"), True, "wrong"),
        (Reason.of("elastic_raised", where="train.py, line 3", why="KeyError"), True, "wrong"),
        ("train.py, line 3: no code", True, "wrong"),
    ],
    ids=["by name", "acceptable script", "no line", "exception", "no code"],
)
def test_a_refusal_needs_a_code_a_line_and_an_idiom_that_allows_it(reason, is_refusable, outcome):
    script = draw_script(find_seed(0, lambda script: script.may_be_refused == is_refusable))
    assert judge_failure(script, LocalFailed(reason)).outcome == outcome


@pytest.mark.parametrize(
    ("files", "differences"),
    [
        ({"log": b"step 1 loss 0.500001\nstep 2 loss 2.5e-01"}, 0),
        ({"log": b"step 1 loss 0.501\nstep 2 loss 0.25"}, 1),
        ({"log": b"step 1 loss nan\nstep 2 loss 0.25"}, 1),
        ({"log": b"step 1 loss 0.5\nstep 3 loss 0.25"}, 1),
        ({"log": b"step 1 loss 0.5"}, 1),
        ({"other": b"step 1 loss 0.5\nstep 2 loss 0.25"}, 2),
    ],
    ids=["rounding", "value", "nan", "step", "truncated", "name"],
)
def test_files_may_differ_only_by_rounding(files, differences):
    expected = parse_files({"log": b"step 1 loss 0.5\nstep 2 loss 0.25"})
    assert len(list_differences(parse_files(files), expected, TOLERANCE)) == differences
