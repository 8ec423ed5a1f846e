"""Is what ranks say of a program and of their state known in each language?"""

import ast
from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest

from service.settings import ROOT
from workers.compute.loading import error_hints as advice
from workers.compute.loading.error_hints import OF_BUILD, Given, of_build, of_graph
from workers.messages.reason import SENTENCES, Reason, parts_of
from workers.program import Program
from workers.script.running import summary_of

SAID = {"ProgramError", "LossNotFinite", "DivergenceError", "RestoreError", "StorageError", "UnfitNode", "TypeError"}
ELSEWHERE = {"advice", "why"}
"""What is raised under these names is made elsewhere: by `error_hints`, and of a loss in `metrics`."""
Texts = Mapping[str, str]


def parsed(path: Path) -> tuple[ast.Module, Texts]:
    """A module's source, and the texts that have a name there; it is not imported, as MindSpore loads slowly."""
    tree = ast.parse(path.read_text(encoding="utf-8"))
    named = [node for node in tree.body if isinstance(node, ast.Assign) and isinstance(node.targets[0], ast.Name)]
    return tree, {node.targets[0].id: example(node.value, {}) for node in named}


def refusals() -> Iterator[str]:
    """An example of each text with which the workers' source raises an error that reaches the job's user."""
    for path in sorted((ROOT / "workers").rglob("*.py")):
        tree, texts = parsed(path)
        for node in ast.walk(tree):
            match node:
                case ast.Raise(ast.Call(ast.Name(kind), [text])) if kind in SAID:
                    if not (isinstance(text, ast.Name) and text.id in ELSEWHERE):
                        yield example(text, texts).removeprefix("Muster: ")


def example(node: ast.expr, texts: Texts) -> str:
    """The text of a string's source, a constant's own text in it, and "x" for any other value."""
    match node:
        case ast.Constant(str(text)):
            return text
        case ast.JoinedStr(parts):
            return "".join(example(part, texts) for part in parts)
        case ast.BinOp(left, ast.Add(), right):
            return example(left, texts) + example(right, texts)
        case ast.FormattedValue(ast.Name(name)) | ast.Name(name):
            return texts.get(name, "x")
        case _:
            return "x"


def kind(text: str) -> str | None:
    return (parts_of(Reason.heard(text)) or {}).get("kind")


def test_each_refusal_of_a_rank_is_known() -> None:
    found = list(refusals())
    assert len(found) > 60
    assert [text for text in found if kind(text) is None] == []


def test_the_reasons_of_refused_pipelines_are_known() -> None:
    tree, _ = parsed(ROOT / "workers" / "data" / "pipeline.py")
    (refused,) = [node.value for node in tree.body if isinstance(node, ast.Assign) and isinstance(node.value, ast.Dict)]
    texts = ast.literal_eval(refused).values()
    assert len(texts) > 4
    assert [text for text in texts if kind(text) is None] == []


def test_ways_out_of_errors_that_others_word_are_known() -> None:
    with pytest.raises(TypeError) as raised:
        Program(loss_fn=1)  # type: ignore[call-arg]
    lost = FileNotFoundError(2, "No such file or directory", "data/x.npz")
    wide = Given(("float64",), 3, 8)
    texts = [text for _, text in OF_BUILD]
    texts += [of_build(raised.value, str), of_build(lost, str), of_graph(TypeError("type"), wide).split("; ")[0]]
    texts += [of_graph(TypeError("x"), wide), of_graph(TypeError("In file /x/workers/program.py"), wide)]
    assert advice.OWN.search("Muster: x")
    assert [text for text in texts if kind(text) is None] == []


def test_a_module_that_a_script_lacks_is_known() -> None:
    lacking = summary_of(ModuleNotFoundError("No module named 'mindcv.data'", name="mindcv.data"))
    parts = parts_of(Reason.heard(lacking)) or {}
    assert parts["values"]["what"] == {"kind": "refused_module", "values": {"name": "mindcv.data"}}
    assert parts["values"]["cause"] == " (ModuleNotFoundError: No module named 'mindcv.data')"
    assert summary_of(ValueError("no such model")) == "ValueError: no such model"


def test_a_refusal_is_known_with_the_error_that_led_to_it() -> None:
    text = "rank 1: the dataset is empty (ValueError: it has (0) rows)"
    why = Reason.heard(text.removeprefix("rank 1: "))
    assert Reason.of("of_rank", rank=1, why=why) == text
    empty = {"kind": "refused_empty", "values": {}}
    assert parts_of(why) == {"kind": "caused", "values": {"what": empty, "cause": " (ValueError: it has (0) rows)"}}
    assert SENTENCES["refused_empty"][1] == "数据集为空"
