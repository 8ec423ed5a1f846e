"""The result type of a compatibility case."""

from dataclasses import dataclass
from typing import Literal

Kind = Literal["works", "noted", "refused", "cannot", "wrong", "untried"]
"""Outcome of a case.

noted: works with a warning. cannot: also fails in plain MindSpore. wrong: differs from plain MindSpore, depends on the
rank count, or fails with an error that Muster did not diagnose.
"""


@dataclass(frozen=True, slots=True)
class CaseResult:
    """One row of the compatibility matrix."""

    name: str
    kind: Kind
    message: str = ""
