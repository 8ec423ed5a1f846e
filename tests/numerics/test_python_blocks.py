"""Blocks with Python state, side effects or code that does not compile, compared with plain MindSpore."""

import json
import os
import subprocess
import sys

import pytest

from service.settings import ROOT
from tests.messages import has_code

pytestmark = pytest.mark.mindspore
PYTHON = {
    "CachedInLayer": "python_state",
    "CachedInGlobal": "python_state",
    "CachedInClass": "python_state",
    "CachedInPlace": "python_state",
    "ListArgument": "python_argument",
    "DictArgument": "python_argument",
    "TwoViews": "python_state",
    "ListInLoss": "python_state",
    "SharedObject": "python_state",
    "Evaluated": "python_state",
    "LateAppend": "python_state",
    "AssignedMask": "python_state",
    "DetachedMask": "python_state",
    "OverwrittenMask": "python_state",
    "Statistics": "python_state",
    "Worklist": "python_differs",
    "RareItem": "python_state",
    "BackwardHook": "python_hooks",
    "OuterHook": "python_hooks",
    "ForwardHooks": "python_hooks",
    "AssignedItem": "python_alias",
    "OverriddenCall": "python_call",
    "NoGrad": "python_compiler",
    "ThroughNumpy": "python_compiler",
    "KeywordPartial": "python_compiler",
    "LazyInline": "python_compiler",
}
COMPILED = (
    "CachedInNetwork", "Memoized", "ClassFlag", "SharedIndex", "ModeSwitch", "AddedInPlace", "DiscardedInput",
    "Accumulating", "NestedGradient", "Recomputing", "LateFlag", "ObjectArgument",
)  # fmt: skip
LAYOUTS = (
    "CachedInGlobal:all", "SharedObject:all", "ListArgument:all:2", "TwoViews:all:2", "ListInLoss:none:2",
    "DetachedMask:none:3", "ForwardHooks:none:2", "ClassFlag:all", "ModeSwitch:all", "Noisy:all",
    "ObjectArgument:all:2", "Evaluated:none:2", "Statistics:all:2",
)  # fmt: skip
REFUSED = {
    "blocks:RunningMean": ("blocks_python_state", {"names": "layers.0.center.*"}),
    "blocks:TensorCounter": ("blocks_python_state", {"names": "calls"}),
    "blocks:GlobalCounter": ("blocks_python_state", {"names": "program.CALLS"}),
    "eager:PeriodicCounter": ("blocks_python_state", {"names": "program.CALLS"}),
    "eager:EvaluationMean": ("blocks_python_state", {"names": "layers.0.center.*"}),
    "eager:LateAssignment": ("refused_forward_changes", {"names": ".*dense.bias"}),
    "blocks:OwnGenerator": ("blocks_python_state", {"names": "OwnGenerator.generator"}),
    "eager:FirstBatch": ("blocks_python_state", {"names": "layers.0.mean.*"}),
    "eager:FirstWeights": ("blocks_python_state", {"names": "layers.0.anchor.*"}),
    "eager:NeverCleared": ("blocks_python_state", {"names": "program.PENALTIES"}),
    "eager:LateCounter": ("blocks_python_state", {"names": "spikes"}),
    "eager:OverwrittenMask:all": ("blocks_assigned_attribute", {"name": "mask"}),
    "eager:OverwrittenMask:none:2": ("blocks_assigned_attribute", {"name": "mask"}),
    "blocks:CopiedToInput": ("blocks_in_place", {}),
    "blocks:OverwrittenInput": ("blocks_in_place", {}),
    "eager:OverwrittenInput": ("blocks_in_place", {}),
}
EAGER = "CachedInLayer", "GlobalList", "Recomputing", "Logging"


def run_cases(folder):
    cases = [f"blocks:{case}" for case in (*PYTHON, *COMPILED, *LAYOUTS, "Noisy")]
    cases += [*REFUSED, *(f"eager:{case}" for case in EAGER)]
    command = [sys.executable, "-m", "tests.numerics.python_blocks"]
    subprocess.run([*command, "found.json", *cases], cwd=folder, env=os.environ | {"PYTHONPATH": str(ROOT)}, check=True)
    return json.loads((folder / "found.json").read_text())


def is_right(result):
    return result.get("error", 1) < 1e-5


def has_note(result, code):
    return any(has_code(note, code) for note in result["notes"])


def test_each_case_trains_as_in_plain_mindspore_or_is_refused(tmp_path):
    found = run_cases(tmp_path)
    check_python_blocks(found)
    check_compiled_blocks(found)
    check_layouts(found)
    check_refusals(found)


def check_python_blocks(found):
    for case, code in PYTHON.items():
        assert is_right(result := found[f"blocks:{case}"]), (case, result)
        assert has_note(result, code), (case, result)
    for case in EAGER:
        assert is_right(result := found[f"eager:{case}"]), (case, result)
        assert has_note(result, "heard_note_logs") == (case == "Logging"), (case, result)
    assert "known only at run time" in found["blocks:ThroughNumpy"]["notes"][0]  # not an error in a compiler thread
    assert found["blocks:Noisy"]["distinct_biases"] == 9  # three layers in three micro-batches


def check_compiled_blocks(found):
    for case in COMPILED:
        assert is_right(result := found[f"blocks:{case}"]), (case, result)
        assert not has_note(result, "heard_note_python"), (case, result)
    assert found["blocks:Recomputing"]["recomputed"] == ["layers.1", "layers.2"]


def check_layouts(found):
    for case in LAYOUTS:
        result, alone = found[f"blocks:{case}"], found[f"blocks:{case.partition(':')[0]}"]
        assert (result.get("digest"), result.get("evaluation")) == (alone["digest"], alone["evaluation"]), (
            case,
            result,
        )


def check_refusals(found):
    for case, (code, arguments) in REFUSED.items():
        assert has_code(found[case].get("refused", ""), code, **arguments), (case, found[case])
