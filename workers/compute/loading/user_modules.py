"""Import path of user code: the job's PYTHONPATH, and precedence over Muster's packages.

If user code has a package with the same name as one of Muster's, such as `workers`, Muster's modules are renamed in
sys.modules and Muster's folder is removed from sys.path. Function-level imports in Muster that run later must therefore
be relative, which tests/unit/test_code_style.py checks.
"""

import contextlib
import importlib
import os
import pkgutil
import sys
from importlib.machinery import PathFinder
from pathlib import Path
from types import FunctionType, ModuleType

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.common.storage.retrying import import_client
from workers.common.wire.forks import JOB_PYTHONPATH

ROOT = Path(__file__).resolve().parents[3]
PACKAGE = __name__.partition(".")[0]
RENAME_PREFIX = "muster_"
"""The prefix of the new names."""
REPLACEABLE_LIBRARIES = "scipy", "threadpoolctl"
"""MindSpore's import loads these, but training does not use them, so a program may bring its own copies."""


def unload_vendored_libraries(code: Path) -> None:
    """Remove from `sys.modules` each replaceable library of which the program has another copy."""
    python_path = os.environ.get(JOB_PYTHONPATH, "").split(os.pathsep)
    entries = [os.path.normpath(code / entry) for entry in ("", *python_path)]
    for library in sys.modules.keys() & REPLACEABLE_LIBRARIES:
        spec = PathFinder.find_spec(library, entries)
        loaded = Path(sys.modules[library].__file__ or "").resolve()
        is_vendored = spec and spec.origin and Path(spec.origin).resolve() != loaded
        if is_vendored:
            for name in [name for name in sys.modules if name.partition(".")[0] == library]:
                del sys.modules[name]


def apply_python_path(code: Path) -> None:
    """Add the job's PYTHONPATH for this process and its children. Relative entries start at the code folder."""
    value = os.environ.get(JOB_PYTHONPATH)
    if not value:
        return
    entries = [os.path.normpath(code / entry) for entry in value.split(os.pathsep)]
    for entry in entries:
        if entry not in sys.path:
            _check_shadowing(entry)
        prioritize_user_modules(Path(entry))
    sys.path[1:] = dict.fromkeys([*entries, *sys.path[1:]])
    inherited = filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))
    os.environ["PYTHONPATH"] = os.pathsep.join(dict.fromkeys([*entries, *inherited]))


def _check_shadowing(entry: str) -> None:
    """Refuse a vendored copy of an already imported library: plain Python would use it, and this process cannot."""
    for name, module in list(sys.modules.items()):
        if "." in name or name == "__main__":
            continue
        spec = PathFinder.find_spec(name, [entry])
        if not spec or not spec.origin:
            continue
        loaded = Path(getattr(module, "__file__", None) or "")
        # An installed Muster lies in site-packages, and a checkout may contain its virtual environment.
        parts = loaded.relative_to(ROOT).parts if loaded.is_relative_to(ROOT) else loaded.parts
        if {"site-packages", "dist-packages"} & {*parts}:
            raise ProgramError(Reason.of("heard_shadowed_library", name=name))


def prioritize_user_modules(code: Path) -> None:
    """Give the program's modules precedence over Muster's packages of the same name."""
    ours = [item.name for item in ROOT.iterdir() if item.is_dir()]
    theirs = [name for name in ours if (code / f"{name}.py").exists() or any((code / name).rglob("*.py"))]
    if code.resolve() == ROOT or not theirs:
        return
    if "muster" in ours and "muster" not in theirs:
        importlib.import_module("muster")  # a program may import it, and could not find it later
    sys.path[:] = [place for place in sys.path if Path(place).resolve() != ROOT]
    main = sys.modules["__main__"]
    if main.__spec__ is not None and main.__spec__.name.startswith(f"{PACKAGE}."):
        # A child process of the program would import Muster's main module by its name, but needs nothing of it.
        main.__spec__ = None
        del main.__file__
    if PACKAGE in theirs and RENAME_PREFIX + PACKAGE not in sys.modules:  # a program may be built twice, as for a plan
        with contextlib.suppress(ImportError):
            import_client()  # the modules that read S3 need it
        for found in pkgutil.walk_packages(sys.modules[PACKAGE].__path__, f"{PACKAGE}."):
            # A job's Python may lack libraries that only hosts and the CLI need, such as PyYAML.
            with contextlib.suppress(ModuleNotFoundError):
                importlib.import_module(found.name)  # its absolute imports would fail after the rename
        for name in [name for name in sys.modules if name == PACKAGE or name.startswith(f"{PACKAGE}.")]:
            _rename(sys.modules.pop(name), name)
        if f"{main.__package__}.".startswith(f"{PACKAGE}."):  # for the relative imports of an entry point
            main.__package__ = f"{RENAME_PREFIX}{main.__package__}"


def _rename(module: ModuleType, name: str) -> None:
    """Rename a module, also in what it defines: MindSpore looks up a function's globals by its module's name."""
    new = RENAME_PREFIX + name
    sys.modules[new] = module
    module.__name__ = new
    if module.__spec__ is not None:
        module.__spec__.name = new
        module.__package__ = module.__spec__.parent
    for item in list(vars(module).values()):
        if isinstance(item, type | FunctionType) and item.__module__ == name:
            item.__module__ = new
            for part in vars(item).values():
                if isinstance(part, FunctionType) and part.__module__ == name:  # not one taken from another module
                    with contextlib.suppress(AttributeError):
                        part.__module__ = new
