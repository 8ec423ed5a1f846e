"""Generator of the SDK reference, from the signatures and docstrings that `muster.client` exports."""

import ast
import inspect
import re
from collections.abc import Iterator
from functools import cache
from typing import get_args, is_typeddict

from api import client
from muster import script

HEAD = """# Python SDK

```python
from pathlib import Path

from muster.client import Client, read_spec

with Client.of_home(Path.home() / ".muster") as client:  # or Client(url, token)
    spec, folder = read_spec(Path("examples/digits"))
    job = client.wait(client.submit(spec, folder)["id"])
    print(job["phase"], job["result"])
```

Run this in the root of a checkout, or install Muster or its [light client](../guides/jobs.md). Methods take full job
IDs and return plain dicts. For `ctx`, see the [program API](program.md). A `Timestamp` is an ISO 8601 string in UTC.
This page is generated from the SDK's source.
"""


def sdk_page() -> str:
    """Render the SDK reference."""
    exported = {name: getattr(client, name) for name in client.__all__}
    methods = inspect.getmembers(client.Client, inspect.isroutine)
    errors = [item for item in exported.values() if isinstance(item, type) and issubclass(item, Exception)]
    sections = {
        "Client": [_render_function(method, "Client.") for name, method in methods if not name.startswith("_")],
        "Spec helpers": [_render_function(item) for item in exported.values() if inspect.isfunction(item)],
        "Custom training loops": [_render_function(item, "muster.script.") for item in (script.resume, script.step)],
        "Exceptions": [f"### `{error.__name__}`\n\n{inspect.getdoc(error)}" for error in errors],
        "Response types": [_render_type(item) for item in exported.values() if is_typeddict(item)],
        "Enumerations": [
            f"`{name}`: {', '.join(f'`{value}`' for value in get_args(item))}"
            for name, item in exported.items()
            if get_args(item)
        ],
    }
    return HEAD + "".join("\n\n".join([f"\n## {title}", *entries]) + "\n" for title, entries in sections.items())


@cache
def _parse_definitions(module) -> dict:
    """Index a module's definitions by name. An implementation follows its overloads, and so replaces them."""
    nodes = ast.walk(ast.parse(inspect.getsource(module)))
    return {node.name: node for node in nodes if isinstance(node, ast.FunctionDef | ast.ClassDef)}


def _render_function(function, prefix: str = "") -> str:
    node = _parse_definitions(inspect.getmodule(function))[function.__name__]
    arguments = re.sub(r"^(self|cls)(, )?", "", ast.unparse(node.args)).replace("=", " = ")
    signature = f"{node.name}({arguments}) -> {ast.unparse(node.returns)}"
    return f"### `{prefix}{node.name}`\n\n```text\n{signature}\n```\n\n{inspect.getdoc(function)}"


def _render_type(response) -> str:
    fields = _render_fields(inspect.getmodule(response), response.__name__)
    return f"### `{response.__name__}`\n\n{inspect.getdoc(response)}\n{''.join(fields)}"


def _render_fields(module, name: str) -> Iterator[str]:
    node = _parse_definitions(module)[name]
    for base in (getattr(module, base.id) for base in node.bases):
        if is_typeddict(base):
            yield from _render_fields(inspect.getmodule(base), base.__name__)
    for field, following in zip(node.body, [*node.body[1:], None], strict=True):
        if isinstance(field, ast.AnnAssign):
            yield f"\n- `{ast.unparse(field).replace('OrNone', 'None')}`"
            if isinstance(following, ast.Expr):
                yield f". {' '.join(following.value.value.split())}"
