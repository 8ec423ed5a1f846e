"""Generated own loops end exactly as in plain MindSpore after kills, and are rerun only if an idiom allows it.

A test's id is the seed of its draw. To replay draw 123:

    python -m tests.elastic.generated --own-loops --first 123
"""

from itertools import count

import pytest

from tests.elastic.generated.checking import FINAL_WEIGHTS
from tests.elastic.generated.loops.checking import check_draw, judge_run
from tests.elastic.generated.loops.drawing import NESTED_SLOTS, SECTIONS, draw_script
from tests.elastic.generated.loops.runs import Run
from tests.support.selection.sampling import draw_seeds, session_seed

FILES = [(FINAL_WEIGHTS, b"weights"), ("train.log", b"ab")]
PLAIN = Run([list("abcde")], FILES)


def find_seed(first, condition):
    return next(seed for seed in count(first) if condition(draw_script(seed)))


def select_seeds(first):
    """Return three draws that must resume, each of another kind. Two ranks take too long for CI."""

    def select(condition):
        return find_seed(first, lambda script: condition(script) and not (script.may_be_rerun or script.is_sharded))

    return [
        select(lambda script: script.has("graph_mode")),
        select(lambda script: script.has("blocking_launches") and script.has("jit_step")),
        select(lambda script: script.has("blocking_launches") and not script.has("jit_step")),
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


def test_every_idiom_is_drawn_and_most_scripts_must_resume():
    scripts = [draw_script(seed) for seed in range(800)]
    slots = *(slot for _, slots in SECTIONS for slot in slots), *NESTED_SLOTS
    names = [idiom.name for slot in slots for idiom in slot.idioms]
    assert sorted({idiom.name for script in scripts for idiom in script.idioms}) == sorted(names)
    assert sum(not script.may_be_rerun for script in scripts) > 0.9 * len(scripts)
    assert draw_script(7).render() == scripts[7].render()


@pytest.mark.parametrize(
    ("attempts", "files", "is_rerun", "may_be_rerun", "outcome"),
    [
        pytest.param("abc bcd cde", FILES, False, False, "agreed", id="resumed"),
        pytest.param("abc abcde", FILES, False, True, "wrong", id="silent rerun"),
        pytest.param("abc abcde", FILES, True, False, "wrong", id="needless rerun"),
        pytest.param("abc abcde", FILES[:1], True, True, "rerun", id="declared rerun"),
        pytest.param("abc abcde", [(FINAL_WEIGHTS, b"other")], True, True, "wrong", id="rerun with other weights"),
        pytest.param("abc e", FILES, False, False, "wrong", id="skipped line"),
        pytest.param("abc bcd", FILES, False, False, "wrong", id="early end"),
        pytest.param("abc bxd bcde", FILES, False, False, "wrong", id="wrong line in a lost attempt"),
        pytest.param("abc cde", FILES[:1], False, False, "wrong", id="missing file"),
        pytest.param("abc cde", [FILES[0], ("train.log", b"aab")], False, False, "wrong", id="repeated log line"),
    ],
)
def test_only_an_exact_resume_or_a_declared_rerun_passes(attempts, files, is_rerun, may_be_rerun, outcome):
    script = draw_script(find_seed(0, lambda script: script.may_be_rerun == may_be_rerun))
    killed = Run([list(lines) for lines in attempts.split()], files, ("why",) if is_rerun else ())
    assert judge_run(script, killed, PLAIN).outcome == outcome
