"""The built-in rewards. child.py loads this file like a user's, so it imports nothing of Muster.

`answers` has each completion's expected answer: a text, a number, a list of alternatives, or None for no reward.
"""

import re
from collections.abc import Callable
from typing import Any

MARKED_ANSWER = re.compile(r"<answer>((?:(?!<answer>).)*?)</answer>|(?:^|\s)####[ \t]*([^\n]+)\s*\Z", re.DOTALL)
"""The conventions of DeepSeek-R1 and of GSM8K."""
BOX = "\\boxed{"
NOT_A_FORMULA = re.compile(r"(?<!\\)\$|\\boxed|\\\(|\\\[|(?<![\\A-Za-z{])[A-Za-z]{2,} +[A-Za-z]{2,}")
"""LaTeX delimiters, or two words in a row."""


def score_exact(completions: list[Any], answers: list[Any], **_: Any) -> list[float | None]:
    """Give 1 if the final answer is the expected text."""
    return _grade(completions, answers, lambda text, answer: _unbox(text) == _unbox(answer))


def score_math(completions: list[Any], answers: list[Any], **_: Any) -> list[float | None]:
    """Give 1 if the final answer is mathematically equal to the expected one, and None if that cannot be parsed."""
    return _grade(completions, answers, _compare_formulas)


def score_format(completions: list[Any], are_open: list[bool], **_: Any) -> list[float]:
    """Give 1 if a completion begins with its only `<think>`, or its prompt ends with that, and it closes it."""
    texts = ("<think>" * is_open + _get_text(each) for each, is_open in zip(completions, are_open, strict=True))
    return [float(text.rfind("<think>") == 0 and "</think>" in text) for text in texts]


def _grade(
    completions: list[Any], answers: list[Any], compare: Callable[[str, str], bool | None]
) -> list[float | None]:
    rewards = []
    for completion, answer in zip(completions, answers, strict=True):
        text = _select_final_answer(_get_text(completion))
        alternatives = answer if isinstance(answer, list) else [answer]
        results = [compare(text, _select_final_answer(str(each))) for each in alternatives if each is not None]
        rewards.append(max((float(each) for each in results if each is not None), default=None))
    return rewards


def _get_text(completion: Any) -> str:
    return completion if isinstance(completion, str) else str(completion[-1]["content"])


def _select_final_answer(text: str) -> str:
    """Return the text after the reasoning. If it marks an answer, return only the last one, in a box."""
    text = text.rpartition("</think>")[2].strip()
    if not (marked := MARKED_ANSWER.findall(text)):
        return text
    answer = "".join(marked[-1]).strip()
    return answer if NOT_A_FORMULA.search(answer) else f"{BOX}{answer}}}"


def _unbox(text: str) -> str:
    """Return the content of the last box, or else the text."""
    _, box, rest = text.rpartition(BOX)
    depth = 1
    for position, character in enumerate(rest if box else ""):
        depth += (character == "{") - (character == "}")
        if not depth:
            return rest[:position].strip()
    return text


def _compare_formulas(text: str, answer: str) -> bool | None:
    from math_verify import LatexExtractionConfig, parse, verify  # a job's own environment may lack it

    # Without delimiters, the parser would read only the 2 of 2\sqrt{3}.
    expected = parse(answer if NOT_A_FORMULA.search(answer) else f"${answer}$")
    if not expected:
        return None
    # As in TRL, a completion must mark its answer: otherwise any number in it could earn the reward.
    marked = LatexExtractionConfig(boxed_match_priority=0, try_extract_without_anchor=False)
    return bool(verify(expected, parse(text, [marked], extraction_mode="first_match")))
