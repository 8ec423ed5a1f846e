"""Settings for the tests that run MindSpore's operators in pytest's own process."""

import sys

import pytest


@pytest.fixture(scope="module", autouse=True)
def _launch_operators_synchronously():
    """Launch as a rank does. MindSpore's dispatch threads would otherwise spin, and quadruple the CPU time."""
    if mindspore := sys.modules.get("mindspore"):
        mindspore.runtime.launch_blocking()
