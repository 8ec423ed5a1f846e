"""The built-in rewards, and their expected answers."""

from contextlib import closing
from dataclasses import replace

import pytest

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason, kind_of
from workers.common.rewards import RewardRequest, RewardSource
from workers.rollouts.rewards import built_in
from workers.rollouts.rewards.answers import find_answer
from workers.rollouts.rewards.process import RewardProcess


def request(*texts, columns=({}, {})):
    return RewardRequest(["p", "q"], list(columns), list(texts), [[1]] * len(texts), 3, 10)


def score(name, asked):
    with closing(RewardProcess([RewardSource(name)], 60, 0)) as process:
        return process.score(asked, lambda: None)


def test_records_without_answers_are_refused():
    with pytest.raises(ProgramError) as caught:
        score("exact", request(*"abcd"))
    assert kind_of(Reason.from_error(caught.value)) == "reward_no_answer"


def test_the_answer_is_in_one_of_the_usual_columns():
    columns = [
        {"answer": 0, "solution": "long"},
        {"answer": "", "solution": "b"},
        {"ground_truth": "c"},
        {"reward_model": {"style": "rule", "ground_truth": ["d"]}},
        {},
    ]
    assert [*map(find_answer, columns)] == [0, "b", "c", ["d"], None]


def test_exact_compares_the_final_answers():
    cases = [
        (" 18\n", 18, 1),
        ("18 or 19", "18", 0),
        ("<think>\\boxed{3}</think> Paris", ["Rome", "Paris"], 1),
        ("so \\boxed{\\frac{1}{2}}.", "\\frac{1}{2}", 1),
        ("<answer>1</answer> no, <answer> New York </answer>", "New York", 1),
        ("#### Steps\nadd\n#### 18", "9 + 9 = 18\n#### 18", 1),
        ("\\boxed{18", "18", 0),
        ("18", None, None),
    ]
    texts, answers, expected = map(list, zip(*cases, strict=True))
    assert built_in.score_exact(texts, answers) == expected


def test_format_needs_one_leading_think_block():
    texts = ["<think>\na\n</think>\nb", "<think>a", "a<think></think>", "<think><think></think>", "b"]
    assert built_in.score_format([[{"content": each}] for each in texts], [False] * 5) == [1, 0, 0, 0, 0]


def test_format_counts_the_think_tag_with_which_a_prompt_ends():
    opened = replace(request(*["a</think>b", "<think>a</think>b"] * 2), open_groups={1})
    assert score("format", opened).rewards == [[0], [1], [1], [0]]


def test_math_compares_values():
    cases = [
        ("\\boxed{0.5}", "$\\frac{1}{2}$", 1),
        ("\\boxed{\\sqrt{12}}", "2\\sqrt{3}", 1),
        ("\\boxed{2}", "2\\sqrt{3}", 0),
        ("so\n#### 1000", "She has 2 times 500.\n#### 1,000", 1),
        ("<answer>18</answer>", 18, 1),
        ("17 or 18", 18, 0),
        ("\\boxed{1}", "no formula here", None),
    ]
    texts, answers, expected = zip(*cases, strict=True)
    asked = replace(request(*texts, columns=[{"answer": each} for each in answers]), prompts=["p"] * len(cases))
    assert score("math", asked).rewards == [[each] for each in expected]
