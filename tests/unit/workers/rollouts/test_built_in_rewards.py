"""The built-in rewards, and their expected answers."""

import time
from contextlib import closing
from dataclasses import replace

import pytest

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason, kind_of
from workers.common.rewards import RewardRequest, RewardSource
from workers.rollouts.rewards import built_in
from workers.rollouts.rewards.answers import build_built_in_arguments
from workers.rollouts.rewards.process import RewardProcess


def request(*texts, columns=({}, {})):
    return RewardRequest(["p", "q"], list(columns), list(texts), [[1]] * len(texts), 3, 10)


def score(name, asked):
    with closing(RewardProcess([RewardSource(name)], 60, 0)) as process:
        return process.score(asked, lambda: None)


def grade(name, text, columns, prompt="p", **fields):
    asked = RewardRequest([prompt], [columns], [text], [[1]], 0, 1, **fields)
    [reward] = getattr(built_in, f"score_{name}")([text], **build_built_in_arguments(RewardSource(name), asked))
    return reward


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
        {"answer": None},
    ]
    assert [grade("exact", *each) for each in zip("0bcde", columns, strict=True)] == [1, 1, 1, 1, None]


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
    assert [(text, answer, grade("exact", text, {"answer": answer})) for text, answer, _ in cases] == cases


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


FORMS = {
    "gsm8k": (
        "Two crates hold 2 * 800 = <<2*800=1600>>1,600 pears.\n#### 1,600",
        ["#### 1600", "**#### 1,600**", "#### $1600 in total.", "#### 1600\nAsk again.", "#### Steps\n\\boxed{1600}"],
        ["#### 160", "#### 1600 or 1700", "#### 1600 million", "#### 1600\n#### 17", "#### 1600. Add\nNo idea."],
    ),
    "dapo": (
        "-34",
        ["So.\nAnswer: -34", "**Final Answer:** $-34$.", "answer:\n**-34**", "\\boxed{2}\nAnswer: -34"],
        ["Answer: 34", "Answer: -34, 2", "Answer: $-34$ or 2", "Answer: -34\nAnswer: 2", "\\boxed{-34}\nAnswer: 2"],
    ),
    "boxes": (
        r"We add them, and get $\boxed 7$.",
        [r"Answer: \boxed{x = 7}", "\\boxed{7}\nAnswer: I count 7.", "\\boxed{7}\n#### 2 Checks\nOK", r"\fbox{7}"],
        [r"$\boxed{6}$ or $\boxed{7}$", r"\boxed{7 \text{ or 6}}", r"\boxed{7} No: \boxed{6}", r"\boxed{}"],
    ),
    "fraction": (r"\dfrac38", [r"\boxed{\frac{3}{8}}", "Answer: 3/8"], [r"\boxed{38}", r"\boxed{\frac83}"]),
    "interval": (r"\left[ 1, 4 \right)", [r"\boxed{[1,4)}"], [r"\boxed{[1,4]}", r"\boxed{1}"]),
    "unit": (r"3\sqrt{7} \text{ square feet}", [r"\boxed{3\sqrt7}", r"#### 3\sqrt7 square feet"], [r"\boxed{3}"]),
    "degrees": (r"75^\circ", [r"\boxed{75}", r"\boxed{75^{\circ}}"], [r"\boxed{57^\circ}"]),
    "money": (r"\$42,\!500", [r"\boxed{42500}", r"\boxed{42{,}500}"], [r"\boxed{42}"]),
    "aime": ("046", [r"\boxed{46}", r"\boxed{046}"], [r"\boxed{460}"]),
    "amc": (31.0, [r"\boxed{31}", r"\boxed{31.0}"], [r"\boxed{310}", r"\boxed{31.5}"]),
    "small": (1e-7, [r"\boxed{0.0000001}"], [r"\boxed{0.0000002}", r"\boxed{0}", r"\boxed{1}"]),
    "gaokao": (r"$3-2\mathrm{i}$", [r"\boxed{3 - 2i}", "故答案为\uff1a$3-2i$\uff0e"], [r"\boxed{1}", "答案是 3+2i"]),
    "blanks": (r"4;$\frac{2}{7}$", ["【答案】4\uff1b$\\frac27$ <eoa>"], [r"\boxed{\frac{2}{7};4}", r"\boxed{4}"]),
    "choice": ("B", ["故选\uff1aB。", r"\boxed{\text{B}}"], ["故选 C", "答案是 B 或 C"]),
    "option": (
        "B",
        ["Answer: (B)", r"\boxed{\textbf{(B)}\ 12}", "Answer: B) 28%", "<answer>B. the moon</answer>"],
        ["Answer: (C)", "Answer: (B), (C)", "Answer: B) 1 C) 2", "Answer: (B) is wrong", "Answer: B.C", "(B) first"],
    ),
    "chinese": ("x=1 是必要条件", ["答案\uff1ax=1 是必要条件。"], ["答案\uff1ax=1 是充分条件", r"\boxed{1}"]),
    "counted": (12, ["答案是12个。", "答案\uff1a\uff11\uff12"], ["答案是12万", "答案是12或13", "答案不是12"]),
    "skywork": ('["58"]', [r"\boxed{58}"], [r"\boxed{5}"]),
    "search": ({"target": ["8", "eight"]}, ["<answer> 8 </answer>", "<answer>eight</answer>"], ["<answer>9</answer>"]),
}
"""A stored answer, right completions and wrong ones."""


@pytest.mark.parametrize("name", ["exact", "math"])
@pytest.mark.parametrize("form", FORMS)
def test_only_right_answers_earn_the_reward(name, form):
    answer, right, wrong = FORMS[form]
    rewards = {text: grade(name, text, {"ground_truth": answer}, "Find $n$.") for text in right + wrong}
    assert rewards == dict.fromkeys(right, 1) | dict.fromkeys(wrong, 0)


@pytest.mark.parametrize(
    ("answer", "other"),
    [
        ("011", "11"),
        ("11", "011"),
        ("3.10", "3.1"),
        ("1 2 3", "123"),
        ("1,2", "12"),
        ("1 2\n3 4", "1 2 3 4"),
        ("now here", "nowhere"),
        ("Polish", "polish"),
        ("5 pm", "5"),
        ("x=2", "y=2"),
        ("23", "2**3"),
        ("^a{2}$", "^a{2}"),
        (r"5\text{ cm}", r"5\text{ km}"),
        ('["a", "b"]', "a"),
        ("Acme Inc.", "Acme"),
    ],
)
def test_exact_keeps_different_texts_apart(answer, other):
    for form in ("{}", "<answer>{}</answer>", "{}" if "\n" in answer else "#### {}"):
        assert [grade("exact", form.format(each), {"answer": answer}) for each in (answer, other)] == [1, 0]


@pytest.mark.parametrize(
    ("answer", "right", "wrong"),
    [
        ("4e7", [r"4 \times 10^7", "40,000,000", r"v = 0.4\cdot10^{8} \mathrm{~m}"], ["7e4", "4", "1e" + "9" * 30]),
        ("2.5e-12", [r"2.50 \times 10^{-12}\text{ J}", "25E-13"], [r"2.6 \times 10^{-12}", "0"]),
        (r"10^{-9}", ["1e-9", r"\frac{1}{10^9}"], ["0.000000002", "0.0"]),
        ("3e-2", ["0.03", "-2+3e"], ["0.3"]),
        ("x=0", ["0.0"], ["y=0"]),
    ],
)
def test_math_reads_scientific_notation(answer, right, wrong):
    rewards = {each: grade("math", f"\\boxed{{{each}}}", {"answer": answer}) for each in right + wrong}
    assert rewards == dict.fromkeys(right, 1) | dict.fromkeys(wrong, 0)


def test_math_reads_a_formula_that_a_sentence_announces():
    texts = ["The answer is $0.5$.", "Answer: $0.5$ (rounded)", "Final answer:\n\\[\n0.5\n\\]", "Try $0.5$."]
    assert [grade("math", each, {"solution": r"So it is $\frac12$."}) for each in texts] == [1, 1, 1, 0]


@pytest.mark.parametrize("value", [{"target": 6, "numbers": [2, 3]}, [True, False], float("nan")])
def test_a_value_that_is_no_answer_gives_no_reward(value):
    assert grade("exact", "6", {"ground_truth": value}) is None


@pytest.mark.parametrize("name", ["exact", "math"])
def test_unfinished_reasoning_earns_nothing(name):
    texts = [r"\boxed{4}", r"<think>\boxed{4}", r"a</think>\boxed{4}", r"a</think><think>\boxed{4}"]
    assert [grade(name, each, {"answer": 4}) for each in texts] == [1, 0, 1, 0]
    assert [grade(name, each, {"answer": 4}, open_groups={0}) for each in texts] == [0, 0, 1, 0]


def test_a_timeout_of_math_verify_is_a_failure(monkeypatch):
    monkeypatch.setattr(built_in, "MATH_VERIFY_TIMEOUT_SECONDS", 0)
    assert grade("math", r"\boxed{2+2}", {"answer": 4}) == 1
    with pytest.raises(TimeoutError):
        grade("math", r"\boxed{2+3}", {"answer": 4})


@pytest.mark.parametrize("piece", [" ", "<answer>", "\\boxed{", "\\boxed{1},", "#### a\n", "answer: \\[", "1", "*"])
def test_a_repetitive_completion_takes_linear_time(piece):
    grade("math", "", {"answer": 4})  # imports math-verify
    began = time.process_time()
    assert [grade(name, f"#### {piece * 20_000}x", {"answer": 4}) for name in ("exact", "math")] == [0, 0]
    assert time.process_time() - began < 3
