"""Right and wrong completions in the form that a prompt asks for, on which a dry run tests the rewards.

The forms come from the prompt, and include some that no built-in reward reads. So the test can fail.
"""

import json
import re
from collections.abc import Collection
from itertools import count

REASONING = "Let me work it out."
BOX = re.compile(r"\\+boxed|\bboxed ?\{")
TAG = re.compile(r"<(answer)>|<((?:final_?)?(?:answer|solution|result))>[^<]{0,40}</\2>", re.IGNORECASE)
HASHES = re.compile(r"(?<!#)(?:(?<!^)####(?!#)|^####(?= ?[\[<{$]| [\d,]+$))", re.MULTILINE)
"""GSM8K's marker, but not a Markdown heading."""
LABEL = r"((?:the )?(?:final )?(?:answer|result)(?::| is:?)|(?:最终)?答案(?:[是为][:\uff1a]?|[:\uff1a])|【答案】)"
REQUESTED_LABEL = re.compile(
    rf"""(?:["'`“「]|\b(?:form|format|with|after|line):? ){LABEL}"""
    rf"""|{LABEL} ?(?:\$answer|[<\[{{][^\W\d]{{2}}|\.\.\.|\\boxed)""",
    re.IGNORECASE,
)
"""A label that is quoted, introduced, or followed by a placeholder."""
JSON_KEY = re.compile(r'[{,]\s{0,9}"((?:final_)?answer)":')


def mark_answer(answer: str, instructions: str) -> str:
    """Return an answer with the markers that the instructions ask for."""
    if BOX.search(instructions):
        answer = "\\boxed{" + re.sub(r"(?<!\\)\$", "", answer) + "}"
    if tag := TAG.search(instructions):
        name = tag[1] or tag[2]
        padding = "\n" * (f"<{name}>\n" in instructions)
        return f"<{name}>{padding}{answer}{padding}</{name}>"
    if key := JSON_KEY.search(instructions):
        return json.dumps({key[1]: answer}, ensure_ascii=False)
    if HASHES.search(instructions):
        return f"#### {answer}"
    label = REQUESTED_LABEL.search(instructions)
    return f"{label[1] or label[2]} {answer}" if label else answer


def asks_for_marker(instructions: str) -> bool:
    """Return whether the instructions say how to mark the answer."""
    return bool(mark_answer("", instructions))


def write_reasoning(instructions: str, *, is_open: bool) -> str:
    """Return the reasoning block that the instructions ask for, or the end of the one that the prompt opens."""
    tag = re.search(r"<(think|thinking|reasoning)>(\n?)", instructions)
    if is_open:
        return f"{REASONING}\n</think>\n"
    return f"{tag[0]}{REASONING}{tag[2]}</{tag[1]}>\n" if tag else ""


def invent_wrong_answer(right: str, accepted: Collection[str]) -> str:
    """Return an answer of the same kind that is not accepted. One digit alone might not change a formula's value."""
    similar = [right.translate(str.maketrans("0123456789", "1234567891"))]
    similar += "BCD" if re.fullmatch("[A-J]", right) else ["something else"]
    candidates = (each for group in (similar, map(str, count())) for each in group)
    return next(each for each in candidates if each not in accepted)
