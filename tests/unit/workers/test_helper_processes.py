"""Helper processes get their request, and end with their caller."""

import signal
import subprocess
import sys

import pytest

from service.settings import ROOT
from workers.common.processes import running_child

ORPHAN = """
import os, signal
from workers.common.processes import end_with_parent

ready, writing = os.pipe()
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
if os.fork() == 0:
    end_with_parent(signal.SIGTERM)
    os.write(writing, b".")
    print("signaled" if signal.sigtimedwait([signal.SIGTERM], 30) else "survived")
else:
    os.read(ready, 1)
"""


def test_a_child_reads_its_whole_request():
    with running_child(["wc", "-c"], bytes(1 << 20), stdout=subprocess.PIPE) as child:
        assert int(child.stdout.read()) == 1 << 20


def test_a_child_that_ignores_its_request_leaves_its_exit_code():
    with running_child(["sh", "-c", "exit 3"], bytes(1 << 20)) as child:
        assert child.wait() == 3


def test_a_child_is_killed_if_its_caller_fails():
    with pytest.raises(LookupError), running_child(["sleep", "30"], b"") as child:
        raise LookupError
    assert child.returncode == -signal.SIGKILL


def test_a_child_gets_a_signal_when_its_parent_ends():
    assert subprocess.check_output([sys.executable, "-c", ORPHAN], cwd=ROOT, text=True) == "signaled\n"
