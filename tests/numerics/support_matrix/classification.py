"""Classification of trial results: supported, rejected by Muster, unsupported by MindSpore, or incorrect."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, TypeVar

from tests.numerics.support_matrix.case_result import CaseResult
from tests.numerics.support_matrix.trial import Make, TrialResult, attempt, train_reference
from workers.common.errors import ProgramError

Result = TypeVar("Result")
FRAMES = ("- ", "Exception thrown from dataset pipeline")
"""Prefixes of error lines that give only a location."""


def judge(
    name: str, make: Make, plain: Make | None = None, compared: Callable[[str], bool] = lambda name: True
) -> CaseResult:
    """Run a trial and classify it; see `attempt`."""
    result = outcome(lambda: attempt(make, plain or make, compared))
    if isinstance(result, Exception):
        return failed(name, result, lambda: train_reference(plain or make, is_graph=True))
    return classify(name, result)


def outcome(compute: Callable[[], Result]) -> Result | Exception:
    """Return the result of `compute`, or the exception it raised."""
    try:
        return compute()
    except Exception as error:  # noqa: BLE001
        return error


def classify(name: str, result: TrialResult) -> CaseResult:
    """Classify a completed trial."""
    if result.by_rank:
        return CaseResult(name, "wrong", f"other bits for another number of ranks: {', '.join(result.by_rank[:3])}")
    if result.apart:
        first, difference = next(iter(result.apart.items()))
        return CaseResult(name, "wrong", f"{first} is {difference}")
    if not result.moved:
        return CaseResult(name, "wrong", "nothing was trained")
    # Drop the layer's path in the test network, which is meaningless to readers.
    notes = [note.partition(": ")[2] if note.startswith("layers.") else note for note in result.notes]
    return CaseResult(name, "noted", "; ".join(notes)) if notes else CaseResult(name, "works")


def failed(name: str, error: Exception, run_reference: Callable[[], Any]) -> CaseResult:
    """Classify a failure, attributing it to MindSpore if it also occurs without Muster."""
    reference = outcome(run_reference)
    if isinstance(reference, Exception):
        return CaseResult(name, "cannot", summarize_error(reference))
    return CaseResult(name, "refused" if isinstance(error, ProgramError) else "wrong", summarize_error(error))


def summarize_error(error: Exception) -> str:
    """Return the first informative line of an error, without internal details."""
    lines = [line.strip() for line in str(error).splitlines() if any(letter.isalpha() for letter in line)]
    informative = [line for line in lines if not line.startswith(FRAMES)] or lines or [type(error).__name__]
    return informative[0].removeprefix("[ERROR] ").split(", Please confirm")[0].replace("|", "/")


def judge_layers(
    layers: Mapping[str, Any], program: Callable[[Sequence[Any], bool], Make], draws: Callable[[Any], bool]
) -> list[CaseResult]:
    """Test many layers in one graph, which compiles ten times faster, and bisect on failure."""
    names = list(layers)
    cells = list(layers.values())

    def compared(parameter: str) -> bool:
        _, number, *_ = parameter.split(".")
        return not draws(cells[int(number)])

    if len(names) == 1:
        return [judge(names[0], program(cells, False), program(cells, True), compared)]
    result = outcome(lambda: attempt(program(cells, False), program(cells, True), compared))
    if isinstance(result, Exception):
        half = len(names) // 2
        parts = (dict(list(layers.items())[:half]), dict(list(layers.items())[half:]))
        return [case_result for part in parts for case_result in judge_layers(part, program, draws)]
    return [classify(name, _select_layer(result, f"layers.{number}.")) for number, name in enumerate(names)]


def _select_layer(result: TrialResult, prefix: str) -> TrialResult:
    """Return the results for one layer."""
    return TrialResult(
        {name: difference for name, difference in result.apart.items() if name.startswith(prefix)},
        [name for name in result.by_rank if prefix in name],
        [name for name in result.moved if name.startswith(prefix)],
        [note for note in result.notes if note.startswith(prefix)],
    )
