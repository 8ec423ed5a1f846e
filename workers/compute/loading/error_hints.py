"""Which remedy is known for an error whose text MindSpore wrote for its own developers?

Pure: the error's text and the fed batch in, a sentence for the program's author out. It must not hide the error.
"""

import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, fields
from difflib import get_close_matches

from workers.program import Evaluation, Program

OWN = re.compile(r"Muster: (.*?)'?(?:\n|$)")
"""Muster's own errors, which graphs.py raises while MindSpore compiles, within MindSpore's text."""

OF_BUILD = (
    (r"using 'mpirun'|'backend_name'",
     "leave out init(): Muster starts the processes and divides the work; get_rank() is 0 and get_group_size() 1"),
    (r"Unsupported device target", "leave out set_device and device_target: the job's resources choose the device"),
    (r"but got <class 'pathlib\.|TypeError: path: .* is not string", "a path must be a text here: str(path)"),
)  # fmt: skip
LOST = re.compile(r"No such file or directory: '(.+?)'|.*(?:file|folder|path)[:,]? (.+?) does not exist|"
                  r"did not match any files: \['(.+?)'|FileNotFoundError: (.+) not found")  # fmt: skip
"""How Python, MindSpore and numpy report a file that they do not find."""
UNKNOWN = re.compile(r"(Program|Evaluation)\.__init__\(\) got an unexpected keyword argument '(\w+)'")
CONTEXT = re.compile(r"In file .*workers/program\.py")
"""MindSpore's text shows by this that the compiled code calls `ctx`."""


@dataclass(frozen=True, slots=True)
class Given:
    """The batch that a graph was given last."""

    types: tuple[str, ...]
    """The types of its columns."""
    samples: int
    """How many samples it had."""
    batch: int
    """How many a full batch has."""


def of_build(error: BaseException, brought: Callable[[str], str]) -> str:
    """Return a remedy for an error that came while a program was built, or "".

    `brought` returns the name in the job's folder of a file that the program looked for elsewhere, "" if it is not
    there.
    """
    text = "\n".join(f"{type(each).__name__}: {each}" for each in _chain(error))
    found = [sentence for pattern, sentence in OF_BUILD if re.search(pattern, text)]
    return "; ".join([*found, *_of_files(text, brought), *_of_arguments(text)])


def _of_files(text: str, brought: Callable[[str], str]) -> Iterator[str]:
    lost = {next(filter(None, groups)) for groups in LOST.findall(text)}
    for name in sorted(filter(None, map(brought, lost))):
        yield f"{name} is in the job's folder, and ranks run in another one: its path is ctx.asset({name!r})"


def _of_arguments(text: str) -> Iterator[str]:
    if found := UNKNOWN.search(text):
        form, given = found.groups()
        names = [field.name for field in fields(Program if form == "Program" else Evaluation)]
        near = [name for name in names if name in given or given in name] or get_close_matches(given, names, 1)
        meant = f"; did you mean {near[0]}?" if near else "."
        yield f"ctx.{form} takes no {given}{meant} It takes {', '.join(names)}"


def of_graph(error: BaseException, given: Given) -> str:
    """Return a remedy for an error that came while a graph was compiled or run, or ""."""
    text = str(error)
    if own := OWN.search(text):
        return own[1]
    if CONTEXT.search(text):
        return ("ctx.metric cannot be called in what MindSpore compiles (network, loss, sums); call it in transform or "
                "collate")  # fmt: skip
    found = []
    wide = [str(number) for number, kind in enumerate(given.types) if kind == "float64"]
    if wide and re.search("type|float64", text.partition("\n\n---")[0], re.IGNORECASE):
        found.append(f"column {', '.join(wide)} of the batch is float64, and MindSpore's layers take float32: give the "
                     "dataset x.astype(np.float32)")  # fmt: skip
    if 0 < given.samples < given.batch:
        found.append(f"this is a last, smaller batch, with {given.samples} samples instead of {given.batch}: "
                     "drop_remainder=True in ctx.Program leaves it out")  # fmt: skip
    return "; ".join(found)


def _chain(error: BaseException | None) -> Sequence[BaseException]:
    found = []
    while error is not None:
        found.append(error)
        error = error.__cause__
    return found
