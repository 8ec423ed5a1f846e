"""Error text for users: summaries of MindSpore's multi-section messages, and tracebacks without Muster's frames."""

import dis
import linecache
import os
import re
import sys
import traceback
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from types import CodeType

from workers.common.errors import ProgramError, UnfitNode, WorkerError
from workers.common.messages.reason import NOTHING, Reason, map_arguments, parts_of

MAX_SUMMARY_CHARACTERS = 2000
GRAPH_ERROR = re.compile(r"Muster\[(refused_\w+) (who_\w+) (\S+) (.*?)\]")
BANNER = re.compile(r"\s*^-{10,}\n- (.*?):?\s*\n-{10,}\n", re.MULTILINE)
EMPTY_FIRST_LINE = re.compile(r"(?<=Error:) *\n\s*")
DATASET_PREAMBLE = re.compile(
    r"Exception thrown from dataset pipeline\..*?^- Dataset Pipeline Error Message: *\n-{10,}\n(\[ERROR\] )?",
    re.MULTILINE | re.DOTALL,
)
DATASET_CALL_STACK = re.compile(
    r"(?<=Exception thrown from user defined Python function in dataset)\."
    r"(?:.*^  File [^\n]*\n(?: [^\n]*\n)*|.*?^- Python Call Stack: *\n-{10,}\n)",  # a filter's error has no frames
    re.MULTILINE | re.DOTALL,
)
"""What lies between MindSpore's generic message and the exception that a dataset's Python function raised."""
PYTHON_FRAME = re.compile(r'^  File "([^"\n]+)", line (\d+)', re.MULTILINE)
NUMPY_2_SYMPTOM = re.compile(
    r"NumPy (1\.x|2\.0)|numpy_2_0|module 'numpy[\w.]*' has no attr|numpy\.dtype size|numpy\._?core"
)
DEBUG_VARIABLE = "MUSTER_DEBUG"
"""If it is set, tracebacks keep all frames."""
OWN_FOLDER = f"{Path(__file__).parents[1]}/"
GRAPH_FRAME = re.compile(r"^# (?:\d+ )?In file (.+)\n(?: {2,}.*\n)*", re.MULTILINE)
"""A frame of a compiled graph in MindSpore's message, with its source lines."""
ELASTIC_FOLDER = re.compile(r'(?:File "|In file )([^"\n]*/script-\w+(?:/up)+/files/)')
"""A frame in the copy of the code folder in which an elastic script runs."""
UNDEFINED_NAME = re.compile(
    r"^NameError: The name '(\w+)' is not defined, or not supported in graph mode", re.MULTILINE
)
IMPORT_MACHINERY = re.compile(r"^<frozen (importlib|runpy)|/importlib/__init__\.py$")


def parse_graph_error(text: str) -> Reason:
    """Return the error that Muster raised in a compiled graph, given MindSpore's text around it; otherwise ""."""
    if not (match := GRAPH_ERROR.search(text)):
        return NOTHING
    code, subject, name, detail = match.groups()
    details = {"refused_loss_key": {"keys": detail}, "refused_loss_shape": {"shape": detail}}.get(code, {})
    return Reason.of(code, who=Reason.of(subject, name=name), **details)


def summarize(message: str) -> Reason:
    """Return a bounded message whose first line states the cause, without the call stacks that MindSpore appends."""
    if own := parse_graph_error(message):
        return own
    summary = Reason(_shorten(message).strip(), map_arguments(parts_of(message), _shorten))
    numpy = getattr(sys.modules.get("numpy"), "__version__", "1.")
    if not numpy.startswith("1.") and NUMPY_2_SYMPTOM.search(message):
        return Reason.of("heard_numpy_incompatible", version=numpy, error=summary)
    return summary


def _shorten(value: str | int) -> str:
    text = str(value).encode("utf-8", "backslashreplace").decode()  # file names may hold bytes that are not UTF-8
    text = DATASET_CALL_STACK.sub(": ", DATASET_PREAMBLE.sub("", text, count=1), count=1)
    # The cause can be in a section of its own, after an empty message.
    text = EMPTY_FIRST_LINE.sub("\n", text.lstrip("\n").rstrip(), count=1).partition("\n\n---")[0]
    return EMPTY_FIRST_LINE.sub(" ", BANNER.sub(r" \1: ", text), count=1)[:MAX_SUMMARY_CHARACTERS]


def list_error_frames(error: BaseException) -> list[tuple[str, int | None]]:
    """Return the file and line of each frame, the innermost last. Those of a dataset function are in the message."""
    frames = [(frame.filename, frame.lineno) for frame in traceback.extract_tb(error.__traceback__)]
    if stack := DATASET_CALL_STACK.search(str(error)):
        frames += [(file, int(line)) for file, line in PYTHON_FRAME.findall(stack[0])]
    return frames


def format_traceback(error: BaseException, code: str | Path, *, is_script: bool = False) -> str:
    """Format a traceback, without Muster's frames if the error is the user's. `code` is the job's code folder.

    UnfitNode gives "", since its message says everything. So does a ProgramError without a user frame and a cause.
    """
    if isinstance(error, UnfitNode) and not os.environ.get(DEBUG_VARIABLE):
        return ""
    trace = traceback.TracebackException.from_exception(error)
    full = "".join(trace.format())
    copy = None if isinstance(error, WorkerError) else ELASTIC_FOLDER.search(full)  # a refusal names its own line
    folder = copy[1] if copy else f"{code}/"
    if frame := _locate_undefined_name(full, folder):
        trace.__notes__ = [*(trace.__notes__ or ()), frame]
        full = "".join(trace.format())
    # MindSpore's errors from a compiled graph name the user's file in their message only.
    involves_user_code = is_script or folder in full
    if isinstance(error, ProgramError):
        is_user_error = True
    elif isinstance(error, WorkerError):
        is_user_error = False
    else:
        is_from_user_code = involves_user_code and not _is_muster_crash(trace, folder)
        is_user_error = is_from_user_code or _is_from_builtin_cell(trace)
    if os.environ.get(DEBUG_VARIABLE) or not is_user_error:
        return full
    while isinstance(error, ProgramError) and not any(frame.filename.startswith(folder) for frame in trace.stack):
        if error.__cause__ is None or trace.__cause__ is None:
            return ""
        error = error.__cause__
        trace = trace.__cause__
    _drop_muster_frames(trace, folder)
    return GRAPH_FRAME.sub(lambda frame: "" if _is_muster_file(frame[1], folder) else frame[0], "".join(trace.format()))


def _locate_undefined_name(text: str, folder: str) -> str:
    """Return a graph frame for the use of an undefined name, or "". MindSpore names only the function's callers."""
    if not (undefined := UNDEFINED_NAME.search(text)):
        return ""
    uses = []
    for file in [each for each in linecache.cache if each.startswith(folder)]:  # the compiler has read these
        with suppress(SyntaxError):  # then it is not the file that Python has imported
            module = compile("".join(linecache.getlines(file)), file, "exec", dont_inherit=True)
            is_defined = undefined[1] in module.co_names
            uses += [(is_defined, file, line) for line in _list_global_reads(module, undefined[1])]
    if not uses:
        return ""
    _, file, line = min(uses)
    return f"# In file {file}:{line}\n        {linecache.getline(file, line).strip()}"


def _list_global_reads(code: CodeType, name: str) -> Iterator[int]:
    """Yield the lines in which the functions within `code` read a global variable."""
    for each in dis.get_instructions(code):
        if isinstance(each.argval, CodeType):
            yield from _list_global_reads(each.argval, name)
        elif each.opname == "LOAD_GLOBAL" and each.argval == name and each.positions and each.positions.lineno:
            yield each.positions.lineno


def _is_muster_file(file: str, folder: str) -> bool:
    return file.startswith(OWN_FOLDER) and not file.startswith(folder)


def _is_from_builtin_cell(trace: traceback.TracebackException) -> bool:
    """Return whether a graph failed in `mindspore.nn`. Muster calls the user's cells, so no user frame need appear."""
    files = GRAPH_FRAME.findall("".join(trace.format_exception_only()))
    return bool(files) and "/mindspore/nn/" in files[-1]


def _is_muster_crash(trace: traceback.TracebackException, folder: str) -> bool:
    """Return whether a statement of Muster's failed, other than a `raise` or the compilation of the user's code."""
    if not trace.stack or folder in "".join(trace.format_exception_only()):
        return False
    return _is_muster_file(trace.stack[-1].filename, folder) and not (trace.stack[-1].line or "").startswith("raise ")


def _drop_muster_frames(trace: traceback.TracebackException, folder: str) -> None:
    """Start each stack of an exception chain at its first user frame, if any, and keep only user and library frames."""
    first = next((index for index, frame in enumerate(trace.stack) if frame.filename.startswith(folder)), 0)
    trace.stack[:] = [
        frame
        for frame in trace.stack[first:]
        if not (_is_muster_file(frame.filename, folder) or IMPORT_MACHINERY.search(frame.filename))
    ]
    for linked in filter(None, (trace.__cause__, trace.__context__, *(trace.exceptions or ()))):
        _drop_muster_frames(linked, folder)


def log_error(error: BaseException, code: str | Path, *, is_script: bool = False) -> str:
    """Write an error to the job's log, and return its traceback."""
    text = format_traceback(error, code, is_script=is_script)
    message = f"{error}\n" if isinstance(error, ProgramError | UnfitNode) and str(error) not in text else ""
    sys.stderr.write(text + message)
    sys.stderr.flush()
    return text
