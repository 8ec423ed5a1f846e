"""Only workers/compute/internals uses MindSpore's private names, and its self-test probes each of them.

import-linter sees neither the submodules of other packages nor attributes, so this reads the source.
"""

import ast
import functools
import re

import pytest

from service.settings import ROOT

INTERNALS = ROOT / "workers/compute/internals"
PACKAGES = "collectives", "compute", "conformance", "data", "rank", "recipes", "script", "tools"
"""The packages of `workers` that handle MindSpore's objects, and the one with the base class of `Pipe`."""
OTHER_OWNERS = {"atexit", "np", "os", "runpy", "threading"}
OTHER_NAMES = {"_daemonic", "_exit", "_fields", "_handle", "_handlerList", "_inst", "_NumpySlicesDataset"}
OTHER_NAMES |= {"_csv", "_getframe", "_io", "_urandom", "_sqlite3"}
OTHER_NAMES |= {"_after_fork", "_afterfork_registry", "_count", "_semlock"}
"""Private names of the standard library, and one class name whose absence only makes a script's resume slower."""
RECIPE_HOOKS = {"_count_expert_tokens", "_create_rollouts", "_load_teacher", "_select_decoding"}
RECIPE_HOOKS |= {"_allow_token_selection", "_has_large_steps", "_joinable_samples", "_pack_text"}
RECIPE_HOOKS |= {"_allow_joint_passes", "_can_select_kernels", "_declare_cpu_independent", "_select_kernels"}
RECIPE_HOOKS |= {"_bind_stack", "_create_stacked_linear", "_select_routing"}
RECIPE_HOOKS |= {"_never_appends", "_reads_stored_weights"}
"""Muster's own names that only the recipe uses."""
PRIVATE = re.compile(r"_[A-Za-z]\w*")
PRIVATE_TEXT = re.compile(r"mindspore[\w.]*\._[A-Za-z][\w.]*|lib(mindspore|nnacl|dnnl)[\w.]*|N9mindspore.*", re.DOTALL)


def list_nodes(source):
    """Return the nodes, parents first. `ast.walk` takes longer than parsing."""
    nodes = [ast.parse(source)]
    for node in nodes:
        if isinstance(node, ast.AST) and type(node) not in (ast.Name, ast.Constant):
            for value in vars(node).values():
                if type(value) is not int:
                    nodes += value if type(value) is list else [value]
    return nodes


class Module:
    """The private names that a source file defines, and those that it uses."""

    def __init__(self, source):
        self.defined = set()
        self.classes = set()
        self.bases = set()
        self.inherited = set()
        self.attributes = set()
        self.named = set()
        fragments = set()
        for node in list_nodes(source):
            kind = type(node)
            if kind is ast.Attribute and PRIVATE.fullmatch(node.attr):
                self._add_attribute(node)
            elif kind is ast.Constant and isinstance(node.value, str | bytes) and node not in fragments:
                text = node.value if isinstance(node.value, str) else node.value.decode("latin-1")
                self.attributes |= {text} if PRIVATE.fullmatch(text) or PRIVATE_TEXT.fullmatch(text) else set()
            elif kind is ast.JoinedStr:
                fragments.update(node.values)
            elif kind is ast.keyword and PRIVATE.fullmatch(node.arg or ""):
                self.attributes.add(node.arg)
            elif kind in (ast.Import, ast.ImportFrom):
                paths = [f"{getattr(node, 'module', '')}.{item.name}".strip(".").split(".") for item in node.names]
                self.named.update(x for path in paths if path[0] == "mindspore" for x in path if PRIVATE.fullmatch(x))
            elif kind is ast.ClassDef:
                self._add_class(node)

    def _add_attribute(self, node):
        owner = node.value.id if type(node.value) is ast.Name else ast.unparse(node.value)
        if owner in ("self", "cls", "super()"):
            (self.defined if isinstance(node.ctx, ast.Store) else self.inherited).add(node.attr)
        elif owner.partition(".")[0] not in OTHER_OWNERS:
            is_mindspore = owner.partition(".")[0] in ("ms", "mindspore", "nn", "ops")
            (self.named if is_mindspore else self.attributes).add(node.attr)

    def _add_class(self, node):
        self.classes.add(node.name)
        self.defined.add(node.name)
        self.bases.update(ast.unparse(base).rpartition(".")[2] for base in node.bases)
        for item in node.body:
            targets = getattr(item, "targets", [getattr(item, "target", item)])
            self.defined.update(getattr(each, "name", getattr(each, "id", "")) for each in targets)

    def list_foreign(self, modules=()):
        """Return the private names that neither this file nor those of its base classes define."""
        parents = []
        bases = self.bases
        while found := [other for other in modules if other.classes & bases and other not in parents]:
            parents += found
            bases = {name for other in found for name in other.bases}
        inherited = self.inherited.difference(*(other.defined for other in parents))
        return self.named | ((self.attributes | inherited) - self.defined - OTHER_NAMES - RECIPE_HOOKS)


@functools.cache
def find_uses():
    """Return the foreign private names of each file that has some."""
    paths = [path for package in PACKAGES for path in (ROOT / "workers" / package).rglob("*.py")]
    modules = {path: Module(path.read_text("utf-8")) for path in paths}
    return {path: names for path, module in modules.items() if (names := module.list_foreign(modules.values()))}


def test_private_names_are_used_in_one_package():
    assert {str(path): names for path, names in find_uses().items() if path.parent != INTERNALS} == {}


def test_the_self_test_lists_each_private_name():
    """C++ symbols and libraries are probed by their behavior."""
    listed = set(re.findall(r"\w+", (INTERNALS / "selftest.py").read_text("utf-8")))
    used = {name for path, names in find_uses().items() if path.parent == INTERNALS for name in names}
    unlisted = {name for name in used - listed if PRIVATE.fullmatch(name) and not name.startswith("_Z")}
    assert unlisted == {"_lazy", "_func_graph_flags", "_mutable_flags"}  # a prefix, and attributes that are ignored


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("from mindspore._c_expression import TensorPy", {"_c_expression"}),
        ("def f():\n from mindspore.nn.cell import _executor as run", {"_executor"}),
        ("import mindspore.graph._parse", {"_parse"}),
        ("ms._no_grad(); cell._cells.clear(); os._exit(0)", {"_no_grad", "_cells"}),
        ("class A(nn.Cell):\n def f(self): self._own = self._params; return self._own", {"_params"}),
        ("getattr(x, '_version'); vars(x).update(_flag=1); f'{x}_suffix'", {"_version", "_flag"}),
        ("sys.modules['mindspore.common._utils']", {"mindspore.common._utils"}),
        ("CDLL('libnnacl.so')[b'_ZN4dnnl']", {"libnnacl.so", "_ZN4dnnl"}),
    ],
)
def test_each_kind_of_access_is_found(source, expected):
    assert Module(source).list_foreign() == expected
