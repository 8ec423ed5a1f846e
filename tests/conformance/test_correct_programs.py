"""The conformance check raises no false alarm on the examples, the operator table, and MindCV and MindONE networks."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from service.settings import ROOT
from tests.support.ranks.runs import train
from workers.common.local_spec import ranks_of, read_spec
from workers.recipes import finetune

pytestmark = [pytest.mark.mindspore, pytest.mark.endurance]
EXAMPLES = ROOT / "examples"
PROGRAMS = ROOT / "tests" / "programs"
SHORT = {"steps": 2, "epochs": None, "evaluate_every": 0}
ZOO = {
    "mindcv.resnet18": "graph",
    "mindcv.mobilenet_v2_035_96": "eager",
    "mindcv.efficientnet_b0": "eager",
    "mindcv.regnet_x_200mf": "blocks",
    "mindcv.squeezenet1_1": "blocks",
    "mindcv.convnext_tiny": "eager",
    "mindcv.PyramidVisionTransformerV2": "eager",
    "mindone.BertForMaskedLM": "eager",
    "mindone.LlamaForCausalLM": "blocks",
    "mindone.UNet2DModel": "eager",
}
Case = tuple[str, Path, dict]


def list_examples() -> Iterator[Case]:
    """Yield the examples. Those of pretrained models use the tests' small checkpoints."""
    tiny = ROOT / "tests" / "numerics"
    for name in ("digits", "topics_gpt", "digits_mindcv", "gpt2_mindformers"):
        yield name, EXAMPLES / name, {}
    yield "topics_gpt, tensor=2", EXAMPLES / "topics_gpt", {"execution": "blocks", "layout": {"tensor": 2}}
    for name in ("bert", "resnet"):
        params = read_spec(EXAMPLES / name)["params"] | {"model": str(tiny / "classifiers" / name)}
        yield name, EXAMPLES / name, {"params": params}
    data = {
        "model": str(tiny / "finetune" / "qwen3"),
        "data": str(tiny / "finetune" / "tokens.jsonl"),
        "lora": 3,
        "length": 141,
    }
    yield "finetune, stages=2", finetune.FOLDER, {"params": data | {"validation": 0}, "layout": {"stages": 2}}


def list_operators() -> Iterator[Case]:
    """Yield the operator table in each mode."""
    return (
        (f"operators, {mode}", PROGRAMS / "operators", {"execution": mode}) for mode in ("graph", "blocks", "eager")
    )


def list_zoo() -> Iterator[Case]:
    """Yield the networks of the model zoos."""
    return ((name, PROGRAMS / "zoo", {"execution": mode, "params": {"model": name}}) for name, mode in ZOO.items())


@pytest.mark.parametrize("case", [*list_examples(), *list_operators(), *list_zoo()], ids=lambda case: case[0])
def test_the_check_passes(case, tmp_path):
    _, code, changes = case
    ranks = ranks_of(read_spec(code) | changes)
    [verdict] = train(code, ranks, tmp_path, **SHORT, **changes, conformance="on").result.conformance
    assert verdict.outcome == "passed", verdict.text
