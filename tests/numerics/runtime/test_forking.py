"""The fork server starts ranks, reports their exit status and shuts down."""

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import psutil
import pytest

from service.settings import ROOT
from tests.support.eventually import eventually
from tests.support.fork_servers import SERVERS
from tests.support.messages import pattern
from tests.support.service_fixture import has_ended
from workers.common.errors import ForkFailed
from workers.common.wire.forks import JOB_PYTHONPATH, PROGRAM, Kind
from workers.host import forking
from workers.host.environment import MARK, environment
from workers.host.forking import ForkServers
from workers.host.process import RankProcess, marked, spawn

pytestmark = [pytest.mark.mindspore]
WITHOUT_MINDSPORE = Kind(PROGRAM.entry, loads="json")
"""For tests of a server's life cycle. Their ranks get no work, so they need no MindSpore."""


@pytest.fixture
def mark() -> str:
    return f"test-{os.getpid()}-h1"


@pytest.fixture
def rank(tmp_path: Path, mark: str) -> Iterator[RankProcess]:
    """A rank that waits for its work."""
    started = spawn(mark, tmp_path / "rank", environment(os.environ, {}, mark), SERVERS)
    yield started
    started.kill()
    started.close()


def server_of(rank: RankProcess) -> psutil.Process:
    parent = psutil.Process(rank.pid).parent()
    assert parent is not None
    return parent


def test_host_receives_the_exit_code_of_its_rank(rank: RankProcess) -> None:
    assert rank.wait(timedelta()) is None
    assert not rank.has_ended()
    os.kill(rank.pid, signal.SIGKILL)
    ended = rank.wait()
    assert ended is not None
    assert (ended.code, ended.signal) == (None, signal.SIGKILL)
    assert rank.has_ended(), "whoever asks next hears it, too"


def test_rank_without_a_host_exits_with_an_explanation(rank: RankProcess) -> None:
    rank.channel.close()
    ended = rank.wait()
    assert ended is not None
    assert ended.code == 1
    assert "the host closed the channel before sending the work" in ended.tail


def test_rank_is_identified_by_its_marker_and_command_line(rank: RankProcess, mark: str) -> None:
    eventually(lambda: [item.pid for item in marked(mark)] == [rank.pid])
    shown = psutil.Process(rank.pid)
    assert shown.environ()[MARK] == mark
    assert " ".join(shown.cmdline()).startswith(f"muster-rank {mark} host {os.getpid()}")
    assert Path(shown.cwd()).name == "rank"
    assert os.getpgid(rank.pid) == rank.pid


def test_a_server_that_was_killed_leaves_its_ranks_alive(
    tmp_path: Path, mark: str, request: pytest.FixtureRequest
) -> None:
    servers = ForkServers(tmp_path, timedelta(seconds=1), WITHOUT_MINDSPORE)
    rank = spawn(mark, tmp_path / "rank", environment(os.environ, {}, mark), servers)
    request.addfinalizer(rank.close)
    request.addfinalizer(rank.kill)
    server = server_of(rank)
    server.kill()
    eventually(lambda: has_ended(server))
    assert not rank.has_ended()
    another = spawn("other", tmp_path / "other", environment(os.environ, {}, "other"), servers)
    assert server_of(another) != server, "the next host starts a new one"
    another.kill()
    another.close()
    os.kill(rank.pid, signal.SIGKILL)
    ended = rank.wait()
    assert ended is not None
    assert ended.signal is None, "nobody knows it"


def test_a_server_that_hangs_is_replaced(tmp_path: Path, mark: str, monkeypatch: pytest.MonkeyPatch) -> None:
    servers = ForkServers(tmp_path, timedelta(seconds=1), WITHOUT_MINDSPORE)
    env = environment(os.environ, {}, mark)
    rank = spawn(mark, tmp_path / "rank", env, servers)
    server = server_of(rank)
    server.suspend()
    begin = forking._start

    def start(*words: Any) -> socket.socket:
        monkeypatch.undo()  # the new server keeps the normal timeout
        return begin(*words)

    monkeypatch.setattr(forking, "MAX_LOAD_SECONDS", 3.0)
    monkeypatch.setattr(forking, "_start", start)
    another = spawn(mark, tmp_path / "another", env, servers)
    assert has_ended(server)
    assert not rank.has_ended()
    for item in (rank, another):
        item.kill()
        item.close()


ASKS = """
import os, signal, sys
from pathlib import Path
from tests.support.fork_servers import SERVERS
from workers.host.environment import environment
from workers.host.process import spawn
print(spawn("m", Path(sys.argv[1]), environment(os.environ, {}, "m"), SERVERS).pid, flush=True)
signal.pause()
"""


def test_a_rank_ends_with_its_host(tmp_path: Path) -> None:
    host = subprocess.Popen([sys.executable, "-c", ASKS, str(tmp_path)], stdout=subprocess.PIPE, text=True, cwd=ROOT)
    assert host.stdout is not None
    rank = psutil.Process(int(host.stdout.readline()))
    assert not has_ended(rank)
    rank.suspend()  # it cannot end by itself
    host.kill()
    host.wait()
    host.stdout.close()
    eventually(lambda: has_ended(rank))


def test_one_fork_server_per_environment_exits_when_idle(tmp_path: Path) -> None:
    deep = tmp_path / ("a folder with a long name " * 5)
    servers = ForkServers(deep, timedelta(seconds=1), WITHOUT_MINDSPORE)
    ranks = [
        spawn(str(number), tmp_path / str(number), environment(os.environ, chosen, str(number)), servers)
        for number, chosen in enumerate(({}, {"MINE": "1"}, {"ASCEND_RT_VISIBLE_DEVICES": "3"}))
    ]
    above = [server_of(rank) for rank in ranks]
    assert above[0] == above[2] != above[1]
    assert psutil.Process(ranks[1].pid).environ()["MINE"] == "1"
    for rank in ranks:
        rank.kill()
        rank.close()
    eventually(lambda: has_ended(above[0]) and has_ended(above[1]), 20)


def test_mindspore_import_failure_is_reported(tmp_path: Path) -> None:
    with pytest.raises(ForkFailed, match=pattern("fork_server_failed")):
        spawn("m", tmp_path, environment(os.environ, {}, "m"), ForkServers(tmp_path, python="/bin/false"))


def test_ranks_import_mindspore_themselves_if_it_starts_threads(tmp_path: Path, mark: str) -> None:
    """Other MindSpore builds may start threads at import. A Python thread simulates that."""
    (tmp_path / "sitecustomize.py").write_text(
        "import os, threading\n"
        "thread = threading.Thread(target=threading.Event().wait, daemon=True)\n"
        "os.register_at_fork(after_in_child=thread.start)\n"
    )
    env = environment(os.environ, {}, mark)
    env["PYTHONPATH"] = f"{tmp_path}:{env['PYTHONPATH']}"
    rank = spawn(mark, tmp_path / "rank", env, ForkServers(tmp_path, timedelta(seconds=1)))
    eventually(lambda: "workers.rank.rank_main" in psutil.Process(rank.pid).cmdline())
    eventually(lambda: [item.pid for item in marked(mark)] == [rank.pid])
    rank.channel.close()
    ended = rank.wait()
    assert ended is not None
    assert "the host closed the channel before sending the work" in ended.tail
    rank.forked.server.close()


PRELOAD = """
import gc, inspect, sys
from pathlib import Path
from workers.rank.fork_server import PROGRAM, load

load(PROGRAM)
assert gc.isenabled() and "scipy.io" in sys.modules
assert sys.modules["mindspore"].__file__ in inspect.modulesbyfile
tables = {name.split(".")[3] for name in sys.modules if name.startswith("mindspore.ops._op_impl.")}
assert "cpu" in tables and "aicpu" not in tables, tables
from workers.compute.loading import context

assert context.load("program:build", Path(sys.argv[1]))(None) == "vendored"
"""


def test_the_server_preloads_mindspore_and_a_program_keeps_its_own_scipy(tmp_path):
    package = tmp_path / "vendor" / "scipy"
    package.mkdir(parents=True)
    (package / "__init__.py").touch()
    (package / "io.py").write_text("def loadmat(path): return 'vendored'")
    (tmp_path / "program.py").write_text("from scipy.io import loadmat as build")
    env = os.environ | {JOB_PYTHONPATH: "vendor"}
    subprocess.run([sys.executable, "-c", PRELOAD, tmp_path], cwd=ROOT, env=env, check=True)
