"""A simulated MindSpore 2.11.0: the installed release, with another version and without some private names."""

IMPORT_HOOK = """
import pkgutil, sys
from importlib.machinery import PathFinder, SourceFileLoader


class Loader(SourceFileLoader):
    def exec_module(self, module):
        super().exec_module(module)
        module.__version__ = "2.11.0"
        for name in {names!r}:
            owner, _, attribute = name.rpartition(".")
            delattr(pkgutil.resolve_name(owner), attribute)


class Finder:
    def find_spec(self, name, path, target=None):
        if name == "mindspore":
            spec = PathFinder.find_spec(name)
            spec.loader = Loader(name, spec.origin)
            return spec


sys.meta_path.insert(0, Finder())
"""


def simulate_release(folder, *names):
    """Return a folder for PYTHONPATH."""
    (folder / "sitecustomize.py").write_text(IMPORT_HOOK.format(names=names))
    return folder
