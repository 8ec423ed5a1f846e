"""The children of a process, compared with psutil's scan."""

import os
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor

import psutil
import pytest

from tests.support.eventually import eventually
from workers.memory import process_tree
from workers.memory.process_tree import list_children


@pytest.mark.parametrize("has_lists", [True, False])
def test_the_children_of_all_threads_are_listed(has_lists, tmp_path, monkeypatch):
    if not has_lists:
        monkeypatch.setattr(process_tree, "OWN_CHILDREN", tmp_path / "absent")
    command = ["sh", "-c", "(sleep 60; :) & sleep 60; :"]
    with ThreadPoolExecutor(1) as pool, pool.submit(subprocess.Popen, command, process_group=0).result() as started:
        try:
            shell = psutil.Process(started.pid)
            eventually(lambda: len(shell.children(recursive=True)) == 3)
            assert shell in list_children(psutil.Process())
            for recursive in False, True:
                assert set(list_children(shell, recursive=recursive)) == set(shell.children(recursive=recursive))
        finally:
            os.killpg(started.pid, signal.SIGKILL)
    with pytest.raises(psutil.NoSuchProcess):
        list_children(shell)
