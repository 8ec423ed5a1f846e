"""Warnings for misspelled keys in `params`, without false positives."""

from pathlib import Path
from typing import Any

import pytest

from tests.support.builders import write
from workers.common.jobfolder.misspelling import notes_of
from workers.common.messages.reason import Reason, parts_of

DIRECT = """
def build(ctx):
    rate = ctx.params.get("learning_rate", 0.1)
    return ctx.params["optimizer"]["weight_decay"], ctx.params.get('batch-norm')
"""
PASSED_ON = "def build(ctx):\n    return make(**ctx.params)\n\ndef make(learning_rate=0.1, **others):\n    pass\n"


@pytest.mark.parametrize(
    ("program", "params", "expected"),
    [
        (DIRECT, {"learning_rate": 1, "optimizer": {"weight_decay": 0}, "batch-norm": True}, []),
        (DIRECT, {"learning_rate": 1, "lerning_rate": 1}, ["did you mean 'learning_rate'?"]),
        (DIRECT, {"optimizer": {"wieght_decay": 0}}, ["did you mean 'weight_decay'?"]),
        (
            DIRECT,
            {"decay": 1, "weight": 1},
            [Reason.of("heard_note_unnamed", given=x) for x in ("'decay'", "'weight'")],
        ),
        (DIRECT, {"lr": 1}, [Reason.of("heard_note_unnamed", given="'lr'")]),
        (DIRECT, {"学习率": 1}, [Reason.of("heard_note_unnamed", given="'学习率'")]),
        (PASSED_ON, {"beta1": 0.9}, []),
        (PASSED_ON, {"sources": {"buil": "/b"}, "weights": {"buil": 1}}, []),
        (PASSED_ON, {"a": {"buil": 1}, "b": {"buil": 2}}, ["did you mean 'build'?"]),
        (PASSED_ON, {"Learning_rate": 0.9}, ["did you mean 'learning_rate'?"]),
        ("def build(ctx):\n    return ctx.params[f'width_{1}']\n", {"width_1": 3}, []),
        ("from my_package import build\n", {}, []),
    ],
)
def test_misspelled_name_is_reported(program: str, params: dict[str, Any], expected: list[str], tmp_path: Path) -> None:
    notes = list(notes_of(params, write(tmp_path, program=program)))
    assert [end in note for end, note in zip(expected, notes, strict=True)] == [True] * len(expected), notes
    assert [note for note in notes if parts_of(note) is None] == [], "and told in Chinese too"
