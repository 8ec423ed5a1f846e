"""The check alone stops each program that release 0.3.0 misread, in what that release recorded and read."""

import pytest

from tests.conformance.misread import ARCHIVE, CASES, PROGRAM, make_spec
from tests.conformance.reference_runs import make_request, run_references
from tests.migrations.kept import extract_tar
from workers.common.messages.reason import kinds_in

pytestmark = [pytest.mark.mindspore]
EXPECTED = {
    "middle_fold": "conformance_leak",
    "evaluation_remainder": "conformance_omitted",
    "subset_per_epoch": "conformance_fixed_epochs",
    "flipped_masks": "conformance_pairing",
    "mixup": "conformance_batch",
    "keyword_column": "conformance_columns",
    "single_prediction": "conformance_loss",
    "accuracy": "conformance_loss",
    "frozen_statistics": "conformance_loss",
    "late_term": "conformance_loss",
    "sparse_table": "conformance_update",
    "divided_rate": "conformance_update",
}


@pytest.fixture(scope="module")
def verdicts(tmp_path_factory):
    folder = tmp_path_factory.mktemp("misread")
    extract_tar(ARCHIVE, folder)
    return run_references({case: make_request(make_spec(case), PROGRAM, folder / case) for case in CASES}, folder)


@pytest.mark.parametrize("case", CASES)
def test_the_verdict_names_what_was_misread(verdicts, case):
    verdict = verdicts[case]
    assert (verdict.outcome, EXPECTED[case] in kinds_in(verdict.reason)) == ("failed", True), verdict.text
