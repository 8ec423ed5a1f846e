"""The built-in rewards. child.py loads this file like a user's, so it imports nothing of Muster.

`answers` has each completion's alternative expected answers, and `are_open` whether its prompt ends with `<think>`.
A completion has only one final answer, so further guesses gain nothing. Patterns that scan a whole completion take
linear time, and the others get at most MAX_FORMULA_CHARACTERS.

One grader reads all common answer markers. verl chooses a grader by `data_source`, which most files lack. `exact` never
evaluates a formula, because it also grades tasks in which `3.10` is not `3.1`.
"""

import re
import time
from collections.abc import Callable
from decimal import Decimal
from typing import Any, NamedTuple

MAX_FORMULA_CHARACTERS = 1000
MAX_PROSE_CHARACTERS = 4000
"""The end of a completion in which math-verify looks for a phrase such as "the answer is $2$"."""
MATH_VERIFY_TIMEOUT_SECONDS = 5
"""The default of its `parse` and `verify`."""
MIN_ROUNDED_VALUE = Decimal("0.0001")
"""math-verify rounds to six decimals, which would equate different numbers below this."""

TAGGED = re.compile(r"<answer>((?:(?!<answer>).)*?)</answer>", re.DOTALL)
LINE_MARKER = re.compile(
    r"(?<![#\w])####(?!#)|\b(?i:answer)[* ]{0,3}[:\uff1a]|(?:答案[是为]|故选|【答案】)[:\uff1a]?|答案\*{0,2}[:\uff1a]"
)
"""The conventions of GSM8K, DAPO-Math and Gaokao."""
BOX_TOKEN = re.compile(r"\\(?:boxed|fbox) ?\{|\\boxed (?P<bare>[^${}\n]{1,20})(?=\$)|\\.|[{}]")
DELIMITER = re.compile(r"(?<!\\)(?:\$|\\[()\[\]])")
CONJUNCTION = re.compile(r",? ?(?:and|or)|[,;和或]")
TEXT_GROUP = re.compile(r"\\(?:text(?:bf|rm|it)?|mbox|math(?:rm|bf))\s*\{([^{}]*)\}")
COMMAND = re.compile(r"\\(?:begin|end)\{\w+\}|\\[A-Za-z]+")
NUMBER = re.compile(r"-?(?:[0-9]+(?:\.[0-9]+)?|\.[0-9]+)")
SCIENTIFIC_NUMBER = re.compile(rf"{NUMBER.pattern}(?:[eE][-+]?[0-9]{{1,3}})?")
POWER_OF_TEN = re.compile(r"(?:\\times|\\cdot|[*\u00d7])10\^\{?([-+]?[0-9]+)\}?$")
OPTION = re.compile(r"\(?([A-J])(?:\)|\. )(.*)")
"""The letter and the text of a multiple-choice option."""
GROUPED_NUMBER = re.compile(r"-?[1-9]\d{0,2}(?:,\d{3})+(?:\.\d+)?")
LATEX_UNIT = re.compile(r"(?<=[^\s,;=])\s?(\\(?:text|mbox)\{[^{}\d]+\}(?:\^\{?[23]\}?)?|\^\{?\\circ\}?|°|\\?%)$")
PLAIN_UNIT = re.compile(r"(?<=[\d}])( [A-Za-z]{2}[A-Za-z /'-]*| ?[\u4e00-\u9fff]{1,4})$")
NOT_A_UNIT = re.compile(
    r"\b(?:or|not|no|maybe|wrong|incorrect|than|least|most|plus|minus|squared|cubed|factorial|half|halves|thirds?|pi"
    r"|(?:dozen|hundred|thousand|[mb]illion|trillion)(?:th)?s?)\b"
    r"|\{ ?[ie]\}|[或不多半十百万亿]|千(?![米克瓦])|以[上下]",
    re.IGNORECASE,
)
"""Words that change or retract the value before them."""
ASCII_FORMS = {code: code - 0xFEE0 for code in range(0xFF01, 0xFF5F)} | {0x2212: ord("-")}
"""Full-width characters, and the minus sign."""
TYPOGRAPHY = (
    (r"\\(?:left|right|displaystyle)(?![A-Za-z])|\\! ?|\\\$", ""),
    (r"(?:(?<!\\)\\[,;: ]|\s)+", " "),
    (r"\{,\}", ","),
    (r"\\[dt]frac", r"\\frac"),
    (r"(\\frac|\\sqrt) ?(\w)", r"\1{\2}"),
    (r"(\\frac\{\w+\}) ?(\w)", r"\1{\2}"),
    (r"([_^])\{(\w)\}(?!\d)", r"\1\2"),
)
"""Replacements that keep a formula's symbols."""


class FinalAnswer(NamedTuple):
    """The answer that a text marks, or else all of it."""

    text: str
    is_marked: bool
    context: str
    """The text after the reasoning, or within the answer tags."""


class Formula(NamedTuple):
    """The parts of `x = 5 cm`. Only the value is required."""

    variable: str
    value: str
    unit: str


def score_exact(completions: list[Any], answers: list[list[str]], are_open: list[bool], **_: Any) -> list[float | None]:
    """Give 1 if the final answer is the expected text, apart from the typography of numbers and formulas."""
    return [_grade(*each, _compare_texts) for each in zip(_list_texts(completions, are_open), answers, strict=True)]


def score_math(completions: list[Any], answers: list[list[str]], are_open: list[bool], **_: Any) -> list[float | None]:
    """Give 1 if the final answer is mathematically equal to the expected one, and None if that cannot be parsed."""
    return [_grade(*each, _compare_values) for each in zip(_list_texts(completions, are_open), answers, strict=True)]


def score_format(completions: list[Any], are_open: list[bool], **_: Any) -> list[float]:
    """Give 1 if a completion begins with its only `<think>`, or its prompt ends with that, and it closes it."""
    return [float(text.rfind("<think>") == 0 and "</think>" in text) for text in _list_texts(completions, are_open)]


def _list_texts(completions: list[Any], are_open: list[bool]) -> list[str]:
    texts = (each if isinstance(each, str) else str(each[-1]["content"]) for each in completions)
    return ["<think>" * is_open + text for text, is_open in zip(texts, are_open, strict=True)]


def _grade(text: str, answers: list[str], compare: Callable[[FinalAnswer, FinalAnswer], bool | None]) -> float | None:
    given = find_final_answer(text)
    alternatives = [find_final_answer(each, is_expected=True) for each in answers]
    results = [compare(given, each) for each in alternatives if each.text]
    return max((float(each) for each in results if each is not None), default=None)


def find_final_answer(text: str, *, is_expected: bool = False) -> FinalAnswer:
    """Return the last answer after the reasoning. It is empty if the reasoning has not ended."""
    text = text.rpartition("</think>")[2].strip()
    if "<think>" in text:
        return FinalAnswer("", False, "")
    tagged = TAGGED.findall(text)
    text = tagged[-1].strip() if tagged else text
    box, end = _find_boxed_answer(text)
    # After a box, a marker may also start a heading, or a sentence that repeats the answer.
    line = _find_answer_line(text[end:], must_be_last=is_expected or box is not None)
    answer = line if line and (box is None or _is_quantity(line)) else box
    return FinalAnswer(text, bool(tagged), text) if answer is None else FinalAnswer(answer, True, text)


def _find_boxed_answer(text: str) -> tuple[str | None, int]:
    """Return the content and the end of the last box. An enumeration of boxes is one answer with several values."""
    values: dict[str, None] = {}
    opening = None
    depth = 0
    end = 0
    for token in BOX_TOKEN.finditer(text):
        if token[0].startswith(("\\boxed", "\\fbox")):
            opening = token
            depth = int(not token["bare"])
        depth += (token[0] == "{") - (token[0] == "}")
        if opening and not depth:
            gap = TEXT_GROUP.sub(r"\1", _remove_delimiters(text[end : opening.start()]))
            if not CONJUNCTION.fullmatch(gap.replace("\\quad", "").strip()):
                values.clear()
            values[(token["bare"] or text[opening.end() : token.start()]).strip()] = None
            opening = None
            end = token.end()
    return (", ".join(values), end) if values and not opening else (None, 0)


def _find_answer_line(text: str, *, must_be_last: bool) -> str | None:
    """Return what follows the last marker on its line, or else on the next line."""
    following = ""
    for line in filter(str.strip, reversed(text.split("\n"))):
        if markers := [*LINE_MARKER.finditer(line)]:
            answer = _trim_line(line[markers[-1].end() :]) or _trim_line(following)
            is_heading = markers[-1][0] == "####" and following and not _is_quantity(answer)
            if not is_heading:
                return answer
        if must_be_last:
            break
        following = line
    return None


def _trim_line(line: str) -> str:
    """Remove Markdown's bold type, a final period, and the end marker of GAOKAO-Bench."""
    line = line.strip().removesuffix("<eoa>").strip().rstrip(".。\uff0e")
    line = re.sub(r"(?<![\w)} ])\*\*|(?<= )\*\*(?! )|(?<! )\*\*(?![\w(-])", "", line)  # but not the power in 2**3
    return line.strip().rstrip(".。\uff0e")


def _remove_delimiters(text: str) -> str:
    return DELIMITER.sub("", text.translate(ASCII_FORMS)).strip()


def _remove_commands(text: str) -> str:
    return COMMAND.sub("#", TEXT_GROUP.sub("#", text))


def _is_quantity(text: str) -> bool:
    return len(text) <= MAX_FORMULA_CHARACTERS and bool(NUMBER.fullmatch(_read_formula(text).value))


def _is_formula(text: str) -> bool:
    """Return whether an expected answer has digits, operators or LaTeX, and no words outside of LaTeX."""
    if re.fullmatch(r"\$.+\$", text):
        return True
    is_grid = "\n" in text and "\\" not in text
    is_code = text.count("$") == 1 and not text.startswith(("$", "\\$"))
    has_words = re.search(r"[A-Za-z]{3}|[\u4e00-\u9fff]", _remove_commands(text))
    return bool(re.search(r"\d|\\[A-Za-z(]|\w ?[-+=<>] ?\w", text)) and not (has_words or is_grid or is_code)


def is_prose(text: str) -> bool:
    """Return whether a text has a sentence, rather than only a formula and its unit."""
    if len(text) > MAX_FORMULA_CHARACTERS:
        return True
    value, unit = _split_unit(_remove_delimiters(text))
    if not DELIMITER.search(text):
        return bool(re.search(r"[A-Za-z]{2} +[A-Za-z]{2}", _remove_commands(value)))
    outside = _remove_commands(" ".join(DELIMITER.split(text.removesuffix(unit))[::2]))
    return bool(re.search(r"\b(?!and\b|or\b)[A-Za-z]{2}|[\u4e00-\u9fff]{2}", outside))


def _is_sentence(answer: FinalAnswer) -> bool:
    is_boxed = len(answer.text) <= MAX_FORMULA_CHARACTERS and f"{{{answer.text}}}" in answer.context
    return not is_boxed and is_prose(answer.text)


def _split_unit(text: str, patterns: tuple[re.Pattern[str], ...] = (LATEX_UNIT, PLAIN_UNIT)) -> tuple[str, str]:
    for pattern in patterns:
        if (unit := pattern.search(text)) and not NOT_A_UNIT.search(unit[1]):
            return text[: unit.start()].strip(), unit[1]
    return text, ""


def _read_formula(text: str) -> Formula:
    """Return a formula's parts in a normal form. Nothing is evaluated, and all digits are kept."""
    text = _remove_delimiters(text)
    for pattern, replacement in TYPOGRAPHY:
        text = re.sub(pattern, replacement, text)
    text, unit = _split_unit(text.strip())
    text = TEXT_GROUP.sub(r"\1", text).strip()
    assignment = re.fullmatch(r"([A-Za-z]\w?) ?= ?([^=]+)", text)
    variable, value = assignment.groups() if assignment else ("", text)
    if GROUPED_NUMBER.fullmatch(value):
        value = value.replace(",", "")
    value = re.sub(r"^(-?)(\d+)/(\d+)$", r"\1\\frac{\2}{\3}", value)
    value = re.sub(r"^(-?)\.(?=\d+$)", r"\g<1>0.", value)
    value = re.sub(r"(?<!\w) | (?!\w)|(?<=\d) (?=\D)|(?<=\D) (?=\d)", "", value)  # 1 2 is not 12
    unit = re.sub(r"[\s\\{}^]", "", TEXT_GROUP.sub(r"\1", unit))
    return Formula(variable, value, {"circ": "°", "degrees": "°", "度": "°", "percent": "%"}.get(unit, unit))


def _read_option_letter(text: str) -> str | None:
    """Return the B of `(B)` or of `B. 12`, unless the rest may name another option or retract this one."""
    option = OPTION.fullmatch(TEXT_GROUP.sub(r"\1", _remove_delimiters(text)))
    if not option or NOT_A_UNIT.search(option[2]):
        return None
    return None if re.search(r"\b[A-J]+\b", option[2], re.ASCII) else option[1]


def _read_number(text: str) -> str | None:
    """Return a quantity's number as Decimal reads it, or None for a percentage or any other formula."""
    if len(text) > MAX_FORMULA_CHARACTERS:
        return None
    formula = _read_formula(text.replace("\\mathrm{~", "\\text{"))
    number = POWER_OF_TEN.sub(r"e\1", re.sub(r"^(?=10\^)", "1*", formula.value))
    return number if SCIENTIFIC_NUMBER.fullmatch(number) and formula.unit != "%" else None


def _compare_texts(given: FinalAnswer, expected: FinalAnswer) -> bool:
    if expected.text in (given.text, given.context):
        return True
    if max(len(given.text), len(expected.text)) > MAX_FORMULA_CHARACTERS:
        return False
    has_lost_period = given.is_marked and given.context.endswith(expected.text)
    if has_lost_period and given.text == _trim_line(expected.text):
        return True
    if given.is_marked and _read_option_letter(given.text) == expected.text:
        return True
    if not _is_formula(expected.text):
        return given.is_marked and TEXT_GROUP.sub(r"\1", re.sub(r"^\$(.+)\$$", r"\1", given.text)) == expected.text
    ours = _read_formula(given.text)
    theirs = _read_formula(expected.text)
    # Without a marker, the text may be the task's whole output. In "5 pm", the word is part of the answer.
    if not given.is_marked or PLAIN_UNIT.search(expected.text):
        return ours == theirs
    has_conflict = any(one and other and one != other for one, other in zip(ours, theirs, strict=True))
    return ours.value == theirs.value and not has_conflict


def _compare_values(given: FinalAnswer, expected: FinalAnswer) -> bool | None:
    from math_verify import LatexExtractionConfig, parse  # a job's own environment may lack it

    is_sentence = _is_sentence(expected)
    wanted = _call_math_verify(parse, expected.text) if is_sentence else _parse_formula(expected.text)
    if not wanted:
        return None
    if given.is_marked and _compare_texts(given, expected):
        return True
    has_formula = given.is_marked and _remove_delimiters(given.text) and not _is_sentence(given)
    if has_formula and is_sentence:
        return _verify(wanted, _parse_formula(given.text))
    if has_formula:
        return _compare_blanks(given.text, expected.text)
    # As in TRL, a completion must announce its answer: otherwise any number in it could earn the reward.
    announced = LatexExtractionConfig(boxed_match_priority=-1, try_extract_without_anchor=False)
    ending = given.context[-MAX_PROSE_CHARACTERS:]
    return _verify(wanted, _call_math_verify(parse, ending, [announced], extraction_mode="first_match"))


def _compare_blanks(given: str, expected: str) -> bool:
    """Compare in order the values that semicolons separate, as Gaokao's blanks. math-verify would make them a set."""
    blanks = _split_values(expected, ";")
    if len(blanks) == 1:
        return _compare_formulas(given, expected)
    values = _split_values(given, ";")
    values = values if len(values) > 1 else _split_values(given, ",")
    return len(values) == len(blanks) and all(map(_compare_formulas, values, blanks))


def _split_values(text: str, separator: str) -> list[str]:
    """Split a formula outside of its brackets."""
    values = [""]
    depth = 0
    for character in _remove_delimiters(text).rstrip(separator):
        depth += (character in "([{") - (character in ")]}")
        is_boundary = character == separator and not depth and not values[-1].endswith("\\")
        if is_boundary:
            values.append("")
        else:
            values[-1] += character
    return values


def _compare_formulas(given: str, expected: str) -> bool:
    ours = _read_number(given)
    theirs = None if "=" in expected else _read_number(expected)
    if ours and theirs:
        has_exponent = "e" in (ours + theirs).lower()  # math-verify reads the e of 4e7 as Euler's number
        if has_exponent or abs(Decimal(theirs)) < MIN_ROUNDED_VALUE:
            return Decimal(ours) == Decimal(theirs)
    return _verify(_parse_formula(expected), _parse_formula(given))


def _parse_formula(text: str) -> Any:
    from math_verify import LatexExtractionConfig, parse

    # math-verify would drop the end of 1+2\mathrm{i} and of 1\text{ or 2} as a unit.
    formula = re.sub(r"\\(?:mathrm|text)\{( ?[ie]| ?or\b[^{}]*)\}", r" \1", _remove_delimiters(text))
    value, unit = _split_unit(formula, (PLAIN_UNIT,))
    is_product = re.fullmatch(r" [A-Za-z]{2,3}| percent", unit)  # as in 2 xy; math-verify knows the short units
    formula = re.sub("[或和、]", ",", formula if is_product else value)
    # Without a box, the parser would read only the 2 of 2\sqrt{3}.
    boxed = LatexExtractionConfig(boxed_match_priority=0, try_extract_without_anchor=False)
    return _call_math_verify(parse, f"\\boxed{{{formula}}}", [boxed], extraction_mode="first_match")


def _verify(expected: Any, given: Any) -> bool:
    from math_verify import verify

    return bool(_call_math_verify(verify, expected, given))


def _call_math_verify(function: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
    """Raise TimeoutError where math-verify reports its timeout as a wrong answer.

    Its `raise_on_error` would also raise for malformed formulas, and a job's own environment may predate it.
    """
    began = time.monotonic()
    result = function(*arguments, **options)
    if not result and time.monotonic() - began >= MATH_VERIFY_TIMEOUT_SECONDS:
        raise TimeoutError(f"math-verify did not {function.__name__} an answer within {MATH_VERIFY_TIMEOUT_SECONDS} s")
    return result
