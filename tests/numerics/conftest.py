"""Settings that save CPU time, in local runs and in pytest's own process."""

import sys

import pytest

from tests.cann.forks import fork_on_node


@pytest.fixture(scope="module", autouse=True)
def fork_emulated_ranks():
    """Fork the ranks of local runs on emulated NPUs; see tests/cann/forks.py."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("workers.host.process.fork", fork_on_node)
        yield


@pytest.fixture(scope="module", autouse=True)
def _launch_operators_synchronously():
    """Launch as a rank does. MindSpore's dispatch threads would otherwise spin, and quadruple the CPU time."""
    if mindspore := sys.modules.get("mindspore"):
        from workers.compute.internals.runtime import dispatch_inline

        mindspore.runtime.launch_blocking()
        dispatch_inline()
