"""The names of trials, replays and baseline runs are valid whatever the name of their job."""

import pytest

from workers.common.spec.coercion import derive_job_name, normalize_name


@pytest.mark.parametrize(
    ("name", "kept"), [("digits", "digits"), ("a" * 63, "a" * 54), ("训" * 63, "训" * 54), ("𠮷" * 50, "𠮷" * 47)]
)
def test_a_derived_name_keeps_as_much_as_both_limits_allow(name, kept):
    assert normalize_name(derive_job_name(normalize_name(name), "-replay-7")) == f"{kept}-replay-7"
