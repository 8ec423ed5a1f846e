"""Training calls that a script's source shows to follow the present one. A call that may not happen is not reported."""

import ast
from collections.abc import Iterator, Sequence

TRAINING_METHODS = "train", "fit"
EXITS = "exit", "_exit", "quit"


def is_in_loop(tree: ast.Module, line: int) -> bool:
    """Return whether a line is in a loop of its own function."""
    kinds = ast.For, ast.While, ast.FunctionDef
    enclosing = [node for node in ast.walk(tree) if isinstance(node, kinds) and _has_line(node.body, line)]
    return bool(enclosing) and not isinstance(max(enclosing, key=lambda node: node.lineno), ast.FunctionDef)


def find_next_call(tree: ast.Module, line: int) -> int | None:
    """Return the line of a training call that follows the one at `line` without a condition, in the same function."""
    first, *later = [*_list_statements(tree.body, line)] or [ast.Pass()]
    models = {_name_trained(first)} - {""}
    for statement in later if models else ():
        if _name_trained(statement) in models:
            return statement.lineno
        nodes = [*ast.walk(statement)]
        if any(isinstance(node, ast.Return | ast.Raise) or _name_called(node) in EXITS for node in nodes):
            return None
        assigned = {ast.unparse(node) for node in nodes if isinstance(getattr(node, "ctx", None), ast.Store)}
        is_model = isinstance(statement, ast.Assign) and _name_called(statement.value) == "Model"
        models = models | assigned if is_model else models - assigned
    return None


def _list_statements(block: Sequence[ast.stmt], line: int) -> Iterator[ast.stmt]:
    """Yield the innermost statement with this line, and then those that follow it and each enclosing if or with."""
    for index, statement in enumerate(block):
        if not _has_line([statement], line):
            continue
        blocks = (getattr(statement, name, ()) for name in ("body", "orelse"))
        inner = next((each for each in blocks if _has_line(each, line)), None)
        yield from (statement,) if inner is None else _list_statements(inner, line)
        is_left = inner is None or isinstance(statement, ast.If | ast.With)
        if not is_left:
            yield ast.Return()  # nothing is known of what follows a function or a `try`
        yield from block[index + 1 :]
        return


def _has_line(block: Sequence[ast.stmt], line: int) -> bool:
    return bool(block) and block[0].lineno <= line <= (block[-1].end_lineno or 0)


def _name_trained(statement: ast.stmt) -> str:
    """Return `model` for the statement `model.train(...)`, or else ""."""
    match statement:
        case ast.Expr(ast.Call(ast.Attribute(model, method))) | ast.Assign(_, ast.Call(ast.Attribute(model, method))):
            return ast.unparse(model) if method in TRAINING_METHODS else ""
    return ""


def _name_called(node: ast.AST) -> str:
    return ast.unparse(node.func).rpartition(".")[2] if isinstance(node, ast.Call) else ""
