"""The style rules that Ruff lacks: one assignment per line, no bypass of the formatter, and relative late imports.

A folder also has a limited number of modules.
"""

import ast
import re
import tomllib
from collections import Counter
from fnmatch import fnmatch

import pytest

from service.settings import ROOT

FOLDERS = ("api", "benchmarks", "client", "deploy", "examples", "muster", "service", "tests", "workers")
USER_CODE = (
    "tests/migrations/elastic",
    "tests/migrations/loop",
    "tests/migrations/patterns",
    "tests/migrations/program",
    "tests/migrations/script",
    "tests/numerics/programs/flow_check.py",
    "tests/numerics/programs/python_blocks.py",
)
"""Programs that stand for users' code, whose idioms Muster must handle."""
WITHOUT_USER_MODULES = "workers/inference/", "workers/tools/workload/"
"""Code that never shares a process with a user's job folder."""
UNFORMATTED = re.compile(r"# fmt: (skip|off)")
MAX_MODULES = 40
"""Per folder. Migrations and the programs that stand for users' code are not counted."""


def list_sources():
    excluded = [*tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["ruff"]["exclude"], *USER_CODE]
    for folder in FOLDERS:
        for file in (ROOT / folder).rglob("*.py"):
            name = str(file.relative_to(ROOT))
            if not any(fnmatch(name, f"{pattern}*") for pattern in excluded):
                yield name


def walk_statements(node):
    """Yield the statements below a node. Unlike `ast.walk`, it skips expressions, which are most of the nodes."""
    for field in ("body", "orelse", "handlers", "finalbody", "cases"):
        for child in getattr(node, field, ()):
            yield child
            yield from walk_statements(child)


def binds_several_values(assignment):
    """Return whether an assignment is chained, or pairs targets with values and is no swap."""
    [target, *others] = assignment.targets
    if others:
        return True
    if not (isinstance(target, ast.Tuple) and isinstance(assignment.value, ast.Tuple)):
        return False
    return sorted(map(ast.unparse, target.elts)) != sorted(map(ast.unparse, assignment.value.elts))


def find_violations(source):
    """Return the numbers of the lines that break a rule."""
    assignments = [node for node in walk_statements(ast.parse(source)) if isinstance(node, ast.Assign)]
    crowded = [node.lineno for node in assignments if binds_several_values(node)]
    unformatted = [source.count("\n", 0, match.start()) + 1 for match in UNFORMATTED.finditer(source)]
    return sorted(crowded + unformatted)


@pytest.mark.parametrize(
    ("source", "lines"),
    [
        ("a, b = 1, 2", [1]),
        ("a = b = 0", [1]),
        ("def f():\n try: pass\n except OSError:\n  self.a, b = g(), 2", [4]),
        ("a = 1\nb = [1,2]  # fmt:" + " skip", [2]),
        ("a, b = b, a", []),
        ("a, b = divmod(7, 2)", []),
        ("pair = 1, 2", []),
    ],
)
def test_only_unpacking_and_swapping_bind_several_names(source, lines):
    assert find_violations(source) == lines


@pytest.mark.slow
def test_the_code_follows_the_rules():
    found = {name: find_violations((ROOT / name).read_text("utf-8")) for name in list_sources()}
    assert len(found) > 1000
    assert {name: lines for name, lines in found.items() if lines} == {}


def find_late_absolute_imports(source):
    """Return the lines on which a function imports `workers`, which may be a module of the job folder by then."""

    def list_modules(node):
        if isinstance(node, ast.ImportFrom):
            return [] if node.level else [node.module]
        return [each.name for each in node.names] if isinstance(node, ast.Import) else []

    statements = walk_statements(ast.parse(source))
    functions = [node for node in statements if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)]
    late = [node for function in functions for node in walk_statements(function)]
    return sorted({node.lineno for node in late for name in list_modules(node) if name.split(".")[0] == "workers"})


def test_late_absolute_imports_are_found():
    source = "import workers\ndef f():\n from .workers import a\n import workers.b\n with a:\n  from workers import c"
    assert find_late_absolute_imports(source) == [4, 6]


@pytest.mark.slow
def test_functions_import_the_workers_package_relatively():
    names = [name for name in list_sources() if name.startswith("workers/")]
    checked = [name for name in names if not name.startswith(WITHOUT_USER_MODULES)]
    found = {name: find_late_absolute_imports((ROOT / name).read_text("utf-8")) for name in checked}
    assert len(found) > 300
    assert {name: lines for name, lines in found.items() if lines} == {}


def test_no_folder_has_too_many_modules():
    counts = Counter(name.rpartition("/")[0] for name in list_sources())
    crowded = {folder: count for folder, count in counts.items() if count > MAX_MODULES}
    assert len(counts) > 100
    assert crowded == {}, f"a folder may have {MAX_MODULES} modules; move a group of related ones into a subpackage"
