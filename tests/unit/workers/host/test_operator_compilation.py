"""CANN's settings and kernel cache, and timeouts during operator compilation, with a simulated compiler."""

import os
import shutil
import socket
import subprocess
import threading
import time
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest

from service.control.effects import work_of
from service.install.commands import service_environment
from service.settings import Settings
from tests.support.builders import job
from tests.support.eventually import eventually
from tests.unit.workers.host.test_hang_rules import judged
from workers.common.wire.activity import Activity, ActivityPage
from workers.common.wire.protocol import Layout
from workers.common.wire.reports import RankReport, Standby
from workers.host import process, supervised_rank
from workers.host.cann import CACHE_VARIABLE, CompilerWatcher, prepare_kernel_cache
from workers.host.environment import environment
from workers.host.forking import ForkServers
from workers.host.hang_rules import ProcessSample, StartupClock
from workers.host.outbox import Outbox
from workers.host.output import Output
from workers.host.rank_host import _update_standby

SETTINGS = {
    "LD_PRELOAD": "/lib/libgomp.so.1",
    "ASCEND_CACHE_PATH": "/cache",
    "ASCEND_WORK_PATH": "/work",
    "ASCEND_PROCESS_LOG_PATH": "/logs",
    "ASCEND_GLOBAL_LOG_LEVEL": "1",
    "ASCEND_MAX_OP_CACHE_SIZE": "-1",
}
SPIN = "while :; do :; done"


def test_only_accelerator_ranks_inherit_the_settings_and_no_rank_inherits_a_token():
    outer = SETTINGS | {"HF_HUB_DISABLE_XET": "1", "HF_TOKEN": "t", "ASCEND_REGISTRY_TOKEN": "t"}
    assert environment(outer, {}, "m", "npu").keys() & outer.keys() == {*SETTINGS, "HF_HUB_DISABLE_XET"}
    assert environment(outer, {}, "m").keys() & outer.keys() == {"HF_HUB_DISABLE_XET"}
    assert environment(outer, {"LD_PRELOAD": ""}, "m", "npu")["LD_PRELOAD"] == ""


def test_all_ranks_of_a_node_share_one_cache_for_each_cann_version(tmp_path, monkeypatch):
    given = []
    monkeypatch.setattr(
        process,
        "fork",
        lambda request, files, env, servers: (
            given.append(env) or SimpleNamespace(pid=1, server=SimpleNamespace(close=bool))
        ),
    )
    (tmp_path / "compiler").mkdir()

    def locate(mark, version="9.1.0", device="npu", **variables):
        (tmp_path / "compiler" / "version.info").write_text(f"Version={version}\n")
        env = environment({"HOME": str(tmp_path), "ASCEND_HOME_PATH": str(tmp_path)} | variables, {}, mark, device)
        started = process.spawn(mark, tmp_path / mark, env, ForkServers(tmp_path))
        started.channel.close()
        assert started.kernel_cache == given[-1].get(CACHE_VARIABLE)
        return started.kernel_cache and Path(started.kernel_cache)

    monkeypatch.setattr(socket, "gethostname", lambda: "node 1")
    assert locate("a") == locate("b") == tmp_path / ".cache/muster/cann/node_1-9.1.0" != locate("c", "9.0.0")
    assert locate("a").is_dir()
    assert locate("d", ASCEND_CACHE_PATH=str(tmp_path / "own")) == tmp_path / "own"
    assert locate("e", device="cpu") is None


def test_an_unwritable_home_leaves_the_cache_to_cann(caplog):
    assert prepare_kernel_cache(environment({"HOME": os.devnull, "ASCEND_HOME_PATH": "/cann"}, {}, "m", "npu")) == {}
    assert CACHE_VARIABLE in caplog.text


def test_a_new_kernel_in_the_cache_shows_compilation_once(tmp_path):
    watcher = CompilerWatcher(str(tmp_path))
    chip = tmp_path / "kernel_cache" / "Ascend910B3"
    assert not watcher.is_compiling({"python"})
    chip.mkdir(parents=True)
    os.utime(chip, (0, 0))
    assert [watcher.is_compiling(()), watcher.is_compiling(())] == [True, False]
    (chip / "te_adam.o").touch()
    assert [watcher.is_compiling(()), watcher.is_compiling(())] == [True, False]


@pytest.mark.parametrize("phase", [Activity.COMPUTE, Activity.APPLY])
@pytest.mark.parametrize(
    ("compiles_until", "cpu", "limit", "how"),
    [(0, 1, 120, "busy"), (900, 1, 1020, "busy"), (9999, 1, 3600, "busy"), (9999, 0, 120, "idle")],
    ids=["no compiler", "spins after compiling", "compiles forever", "deadlocked while others compile"],
)
def test_timeouts_of_a_replacement_ranks_first_step(phase, compiles_until, cpu, limit, how):
    """The step time is still unknown. A kernel is finished every 30 s."""
    samples = [
        ProcessSample(at, "S", at * cpu, phase, 7, at % 30 == 0 and at <= compiles_until)
        for at in range(0, limit + 1, 3)
    ]
    assert judged(samples[:-1], usual=0) is None
    assert judged(samples, usual=0).how == how


@contextmanager
def supervise(folder, child, report):
    """Supervise a rank that waits for a busy child process of the given name, and then spins."""
    (folder / child).symlink_to(shutil.which("sh"))
    (folder / "busy").touch()
    popen = subprocess.Popen(
        ["sh", "-c", f"./{child} -c 'while [ -e busy ]; do :; done'; {SPIN}"], cwd=folder, process_group=0
    )
    mine, theirs = socket.socketpair()
    wait = lambda limit: popen.wait() if limit is None else popen.poll()  # noqa: E731
    forked = SimpleNamespace(pid=popen.pid, server=theirs, wait=wait)
    (folder / "output.log").touch()
    started = process.RankProcess("", forked, mine, folder, Output(folder / "output.log"))
    work = msgspec.structs.replace(work_of(job(), 1, str(folder)), patience=0.15)
    rank = supervised_rank.SupervisedRank(started, work, Outbox(), lambda *_: None)
    rank.report = report
    rank.standby_clock = StartupClock(time.monotonic(), work.patience)
    ActivityPage(folder / "phase").enter(Activity.APPLY, 7)
    host = threading.Thread(target=rank.run)
    host.start()
    try:
        yield rank
    finally:
        rank.dismiss()
        host.join()


@pytest.mark.slow
def test_a_compiler_process_is_progress_and_no_hang_until_it_ends(tmp_path, monkeypatch):
    monkeypatch.setattr(supervised_rank, "RANK_POLL_SECONDS", 0.02)
    with supervise(tmp_path, "bisheng", RankReport(state="training")) as rank:
        eventually(lambda: rank.stuck or rank.report.progress_seconds > 1)  # the timeout is 0.3 s
        assert rank.stuck is None
        assert _update_standby(Standby(Layout(), 0), rank).rank.progress_seconds > 0.5
        (tmp_path / "busy").unlink()
        assert eventually(lambda: rank.stuck).phase == "apply"


@pytest.mark.slow
def test_any_other_busy_child_is_a_hang_and_no_progress(tmp_path, monkeypatch):
    monkeypatch.setattr(supervised_rank, "RANK_POLL_SECONDS", 0.02)
    with supervise(tmp_path, "loader", RankReport(state="training")) as rank:
        assert eventually(lambda: rank.stuck).phase == "apply"
        assert rank.report.progress_seconds == rank.standby_clock.progress_seconds == 0


def test_the_service_passes_on_only_canns_import_paths(tmp_path, monkeypatch):
    monkeypatch.setenv("ASCEND_HOME_PATH", "/cann")
    monkeypatch.setenv("PYTHONPATH", "/mine:/cann/other")
    outer = service_environment(Settings(home=tmp_path))
    for paths in (outer["PYTHONPATH"], environment(outer, {}, "m", "npu")["PYTHONPATH"]):
        assert {"/cann/python/site-packages", "/cann/other", "/mine"} - set(paths.split(":")) == {"/mine"}
