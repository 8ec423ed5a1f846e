"""Classification of trial results: supported, rejected by Muster, unsupported by MindSpore, or incorrect."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, TypeVar

from benchmarks.support.trial import Found, Make, attempt, train_plainly
from benchmarks.support.verdict import Verdict
from workers.errors import ProgramError

Result = TypeVar("Result")
FRAMES = ("- ", "Exception thrown from dataset pipeline")
"""Prefixes of error lines that give only a location."""


def judge(
    name: str, make: Make, plain: Make | None = None, compared: Callable[[str], bool] = lambda name: True
) -> Verdict:
    """Run a trial and classify it; see `attempt`."""
    found = outcome(lambda: attempt(make, plain or make, compared))
    if isinstance(found, Exception):
        return failed(name, found, lambda: train_plainly(plain or make, is_graph=True))
    return told(name, found)


def outcome(compute: Callable[[], Result]) -> Result | Exception:
    """Return the result of `compute`, or the exception it raised."""
    try:
        return compute()
    except Exception as error:  # noqa: BLE001
        return error


def told(name: str, found: Found) -> Verdict:
    """Classify a completed trial."""
    if found.by_rank:
        return Verdict(name, "wrong", f"other bits for another number of ranks: {', '.join(found.by_rank[:3])}")
    if found.apart:
        first, words = next(iter(found.apart.items()))
        return Verdict(name, "wrong", f"{first} is {words}")
    if not found.moved:
        return Verdict(name, "wrong", "nothing was trained")
    # Drop the layer's path in the test network, which is meaningless to readers.
    notes = [note.partition(": ")[2] if note.startswith("layers.") else note for note in found.notes]
    return Verdict(name, "noted", "; ".join(notes)) if notes else Verdict(name, "works")


def failed(name: str, error: Exception, plainly: Callable[[], Any]) -> Verdict:
    """Classify a failure, attributing it to MindSpore if it also occurs without Muster."""
    own = outcome(plainly)
    if isinstance(own, Exception):
        return Verdict(name, "cannot", first_words(own))
    return Verdict(name, "refused" if isinstance(error, ProgramError) else "wrong", first_words(error))


def first_words(error: Exception) -> str:
    """Return the first informative line of an error, without internal details."""
    lines = [line.strip() for line in str(error).splitlines() if any(letter.isalpha() for letter in line)]
    told = [line for line in lines if not line.startswith(FRAMES)] or lines or [type(error).__name__]
    return told[0].removeprefix("[ERROR] ").split(", Please confirm")[0].replace("|", "/")


def judge_layers(
    layers: Mapping[str, Any], program: Callable[[Sequence[Any], bool], Make], draws: Callable[[Any], bool]
) -> list[Verdict]:
    """Test many layers in one graph, which compiles ten times faster, and bisect on failure."""
    names, cells = list(layers), list(layers.values())

    def compared(parameter: str) -> bool:
        _, number, *_ = parameter.split(".")
        return not draws(cells[int(number)])

    if len(names) == 1:
        return [judge(names[0], program(cells, False), program(cells, True), compared)]
    found = outcome(lambda: attempt(program(cells, False), program(cells, True), compared))
    if isinstance(found, Exception):
        half = len(names) // 2
        parts = (dict(list(layers.items())[:half]), dict(list(layers.items())[half:]))
        return [verdict for part in parts for verdict in judge_layers(part, program, draws)]
    return [told(name, _of(found, f"layers.{number}.")) for number, name in enumerate(names)]


def _of(found: Found, prefix: str) -> Found:
    """Return the results for one layer."""
    return Found(
        {name: words for name, words in found.apart.items() if name.startswith(prefix)},
        [name for name in found.by_rank if prefix in name],
        [name for name in found.moved if name.startswith(prefix)],
        [note for note in found.notes if note.startswith(prefix)],
    )
