"""Only known functions give a tensor new memory, because a `@jit` function that has run keeps the old."""

import ast
import re

from service.settings import ROOT

REPLACES_MEMORY = re.compile(
    r"\b(set_data|assign_value|assign_value_cpp|_update_data|_update_tensor_data|set_"
    r"|load_param_into_net|load_state_dict|load_checkpoint)\b"
)
ALLOWED = {
    "The one way to restore values": {
        "compute/device/restoring.py": {"restore_tensor", "tie_parameter", "alias_tensor", "using_memory"}
    },
    "Binding to memory that Muster manages, where `@jit` is off or has yet to run": {
        "compute/blocks/memory.py": {"_bind"},
        "compute/internals/autograd.py": {"rebind"},
        "compute/optimizers/memory.py": {"bind", "restoring_bindings"},
    },
    "A probe of this behavior": {"compute/internals/graph_cache.py": {"keeps_first_memory"}},
    "Patches of these methods": {
        "compute/elastic/objects.py": {"keep_memory"},
        "compute/internals/deferral.py": {"_list_patches"},
        "conformance/script_reference/steps.py": {"write_data_in_place"},
    },
    "The reference is independent of the ranks' code, and writes before a first run or in graph mode": {
        "conformance/reference/draws.py": {"begin"},
        "conformance/reference/network.py": {"_bind"},
        "conformance/reference/updates.py": {"_load_state"},
    },
}


def list_writers(node, function=""):
    """Yield the outermost function around each use of a name that replaces memory."""
    if isinstance(node, ast.FunctionDef):
        function = function or node.name
    name = node.attr if isinstance(node, ast.Attribute) else getattr(node, "id", "")
    if REPLACES_MEMORY.fullmatch(name):
        yield function
    for child in ast.iter_child_nodes(node):
        yield from list_writers(child, function)


def test_values_are_restored_with_restore_tensor():
    found = {}
    for path in (ROOT / "workers").rglob("*.py"):
        source = path.read_text()
        if REPLACES_MEMORY.search(source) and (functions := set(list_writers(ast.parse(source)))):
            found[str(path.relative_to(ROOT / "workers"))] = functions
    assert found == {path: functions for group in ALLOWED.values() for path, functions in group.items()}
