"""The claims of docs/reference/operators.md hold on this machine."""

import pytest

from tests.numerics.runtime.operator_table import PINNED, build_table

pytestmark = [pytest.mark.mindspore, pytest.mark.endurance]
WITHOUT_KERNEL = {"optimizer Lamb"}


def test_every_case_is_reproducible_and_some_need_thread_pinning():
    table = {case: verdicts for case, verdicts in build_table().items() if case not in WITHOUT_KERNEL}
    assert [(case, column) for case in table for column in PINNED if table[case][column] not in ("equal", "-")] == []
    assert any(verdicts["unpinned"] == "differs" for verdicts in table.values())
