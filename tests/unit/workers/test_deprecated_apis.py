"""Muster, its examples and the docs' snippets use no API that the installed MindSpore marks for removal.

The marks are read from the wheel. Changes to single parameters, which it announces for most layers, are not covered.
"""

import ast
import functools
import re
import textwrap
from pathlib import Path

import mindspore as ms
import numpy as np
import pytest

from service.settings import ROOT

pytestmark = pytest.mark.mindspore

COMPUTE = "workers/compute"
REFERENCE = "workers/conformance/script_reference"
REMAINING = {
    "set_context get_context": (
        "nothing else sets graph mode or a script's target, or reads them and the call depth",
        f"{COMPUTE}/device/runtime.py {COMPUTE}/device/npu.py {COMPUTE}/device/interface.py "
        f"{COMPUTE}/script/device.py {COMPUTE}/optimizers/eager/search.py workers/tools/workload/script.py "
        f"{COMPUTE}/internals/plain_loop.py docs/tutorial.md docs/tutorial.zh.md",
    ),
    "set_auto_parallel_context get_auto_parallel_context reset_auto_parallel_context": (
        "users' programs and scripts set this context; Muster resets or suspends it, and the doctor's script sets it",
        f"{COMPUTE}/device/runtime.py {COMPUTE}/script/compilations.py workers/tools/workload/script.py "
        f"{COMPUTE}/elastic/world.py {REFERENCE}/group.py docs/tutorial.md docs/tutorial.zh.md",
    ),
    "hal.get_device_name hal.get_device_properties": ("there is no successor", f"{COMPUTE}/device/interface.py"),
    "Tensor.assign_value": (
        "it rebinds a tensor's memory, whereas its successor `copy_` writes to it",
        f"{COMPUTE}/blocks/memory.py {COMPUTE}/device/restoring.py {COMPUTE}/internals/deferral.py "
        f"{COMPUTE}/optimizers/memory.py {COMPUTE}/elastic/objects.py {REFERENCE}/steps.py",
    ),
    "ops.assign ops.assign_add": (
        "they run within users' training cells, which order their own side effects with these operators",
        f"{COMPUTE}/elastic/cells.py {COMPUTE}/elastic/world.py {REFERENCE}/draws.py",
    ),
    "Tensor.init_data": (
        "nothing else runs a plain tensor's initializer in place; the method of Parameter is not marked",
        f"{COMPUTE}/internals/deferral.py {COMPUTE}/optimizers/memory.py",
    ),
    "Tensor.from_numpy": ("the copying mode replaces it for users' code", f"{COMPUTE}/device/arrays.py"),
    "ops.UniformInt ops.UniformReal": (
        "MindSpore's layers still call them, so they are replaced by reproducible generators",
        f"{COMPUTE}/rng/replacements.py workers/conformance/reference/draws.py",
    ),
    "nn.Momentum nn.Lamb nn.AdamWeightDecay ops.clip_by_global_norm": (
        "users' programs use them, so Muster checks them",
        f"{COMPUTE}/checks/operator_cases.py {COMPUTE}/optimizers/factory.py workers/tools/workload/network.py",
    ),
    "nn.EmbeddingLookup nn.LazyAdam nn.FTRL nn.ProximalAdagrad": (
        "users' programs use them, and their sparse updates differ from dense ones",
        f"{COMPUTE}/optimizers/lazy_rows.py workers/conformance/reference/network.py "
        "workers/conformance/reference/updates.py",
    ),
    "nn.PolynomialDecayLR": ("users' programs use it, so Muster reads its end", f"{COMPUTE}/optimizers/factory.py"),
    "ops.rotary_position_embedding": (
        "there is no successor; without it, the startup comparison selects the portable code",
        f"{COMPUTE}/operators/ascend.py",
    ),
    "_extends.parse.resources": ("a fallback for releases before 2.9", f"{COMPUTE}/internals/compiler.py"),
    "nn.AdamWeightDecay": ("another optimizer would change the weights", "examples/gpt2_mindformers/program.py"),
}
"""Each API that is still used: the reason, and the files that may use it."""
MARK = re.compile(
    r"(this|the) (interface|api|\w+ class) (is|will be) deprecated|^\W*[\w.]+\W* (interface )?is deprecated"
    r"|Supported Platforms: deprecated",
    re.IGNORECASE,
)
SNIPPET_NAMES = {"ms": "mindspore"} | {name: f"mindspore.{name}" for name in ("nn", "ops", "mint", "Tensor")}
NOT_TENSORS = {*dir(np), *dir(np.ndarray), *dir(np.random.Generator), *dir(list)} - {"expand_dims"}
"""Methods that other types have too. Of these, only `astype` with a MindSpore type is recognized."""


def is_marked(item):
    """Return whether an object's docstring or decorator deprecates it."""
    code = getattr(item.__init__ if isinstance(item, type) else item, "__code__", None)
    is_decorated = (
        code is not None and code.co_filename.endswith("common/_decorator.py") and "substitute" in code.co_freevars
    )
    return is_decorated or MARK.search(" ".join((item.__doc__ or "").split())) is not None


@functools.cache
def is_name_marked(name):
    item = ms
    if (source := Path(ms.__file__).parent.parent / f"{name.replace('.', '/')}.py").is_file():
        return "mark_deprecated(__name__" in source.read_text()
    for part in name.split(".")[1:]:
        item = getattr(item, part, None)
    return item is not None and is_marked(item)


def find_uses(source, names):
    """Return the marked APIs in Python source. `names` are those that it may use without an import."""
    nodes = list(ast.walk(ast.parse(source)))
    names = dict(names)
    for node in nodes:
        if isinstance(node, ast.Import):
            names |= {item.asname or item.name: item.name for item in node.names}
        elif isinstance(node, ast.ImportFrom):
            names |= {item.asname or item.name: f"{node.module}.{item.name}" for item in node.names}

    def qualify(node):
        if isinstance(node, ast.Attribute):
            return (owner := qualify(node.value)) and f"{owner}.{node.attr}"
        name = names.get(node.id, "") if isinstance(node, ast.Name) else ""
        return name if name.partition(".")[0] == "mindspore" else ""

    used = {qualify(node) for node in nodes} | {node.module for node in nodes if isinstance(node, ast.ImportFrom)}
    for node in nodes:
        if isinstance(node, ast.Attribute) and not qualify(node) and node.attr not in NOT_TENSORS:
            is_own_field = ast.unparse(node.value) in ("self", "config", "config.experts")  # such as top_k
            used.add("" if is_own_field else f"mindspore.Tensor.{node.attr}")
        if isinstance(node, ast.Call) and getattr(node.func, "attr", "") == "astype" and any(map(qualify, node.args)):
            used.add("mindspore.Tensor.astype")
    return {
        name.removeprefix("mindspore.")
        for name in used
        if name and name.startswith("mindspore.") and is_name_marked(name)
    }


def list_uses():
    """Yield each marked API with a file that uses it."""
    for path in (file for folder in ("workers", "examples") for file in (ROOT / folder).rglob("*.py")):
        yield from ((name, path) for name in find_uses(path.read_text(), {}))
    for path in (*(ROOT / "docs").rglob("*.md"), *ROOT.glob("README*.md")):
        for snippet in re.findall(r"```python\n(.*?)```", path.read_text(), re.DOTALL):
            yield from ((name, path) for name in find_uses(textwrap.dedent(snippet), SNIPPET_NAMES))


def test_only_the_listed_uses_remain():
    allowed = {
        (name, file) for names, (_, files) in REMAINING.items() for name in names.split() for file in files.split()
    }
    found = {(name, path.relative_to(ROOT).as_posix()) for name, path in list_uses()}
    assert sorted(found - allowed) == []
    assert {name for name, _ in found} == {name for name, _ in allowed}
    assert {file for _, file in found} == {file for _, file in allowed}


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("ops.cast(x, ms.int32); ops.Cast(); ms.from_numpy(x); x.to(ms.int32); nn.Dense", {"ops.cast"}),
        ("from mindspore.ops import gather_nd as take; take(x, y)", {"ops.gather_nd"}),
        ("x.astype(ms.float32).expand_dims(0); y.astype(np.int8)", {"Tensor.astype", "Tensor.expand_dims"}),
        ("nn.FTRL; ms.hal.get_device_name(0)", {"nn.FTRL", "hal.get_device_name"}),
        ("from mindspore.common.jit_config import JitConfig", {"common.jit_config"}),
    ],
)
def test_each_kind_of_mark_is_found(source, expected):
    assert find_uses(source, SNIPPET_NAMES) == expected
