"""In-process execution of a script or module as `__main__`, with its working directory and import path."""

import builtins
import importlib.util
import linecache
import os
import random
import runpy
import sys
from collections.abc import Callable, Sequence
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType

import numpy as np

from workers.common.messages.reason import Reason
from workers.common.mindspore_versions import attribute_to_release
from workers.compute.device.faults import attribute_to_device
from workers.compute.internals.training_loop import set_checkpoint_folder
from workers.compute.loading.user_modules import ROOT, apply_python_path, prioritize_user_modules

CHECKPOINTS = "MUSTER_CHECKPOINT_DIR"
"""Names a directory for the script's own checkpoints, which persists across attempts."""
_SCRIPT_MODULE: dict[str, ModuleType] = {}


def set_up_environment(folder: Path, *, has_path: bool) -> None:
    """Set the script's environment variables and import path. `has_path`: whether the job sets its own PATH.

    Muster's packages cannot be imported by their top-level names afterwards.
    """
    checkpoints = folder / "checkpoints"
    checkpoints.mkdir(exist_ok=True)
    os.environ[CHECKPOINTS] = str(checkpoints)
    if not has_path:  # `python` in a subprocess is this interpreter, as in an activated environment
        os.environ["PATH"] = os.pathsep.join([str(Path(sys.executable).parent), os.environ.get("PATH", os.defpath)])
    prioritize_user_modules(folder)
    apply_python_path(folder)
    # The project root comes last, so it never shadows a module that plain Python would import.
    sys.path[:] = [*_without_muster(sys.path), str(folder)]
    inherited = _without_muster(os.environ.get("PYTHONPATH", "").split(os.pathsep))
    os.environ["PYTHONPATH"] = os.pathsep.join([*filter(None, inherited), str(folder)])


def _without_muster(entries: Sequence[str]) -> list[str]:
    return [entry for entry in entries if Path(entry).resolve() != ROOT]


def run(argv: Sequence[str], folder: Path) -> None:
    """Run `FILE ARGUMENT...` or `-m MODULE ARGUMENT...` with `folder` as the working directory."""
    os.chdir(folder)
    set_checkpoint_folder(folder)
    _provide_runpy_source()
    main = ModuleType("__main__")
    _SCRIPT_MODULE["__main__"] = main
    vars(main).update(__builtins__=builtins)
    if argv[0] == "-m":
        sys.modules["__main__"] = main
        sys.argv = ["-m", *argv[2:]]
        sys.path[0] = str(folder)
        _run_module(argv[1])
        return
    path = folder / argv[0]
    prioritize_user_modules(path.parent)
    main.__file__ = str(path)
    sys.modules["__main__"] = main
    sys.argv = [*argv]
    sys.path[0] = str(path.parent)
    exec(compile(path.read_bytes(), str(path), "exec"), vars(main))  # noqa: S102 - running user code is the purpose


def after_import(name: str, hook: Callable[[ModuleType], None]) -> None:
    """Call `hook` once the script has imported a module, before its `from` statement takes a name from that."""

    class Finder:
        def find_spec(self, fullname: str, *_: object) -> ModuleSpec | None:
            if fullname != name:
                return None
            sys.meta_path.remove(self)
            spec = importlib.util.find_spec(name)
            if spec is not None and spec.loader is not None:
                execute = spec.loader.exec_module

                def execute_and_hook(module: ModuleType) -> None:
                    execute(module)
                    hook(module)

                spec.loader.exec_module = execute_and_hook  # type: ignore[method-assign]
            return spec

    sys.meta_path.insert(0, Finder())


def list_modules() -> dict[str, ModuleType]:
    """Return the loaded modules, with the script as `__main__` even if a library such as IPython has replaced it."""
    return sys.modules | _SCRIPT_MODULE


def _provide_runpy_source() -> None:
    """`ms.jit(capture_mode="trace")` needs the source line of every frame. Since Python 3.11, runpy is frozen."""
    name = runpy.run_path.__code__.co_filename
    linecache.cache.setdefault(name, (0, None, linecache.getlines(runpy.__file__), name))


def _run_module(name: str) -> None:
    try:
        # This is what `python -m` calls. The public run_module() discards `__main__` before exit handlers run.
        runpy._run_module_as_main(name)  # type: ignore[attr-defined]
    except SystemExit as error:
        if type(error.__context__).__module__ != "runpy":
            raise
        raise ModuleNotFoundError(str(error.__context__), name=name) from None


def entry_name(argv: Sequence[str]) -> str:
    """Return the file or module that a command runs."""
    return argv[1] if argv[0] == "-m" else argv[0]


def summarize_error(error: BaseException) -> str:
    """Summarize an error in one line, with a remedy for a missing module."""
    text = f"{type(error).__name__}: {error}"
    if not isinstance(error, ModuleNotFoundError) or not error.name or error.name.startswith("mindspore."):
        return attribute_to_release(error, attribute_to_device(error, text))
    return Reason.of("caused", what=Reason.of("refused_module", name=error.name), cause=f" ({text})")


def seed_generators(job: str, rank: int, *, is_resumable: bool) -> None:
    """Give each rank its own streams, as under msrun: forked ranks would otherwise share NumPy's state.

    A resumable script gets the same streams, and so the same initial weights and data split, in every attempt.
    """
    random.seed(f"{job}/{rank}" if is_resumable else None)
    np.random.seed([random.getrandbits(32) for _ in range(4)])
