"""The memory rows' measurement, on processes of known size."""

import os
import subprocess
import sys

import pytest

from benchmarks import memory
from service.settings import service_mark
from workers.common.wire.forks import INSTALLATION

MB = 2**20
INTERPRETERS_BYTES = 25 * MB
"""An upper bound for what two interpreters add."""
HOLDER = """
import os, sys
if "daemon" in sys.argv and os.fork():
    os._exit(0)
shared = bytearray(b"x") * (40 << 20)
if not os.fork():
    for line in sys.stdin:
        exec(line)
        print(flush=True)
    os._exit(0)
os.wait()
"""


def start_holder(*arguments, **variables):
    """Start two processes that share 40 MB. They exit when their input is closed."""
    command = [sys.executable, "-S", "-c", HOLDER, *arguments]
    return subprocess.Popen(command, env=os.environ | variables, stdin=subprocess.PIPE, stdout=subprocess.PIPE)


def execute(holder, statement):
    holder.stdin.write(f"{statement}\n".encode())
    holder.stdin.flush()
    assert holder.stdout.readline()


def create_sampler(home=None):
    """Return a sampler that ignores the processes that earlier tests have left running."""
    sampler = memory.MemorySampler(home)
    sampler._members -= sampler.list_members()
    sampler._parents = dict.fromkeys(sampler._parents, -1)
    return sampler


def assert_peak(sampler, megabytes):
    sampler.sample()
    assert 0 <= sampler.peak_bytes - megabytes * MB <= INTERPRETERS_BYTES


def test_shared_pages_count_once_and_the_peak_is_kept(monkeypatch):
    monkeypatch.setattr(memory, "REFRESH_SECONDS", float("inf"))
    sampler = create_sampler()
    with start_holder() as holder:
        execute(holder, "pass")
        assert_peak(sampler, 40)
        execute(holder, "own = b'x' * (60 << 20)")
        assert_peak(sampler, 100)
        execute(holder, "del own")
        monkeypatch.setattr(memory, "REFRESH_SECONDS", 0)
        assert_peak(sampler, 100)
        execute(holder, "shared[::4096] = bytes(10 << 10); own = b'x' * (50 << 20)")
        assert_peak(sampler, 130)
    assert_peak(sampler, 130)


def test_only_the_daemons_of_the_installation_count(tmp_path):
    sampler = create_sampler(tmp_path)
    ours, other = ({INSTALLATION: service_mark(home)} for home in (tmp_path, tmp_path / "other"))
    with start_holder("daemon", **ours) as first, start_holder("daemon", **other) as second:
        for holder in first, second:
            holder.wait()
            execute(holder, "pass")
        assert_peak(sampler, 40)


def test_a_failure_of_the_watched_work_ends_the_sampling(monkeypatch):
    monkeypatch.setattr(memory, "drop_library_pages", lambda: None)
    with pytest.raises(ZeroDivisionError):
        memory.watch_memory(lambda: 1 / 0)
