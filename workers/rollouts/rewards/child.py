"""The program that imports reward functions, and calls them on its main thread as TRL does.

It imports nothing of Muster, so the user's modules may have any name. Requests are pickled, and replies are JSON lines.
"""

import ast
import importlib.util
import inspect
import json
import math
import os
import pickle
import random
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import cache
from importlib.machinery import ModuleSpec, SourceFileLoader
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

REPLY_PREFIX = b"muster-reply "
"""Tells replies from what the interpreter prints while it starts."""
SIGNAL_BASE = 128
"""A signal gives this exit code plus its number, as in a shell."""
PARENT_POLL_SECONDS = 0.5
MAX_ERROR_CHARACTERS = 300
MAX_METRICS = 100
MAX_METRIC_CHARACTERS = 80
MAX_REWARD = 3.4e38
"""The range of float32."""
FOLDER = Path(__file__).parent


class Mistake(Exception):
    """An error with its message code and arguments."""

    def __init__(self, code: str, **values: object) -> None:
        self.reply = {"error": code, "values": {name: clean_text(value) for name, value in values.items()}}


def clean_text(value: object, limit: int = MAX_ERROR_CHARACTERS) -> str:
    """Return a short line of printable characters."""
    return "".join(each if each.isprintable() else " " for each in str(value)[:limit])


def supervise() -> None:
    """Return in a forked worker. This process kills the worker's process group once either it or the parent ends.

    The worker cannot watch the parent itself, because a function may hang in native code.
    """
    parent = os.getppid()
    os.setpgid(0, 0)  # so that this process outlives a kill of the parent's group
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    worker = os.fork()
    with suppress(OSError):  # both processes set the group, so that neither has to wait for the other
        os.setpgid(worker, worker)
    if not worker:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])
        return

    def kill_group(*_: object) -> None:
        with suppress(ProcessLookupError, PermissionError):  # it has ended
            os.killpg(worker, signal.SIGKILL)

    def watch_parent() -> None:
        while os.getppid() == parent:
            time.sleep(PARENT_POLL_SECONDS)
        kill_group()

    threading.Thread(target=watch_parent, daemon=True).start()
    signal.signal(signal.SIGTERM, kill_group)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])
    code = os.waitstatus_to_exitcode(os.waitpid(worker, 0)[1])
    kill_group()
    os._exit(SIGNAL_BASE - code if code < 0 else code)


def seed_generators(seed: int) -> None:
    """Seed the global generators of the libraries that are loaded."""
    random.seed(seed)
    for module, function in (("numpy.random", "seed"), ("torch", "manual_seed")):
        if module in sys.modules:
            getattr(sys.modules[module], function)(seed)


def import_file(file: Path, seed: int) -> ModuleType:
    """Import a file in its folder. Only a file with relative imports runs its packages' `__init__.py`."""
    if file.parent == FOLDER:
        return import_path(file, f"muster_{file.stem}")
    with suppress(ImportError):  # a function that imports it in its first call would miss the seed
        importlib.import_module("numpy.random")
    os.chdir(file.parent)
    seed_generators(seed)
    nodes = ast.walk(ast.parse(file.read_bytes(), str(file)))
    levels = max((node.level for node in nodes if isinstance(node, ast.ImportFrom)), default=0)
    top = find_top_package(file, levels)
    # A package's modules may have the names of installed ones, such as `code`, so their folder comes last.
    first, last = (top.parent, file.parent) if levels else (file.parent, top.parent)
    sys.path[:] = [str(first), *sys.path, str(last)]
    if not levels:
        return import_path(file, file.stem)
    # A function may start an interpreter that imports its package, as TRL's accuracy_reward does.
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [str(first), os.environ.get("PYTHONPATH")]))
    package = import_path(top, top.name.replace(".", "_"))
    name = ".".join([package.__name__, *file.with_suffix("").relative_to(top).parts])
    return importlib.import_module(name.removesuffix(".__init__"))


def find_top_package(file: Path, levels: int) -> Path:
    """Return the outermost package of a file whose relative imports have this many dots, or else the file."""
    top = [file, *file.parents][: levels + 1][-1]
    while top.parent.name.isidentifier() and (top.parent / "__init__.py").is_file():
        top = top.parent
    return top


def import_path(path: Path, name: str) -> ModuleType:
    """Import a file or a folder, under this name if it is free, where siblings and pickle look for it."""
    while name in sys.modules:
        module = sys.modules[name]
        if str(path) in (getattr(module, "__file__", None), *getattr(module, "__path__", ())):
            return module
        name += "_"
    file = path / "__init__.py" if path.is_dir() else path
    loader = SourceFileLoader(name, str(file)) if file.is_file() else None
    spec = ModuleSpec(name, loader, origin=str(file))
    spec.has_location = loader is not None
    spec.submodule_search_locations = [str(path)] if path.is_dir() else None
    sys.modules[name] = importlib.util.module_from_spec(spec)
    if loader is not None:
        loader.exec_module(sys.modules[name])
    return sys.modules[name]


def load_function(file: str, function: str, seed: int) -> Any:
    """Return a function of a file."""
    try:
        module = import_file(Path(file), seed)
        if Path(file).parent == FOLDER and function == "score_math":
            importlib.import_module("math_verify")  # it takes seconds, which must not count towards a call
    except BaseException as error:
        code = "reward_missing_module" if isinstance(error, ModuleNotFoundError) else "reward_import_failed"
        raise Mistake(code, exception=describe_exception(error, is_logged=True)) from error
    if not callable(getattr(module, function, None)):
        defined = [name for name, each in vars(module).items() if getattr(each, "__module__", "") == module.__name__]
        raise Mistake("reward_missing_function", names=f"[{', '.join(defined)}]")
    return getattr(module, function)


def describe_exception(error: BaseException, *, is_logged: bool) -> str:
    """Return an exception's type and message. With `is_logged`, print its traceback without this file's frames."""
    if is_logged:
        trace = traceback.TracebackException.from_exception(error)
        trace.stack[:] = [each for each in trace.stack if each.filename != __file__ and each.filename[:1] != "<"]
        sys.stderr.write("".join(trace.format()))
    return f"{type(error).__name__}: {error}".removesuffix(": ")


@cache
def get_event_loop() -> Any:
    """Return the one loop of all calls, since a function may keep a client that is bound to it."""
    return importlib.import_module("asyncio").new_event_loop()


def check_signature(function: Callable[..., Any], arguments: Mapping[str, Any]) -> None:
    """Raise Mistake if a function does not accept the arguments."""
    try:
        signature = inspect.signature(function, follow_wrapped=False)
    except (TypeError, ValueError):  # a native function may have none
        return
    try:
        signature.bind(**arguments)
    except TypeError as error:
        raise Mistake("reward_signature", why=error, arguments=", ".join(arguments)) from error


def call_function(function: Callable[..., Any], request: Mapping[str, Any]) -> dict[str, Any]:
    """Return the reply to a call."""
    metrics: dict[str, list[float]] = {}
    extra_columns: list[object] = []

    def log_extra(column: str, values: object) -> None:  # noqa: ARG001
        extra_columns.append(column)

    def log_metric(name: str, value: float) -> None:
        values = metrics.setdefault(clean_text(name, MAX_METRIC_CHARACTERS) or "_", [])
        if len(metrics) > MAX_METRICS:
            raise ValueError(f"log_metric takes at most {MAX_METRICS} names")
        if abs(float(value)) <= MAX_REWARD:  # as in TRL, the mean omits NaN
            values.append(float(value))

    state = SimpleNamespace(**request["state"], log_history=[], is_world_process_zero=True, is_local_process_zero=True)
    hooks = {"trainer_state": state, "log_metric": log_metric, "log_extra": log_extra}
    arguments = request["arguments"] | hooks
    count = len(arguments["completions"])
    check_signature(function, arguments)
    seed_generators(request["seed"])
    try:
        result = function(**arguments)
        if inspect.isawaitable(result):
            result = get_event_loop().run_until_complete(result)
        is_sequence = isinstance(result, Iterable) and not isinstance(result, str | bytes | Mapping | set)
        if is_sequence and getattr(result, "ndim", None) != 0:
            result = list(result)
    except BaseException as error:
        exception = describe_exception(error, is_logged=not request["is_retry"])
        raise Mistake("reward_raised", exception=exception) from error
    finally:
        if hasattr(signal, "alarm"):
            signal.alarm(0)  # one that the function has left would interrupt another
    means = [(name, math.fsum(values) / len(values)) for name, values in metrics.items() if values]
    return convert_rewards(result, count) | {"metrics": means, "has_extra": bool(extra_columns)}


def convert_rewards(result: object, count: int) -> dict[str, Any]:
    """Return the rewards, with None for those that are not finite, which are also listed."""
    if not isinstance(result, list):
        raise Mistake("reward_result_type", kind=type(result).__name__)
    if len(result) != count:
        raise Mistake("reward_result_length", length=len(result), count=count)
    values = [None if each is None else convert_number(each) for each in result]
    rewards = [each if each is not None and abs(each) <= MAX_REWARD else None for each in values]
    not_finite = [(row, str(value)) for row, value in enumerate(values) if value is not rewards[row]]
    return {"rewards": rewards, "not_finite": not_finite}


def convert_number(value: Any) -> float:
    """Return a number of any library as a float."""
    with suppress(TypeError, ValueError, RuntimeError, OverflowError):
        if not isinstance(value, str | bytes):
            return float(value)
    raise Mistake("reward_result_type", kind=f"list[{type(value).__name__}]")


def serve() -> None:
    """Answer requests until the input ends. The functions get no input, and their output goes to standard error."""
    requests = os.fdopen(os.dup(0), "rb")
    replies = os.fdopen(os.dup(1), "wb")
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    os.dup2(2, 1)
    functions = []
    while requests.peek(1):
        request = pickle.load(requests)
        reply = {}
        try:
            if "file" in request:
                functions.append((load_function(**request), os.getcwd()))
            else:
                function, folder = functions[request["index"]]
                os.chdir(folder)
                reply = call_function(function, request)
        except Mistake as mistake:
            reply = mistake.reply
        replies.write(b"\n" + REPLY_PREFIX + json.dumps(reply).encode() + b"\n")
        replies.flush()


if __name__ == "__main__":
    sys.path[:] = [each for each in sys.path if Path(each) != FOLDER.resolve()]
    if hasattr(os, "fork"):
        supervise()
    with suppress(BrokenPipeError):  # the parent has ended
        serve()
    os._exit(0)  # without joining the functions' threads
