"""A second host on a shared home directory is refused by name, and continues once the first has died."""

import json
import os
import socket
import subprocess
import time
from contextlib import closing
from datetime import timedelta
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from typer.testing import CliRunner

from api.cli.__main__ import app
from service import presence
from service.install import lifetime, supervisor
from service.install.copies import refuse_second_service
from service.install.home import prepare
from service.settings import Settings, load_settings
from service.store import lease
from tests.support.databases import Databases
from tests.support.eventually import eventually


def write_first_host(home, command="up"):
    (home / presence.FILE).write_text(json.dumps({"host": "first-host", "pid_namespace": "other", "command": command}))
    os.utime(home / presence.FILE, (0, time.time() - 3600))  # its clock is wrong


@pytest.fixture
def settings(tmp_path, monkeypatch):
    """A home directory whose first host renews its heartbeat whenever this one waits."""
    monkeypatch.setenv("MUSTER_HOME", str(tmp_path))
    monkeypatch.setattr(lifetime, "start_detached", lambda *_: pytest.fail("started"))
    monkeypatch.setattr(lifetime, "exec_supervisor", Mock())
    clock = SimpleNamespace(
        time=time.time, monotonic=time.monotonic, sleep=lambda _: os.utime(tmp_path / presence.FILE)
    )
    monkeypatch.setattr(presence, "time", clock)
    write_first_host(tmp_path)
    return prepare(Settings(home=tmp_path))


@pytest.mark.parametrize(
    "command", ["up", "down", "serve api", "configure --ray 127.0.0.1:1 --database=", "restore .", "storage reconcile"]
)
def test_commands_name_the_first_host(settings, command):
    refused = CliRunner().invoke(app, command.split())
    assert (refused.exit_code, "first-host" in refused.output) == (3, True), refused.output
    assert load_settings(settings.home) == settings


def test_a_client_does_not_advise_a_second_start(settings):
    output = " ".join(CliRunner().invoke(app, ["jobs"]).output.split())
    assert ("first-host" in output, "muster up" in output) == (True, False)


@pytest.mark.parametrize(("parts", "code"), [("ray", 3), ("node controller", 0), ("api", 0)])
def test_a_cluster_admits_every_component_except_a_second_head(settings, parts, code):
    write_first_host(settings.home, "serve")
    settings.model_copy(update={"ray_address": "127.0.0.2:1"}).save()
    ended = CliRunner().invoke(app, ["serve", *parts.split()])
    assert ended.exit_code == code, ended.output


def test_a_service_in_the_foreground_saves_its_jobs(settings):
    (settings.home / presence.FILE).unlink()
    lifetime.exec_supervisor.side_effect = SystemExit
    CliRunner().invoke(app, ["up", "--foreground"])
    lifetime.exec_supervisor.assert_called_once_with(settings.home, "--save-jobs")


@pytest.mark.parametrize("arguments", [[], ["--save-jobs"]])
def test_down_waits_while_a_supervisor_saves_its_jobs(arguments, monkeypatch):
    monkeypatch.setattr(lifetime, "STOP_SECONDS", 0.0)
    script = "trap '' TERM; echo; read -t 0.5"
    with subprocess.Popen(["bash", "-c", script, *arguments], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as slow:
        slow.stdout.readline()
        assert lifetime.stop(slow.pid) == bool(arguments)


def test_a_dead_host_is_replaced(settings, monkeypatch):
    monkeypatch.setattr(presence, "time", time)
    monkeypatch.setattr(presence, "TIMEOUT_SECONDS", 0.01)
    assert CliRunner().invoke(app, ["serve", "ray"]).exit_code == 0
    assert presence.read_other_host(settings.home) is None


@pytest.mark.parametrize("is_replaced", [False, True])
def test_a_supervisor_cleans_up_unless_another_host_has_taken_over(tmp_path, monkeypatch, is_replaced):
    monkeypatch.setattr(presence, "RENEWAL_SECONDS", 0.01)
    monkeypatch.setattr(supervisor, "LOCKS", tmp_path)
    head = supervisor.Supervisor(Settings(home=tmp_path, ray_address="127.0.0.1:1"), ("ray",))
    head.settings.scratch.mkdir()
    file = tmp_path / presence.FILE

    def supervise(*_):
        assert json.loads(file.read_text())["host"] == socket.gethostname()
        os.utime(file, (0, 0))
        eventually(lambda: presence.is_fresh(tmp_path))
        if is_replaced:
            write_first_host(tmp_path)
            eventually(lambda: head.is_ending)
        head.is_ending = True

    monkeypatch.setattr(supervisor.Supervisor, "_supervise", supervise)
    assert [head.run(), file.exists(), head.settings.scratch.exists()] == [is_replaced] * 3


@pytest.mark.postgres
def test_up_refuses_a_database_that_another_host_leads(tmp_path, postgres, monkeypatch):
    settings = Settings(home=tmp_path, database=postgres.fresh())
    refuse_second_service(settings)
    monkeypatch.setattr(lease, "LEASE_DURATION", timedelta(hours=1))
    with closing(Databases(tmp_path, settings.database)) as databases:
        assert lease.ClockLease(databases.engine, "first-host:7").is_held()
    monkeypatch.setattr(lease, "LEASE_DURATION", timedelta())
    settings.save()
    monkeypatch.setattr(lifetime, "start_detached", lambda *_: pytest.fail("started"))
    refused = CliRunner().invoke(app, ["up"], env={"MUSTER_HOME": str(tmp_path)})
    assert (refused.exit_code, "first-host;" in refused.output, load_settings(tmp_path)) == (3, True, settings)
