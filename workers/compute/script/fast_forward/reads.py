"""The values that a script takes from outside Python: those of tensors, clocks and the system's entropy."""

import ctypes
import datetime
import functools
import gc
import os
import pickle
import pkgutil
import random
import resource
import sys
import time
import timeit
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from threading import get_ident
from types import FrameType
from typing import Any

import mindspore as ms
import numpy as np
import psutil

from workers.common.messages.compact import compact
from workers.compute.device.interface import get_target
from workers.compute.internals.interception import intercept, intercept_reads, replace_attribute
from workers.compute.script.fast_forward.heap import digest_value
from workers.compute.script.fast_forward.tape import FRAMEWORK, Tape
from workers.snapshot.nodes import is_project_file

STEADY_CLOCKS = "perf_counter", "monotonic", "process_time", "thread_time"
"""Their origin differs between processes or nodes, so they continue from the checkpoint's readings."""
NANOSECOND_CLOCKS = {f"{name}_ns": name for name in STEADY_CLOCKS}
CLOCKS = "time", "time_ns", "strftime", "localtime", "gmtime", "ctime", "asctime"
MEMORY_STATISTICS = "memory_allocated", "max_memory_allocated", "memory_reserved", "max_memory_reserved"
COPYING_FILES = "train/serialization.py", "common/parameter.py"
"""MindSpore's modules that only move a value into a file or another tensor."""
PROGRESS_BARS = "/tqdm/", "/rich/"
"""The clock decides how often they format a value."""
ENTROPY_FILES = "/uuid.py", "/random.py", "/secrets.py"
MAX_STARTUP_BYTES = 64 << 20
"""Before training, a fast-forward computes real values. The arrays beyond this total are only compared."""


class _Observed:
    """Replaces a built-in function. Like it, it is pickled by name and does not become a method in a class."""

    def __init__(self, function: Callable[..., Any], hook: Callable[..., Any]) -> None:
        functools.update_wrapper(self, function)
        if hasattr(function, "__objclass__"):  # the compiler would otherwise parse the method as the script's code
            self.__module__ = function.__objclass__.__module__
        self._call = functools.partial(hook, function)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self._call(sys._getframe(1), *args, **kwargs)

    def __reduce__(self) -> str | tuple[Any, ...]:
        name: str = vars(self)["__name__"]
        is_installed = getattr(sys.modules[self.__module__], name, None) is self
        return name if is_installed else (pkgutil.resolve_name, (f"{self.__module__}:{name}",))


class Reads:
    """Logs what the script reads, and answers from the log in a fast-forward."""

    def __init__(self, tape: Tape) -> None:
        self._tape = tape
        self.inner: list[Any] | None = None
        """What the project's code reads within the present call, in case that is repeated."""
        self._offsets = dict.fromkeys(STEADY_CLOCKS, 0.0)
        self._clocks = {name: getattr(time, name) for name in STEADY_CLOCKS}
        self._startup_bytes = 0
        self._shares_memory = get_target() == "CPU"

    def install(self, undo: ExitStack) -> None:
        """Intercept the reads until `undo` is closed."""
        intercept_reads(undo, self._read_value, self._read_array)
        functions = [(time, name) for name in (*CLOCKS, *STEADY_CLOCKS, *NANOSECOND_CLOCKS)]
        functions += [(timeit, "default_timer"), (resource, "getrusage"), (psutil, "virtual_memory")]
        functions += [(ms.runtime, name) for name in MEMORY_STATISTICS]
        hooks: list[tuple[Any, str, Callable[..., Any]]] = [(*each, self._measure) for each in functions]
        hooks += [(os, "urandom", self._draw), (random, "_urandom", self._draw), (time, "sleep", self._sleep)]
        for module, name, hook in hooks:
            replace_attribute(undo, module, name, _Observed(getattr(module, name), hook))
        intercept(undo, psutil.Process, "memory_info", lambda read, item: self._measure(read, sys._getframe(2), item))
        for name in ("now", "utcnow"):
            method = vars(datetime.datetime)[name]
            undo.callback(_replace_builtin_method, datetime.datetime, name, method)
            _replace_builtin_method(datetime.datetime, name, classmethod(_Observed(method, self._measure)))

    def read_clocks(self) -> dict[str, float]:
        """Return the steady clocks as the script sees them."""
        return {name: read() + self._offsets[name] for name, read in self._clocks.items()}

    def continue_clocks(self, readings: Mapping[str, float]) -> None:
        """Let the steady clocks continue from the result of `read_clocks`."""
        self._offsets = {name: readings[name] - read() for name, read in self._clocks.items()}

    def _measure(self, read: Callable[..., Any], caller: FrameType, /, *args: Any, **kwargs: Any) -> Any:
        if not _is_project(caller.f_code.co_filename):
            return read(*args, **kwargs)
        name = read.__name__
        clock = NANOSECOND_CLOCKS.get(name, name)
        if offset := self._offsets.get(clock):
            shift = offset if clock == name else round(offset * 1e9)
            return self._observe(name, caller, lambda: read() + shift)
        return self._observe(name, caller, lambda: read(*args, **kwargs))

    def _draw(self, draw: Callable[[int], bytes], caller: FrameType, size: int, /) -> Any:
        while caller.f_back is not None and caller.f_code.co_filename.endswith(ENTROPY_FILES):
            caller = caller.f_back
        if not _is_project(caller.f_code.co_filename):
            return draw(size)
        # `RandomState(seed)` draws entropy too, and discards it.
        if self._tape.is_training and "RandomState" not in caller.f_code.co_names:
            self._tape.randomness = compact("heard_resume_entropy", self._tape.locate("urandom", caller))
        return self._observe("urandom", caller, lambda: draw(size))

    def _sleep(self, sleep: Callable[[float], None], caller: FrameType, seconds: float, /) -> None:
        tape = self._tape
        is_skipping = tape.is_playing and tape.is_training and get_ident() == tape.thread
        sleep(0 if is_skipping and _is_project(caller.f_code.co_filename) else seconds)

    def _read_value(self, read: Callable[..., Any], tensor: ms.Tensor, /, *args: Any, **kwargs: Any) -> Any:
        tape = self._tape
        caller = sys._getframe(2)
        if not self._is_logged(caller):
            return read(tensor, *args, **kwargs)
        if tape.is_playing and tensor.init is not None:  # the first read initializes it, and draws random numbers
            self._call_muted(tensor.asnumpy)
        return self._observe("read", caller, lambda: read(tensor, *args, **kwargs))

    def _read_array(self, read: Callable[..., Any], tensor: ms.Tensor, /, *args: Any, **kwargs: Any) -> Any:
        tape = self._tape
        caller = sys._getframe(2)
        if not self._is_logged(caller):
            return read(tensor, *args, **kwargs)
        array = self._call_muted(lambda: read(tensor, *args, **kwargs))
        if not tape.is_training:
            self._startup_bytes += array.nbytes
            if self._startup_bytes > MAX_STARTUP_BYTES:
                digest = digest_value(array)
                if self._observe("read", caller, lambda: digest) != digest:
                    tape.distrust(compact("heard_resume_diverged", tape.locate("read", caller)))
                return array
        logged = self._observe("read", caller, lambda: array)
        if logged is array or not (self._shares_memory and array.flags.writeable and array.shape == logged.shape):
            return logged
        array[...] = logged  # the script may rely on the array following the tensor
        return array

    def _is_logged(self, caller: FrameType) -> bool:
        tape = self._tape
        if get_ident() != tape.thread or (tape.depth and self.inner is None):
            return False
        while caller.f_back is not None and (file := caller.f_code.co_filename).startswith(FRAMEWORK):
            # Within a call, MindSpore's own reads depend on its caches. The tensor's methods only forward a read.
            if file.endswith(COPYING_FILES) or (tape.depth and not file.endswith(("/tensor.py", "/interception.py"))):
                return False
            caller = caller.f_back
        return not _is_progress_bar(caller.f_code.co_filename)

    def _observe(self, name: str, caller: FrameType, read: Callable[[], Any]) -> Any:
        tape = self._tape
        inner = self.inner
        if get_ident() != tape.thread or (tape.depth and inner is None):
            return read()
        site = tape.locate(name, caller)
        if tape.is_playing:
            if inner is None:
                return tape.take(site)[1]
            if not inner or inner[0][0] != site:
                tape.owner.refuse(compact("heard_resume_diverged", site))
            return inner.pop(0)[1]
        value = self._call_muted(read)
        kept, size = _copy_value(value)
        event = site, kept
        if inner is None:
            tape.append(event, size)
        else:
            inner.append(event)
        return value

    def _call_muted(self, read: Callable[[], Any]) -> Any:
        """One method of a tensor may call another."""
        inner = self.inner
        self.inner = None
        self._tape.depth += 1
        try:
            return read()
        finally:
            self._tape.depth -= 1
            self.inner = inner


def _copy_value(value: Any) -> tuple[Any, int]:
    """Return a copy that the script cannot change, and its approximate size in bytes."""
    if isinstance(value, np.ndarray):
        return value.copy(), value.nbytes
    if type(value) is list:
        data = pickle.dumps(value)
        return pickle.loads(data), len(data)  # noqa: S301 - a faster deep copy
    return value, len(value) if type(value) in (bytes, str) else 0


@functools.cache
def _is_project(file: str) -> bool:
    return is_project_file(file) and not file.startswith(FRAMEWORK)


@functools.cache
def _is_progress_bar(file: str) -> bool:
    return any(name in file for name in PROGRESS_BARS)


def _replace_builtin_method(kind: type, name: str, method: Any) -> None:
    """`setattr` refuses a built-in type, and a subclass in its place would change pickles and `type` checks."""
    gc.get_referents(vars(kind))[0][name] = method
    ctypes.pythonapi.PyType_Modified(ctypes.py_object(kind))
