"""The settings of a running installation are not overwritten by accident."""

import os

import pytest
from typer.testing import CliRunner

from api.cli.__main__ import app
from service.install import lifetime
from service.settings import load_settings


def configure(password, *options):
    database = f"postgresql://u:{password}@127.0.0.1/d"
    return CliRunner().invoke(app, ["configure", "--ray", "127.0.0.1:6379", "--database", database, *options])


@pytest.fixture
def settings(tmp_path, monkeypatch):
    monkeypatch.setenv("MUSTER_HOME", str(tmp_path))
    assert configure("first").exit_code == 0
    (tmp_path / "logs").mkdir()
    return load_settings(tmp_path)


@pytest.mark.parametrize("is_local", [True, False])
def test_changing_a_running_installation_requires_force(settings, monkeypatch, is_local):
    if is_local:
        monkeypatch.setattr(lifetime, "pid_of", lambda home: 7)
    else:
        settings.beat.touch()
    assert configure("first").exit_code == 0, "deployments rerun the same command"
    refused = configure("secret")
    assert (refused.exit_code, load_settings(settings.home)) == (3, settings)
    forced = configure("secret", "--force")
    assert "secret" in load_settings(settings.home).database
    for result in (refused, forced):
        assert "database" in result.output
        assert "secret" not in result.output


def test_a_stopped_installation_reports_what_changed(settings):
    settings.beat.touch()
    os.utime(settings.beat, (0, 0))
    result = configure("second")
    assert (result.exit_code, "changed: database" in result.output) == (0, True)


def test_up_does_not_take_over_a_running_cluster(settings, monkeypatch):
    monkeypatch.setattr(lifetime, "start_detached", lambda home: pytest.fail("started"))
    settings.beat.touch()
    assert CliRunner().invoke(app, ["up"]).exit_code == 3
    assert load_settings(settings.home) == settings
