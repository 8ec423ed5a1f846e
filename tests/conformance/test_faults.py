"""The check alone finds each fault of release 0.2.0's executors, in the recordings of those executors."""

import pytest

from tests.conformance.faults import ARCHIVE, CASES, PROGRAM, make_spec
from tests.conformance.reference_runs import make_request, run_references
from tests.migrations.kept import extract_tar
from workers.common.messages.reason import kinds_in, walk

pytestmark = [pytest.mark.mindspore]
EXPECTED = {
    "shared_activation": ("conformance_output", "4"),
    "shared_activation_dense": ("conformance_missing_parameter", "4.weight"),
    "pseudo_labels": ("conformance_gradient", "student.4.bias"),
    "ema_teacher": ("conformance_buffer", "teacher.0.weight"),
    "spectral_norm": ("conformance_gradient", "2.weight"),
    "cached_weight": ("conformance_gradient", "encoder.1.bias"),
    "list_argument": ("conformance_gradient", "layers.3.dense.bias"),
    "global_kl": ("conformance_gradient", "layers.3.dense.weight"),
    "numpy_noise": ("conformance_output", "0"),
    "backward_hook": ("conformance_gradient", "0.bias"),
    "class_flag": ("conformance_gradient", "layers.1.up.bias"),
    "registered_buffer": ("conformance_output", "0"),
    "tensor_counter": ("conformance_gradient", "layers.1.bias"),
    "in_place_alias": ("conformance_output", "0"),
}


@pytest.fixture(scope="module")
def verdicts(tmp_path_factory):
    folder = tmp_path_factory.mktemp("faults")
    extract_tar(ARCHIVE, folder)
    requests = {case: make_request(make_spec(case), PROGRAM, folder / case) for case in CASES}
    for case in ("cached_weight", "backward_hook"):
        requests[f"streamed {case}"] = make_request(make_spec(case), PROGRAM, folder / case, "streamed")
    return run_references(requests, folder)


@pytest.mark.parametrize("case", CASES)
def test_the_verdict_names_the_block_or_parameter(verdicts, case):
    named = {(message["kind"], message["values"].get("name")) for message in walk(verdicts[case].text_parts)}
    assert (verdicts[case].outcome, EXPECTED[case] in named) == ("failed", True), verdicts[case].text


def test_streamed_weights_compare_the_loss_but_not_the_gradients(verdicts):
    assert verdicts["streamed cached_weight"].outcome == "failed"
    assert "conformance_passed_streamed" in kinds_in(verdicts["streamed backward_hook"].reason)
