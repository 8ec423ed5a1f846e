"""An elastic script with dataset sink and dropout on emulated NPUs."""

import json

import pytest

from tests.cann.node import create_node
from tests.elastic.runs import read_files, run_with_crash, train_elastic
from tests.support.messages import has_code

pytestmark = [pytest.mark.mindspore, pytest.mark.timeout(900)]


@pytest.mark.sample(1)
@pytest.mark.parametrize(("mode", "variant"), [("graph", "--cell Clipping"), ("pynative", "--weight-decay 0")])
def test_a_script_with_sink_mode_and_dropout_survives_a_kill_and_repeats_no_step(tmp_path, mode, variant):
    node = create_node(tmp_path / "node", 2)
    fields = {"resources": {"npu": 1}, "environment": node.variables}
    options = f"--device Ascend --mode {mode} {variant} --network dropout --shuffle --sink-size 13 --epochs 2"
    options += " --callbacks checkpoint Recording"
    expected = train_elastic(tmp_path / "alone", options, workers=2, conformance="on", **fields).result
    [verdict] = expected.conformance
    losses = "1" if mode == "graph" else "16"
    assert has_code(verdict.text, "conformance_passed_script", last="16", losses=losses), verdict.text
    rank = run_with_crash(tmp_path, options, survives=True, **fields)
    assert (rank.report.entered, rank.report.result.steps) == (13, 26)
    assert rank.report.result.weights_sha256 == expected.weights_sha256
    files = read_files(tmp_path)
    seen = json.loads(files["seen.json"])
    assert seen == json.loads(read_files(tmp_path / "alone")["seen.json"])
    steps = [step for name, _, step, *_ in seen["calls"] if name == "step_end"]
    assert steps == ([13, 26] if mode == "graph" else [*range(1, 27)])
    assert b"moments.last.weight" in files["net-2_13.ckpt"]
    assert b"dropout" not in files["net-2_13.ckpt"]


def test_float16_in_a_container_of_layers_is_not_taken_for_a_change_of_the_weights(tmp_path):
    fields = {"resources": {"npu": 1}, "environment": create_node(tmp_path / "node", 1).variables}
    options = "--device Ascend --mode pynative --network sequential --amp-level O2 --weight-decay 0 --epochs 1"
    assert train_elastic(tmp_path, options, **fields).result.steps == 5
