"""The settings of a running installation are not overwritten by accident."""

import os

import pytest
from typer.testing import CliRunner

from api.cli.__main__ import app
from service.install import lifetime
from service.install.supervisor import Supervisor
from service.settings import load_settings
from tests.support.servers.s3_server import FaultProxy, run_moto


def configure(password, *options):
    database = f"postgresql://u:{password}@/d?host={os.environ['MUSTER_HOME']}"  # no server listens there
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


def test_the_autoscaler_config_is_validated_and_runs_beside_the_head(settings, tmp_path):
    def list_components(*parts):
        return Supervisor(load_settings(settings.home), parts)._list_components()

    file = tmp_path / "cluster.yaml"
    config = "available_node_types: {cpu: {resources: {CPU: 2}, max_workers: 1}}\n"
    file.write_text(config)
    assert configure("first", "--autoscaler", str(file)).exit_code == 3
    file.write_text(config + "provider: {type: external}")
    assert configure("first", "--autoscaler", str(file)).exit_code == 0
    assert (list_components("ray"), list_components("node")) == (("ray", "autoscaler"), ("node",))
    file.write_text(config + "provider: {type: kuberay}")
    assert list_components("ray") == ("ray",)
    configure("first", "--autoscaler", "off")
    assert load_settings(settings.home) == settings


@pytest.mark.slow
def test_storage_is_verified_before_it_is_configured(settings, monkeypatch):
    def select(server, *options):
        for name, value in server.environment().items():
            monkeypatch.setenv(name, value)
        return configure("first", *options).exit_code, (settings.home / "storage.json").exists()

    with run_moto() as server, FaultProxy(server) as proxy:
        proxy.fault = "ignore_condition"
        assert select(proxy) == (3, False)
        settings.beat.touch()
        assert select(server) == (3, False), "the installation is running"
        assert select(server, "--force") == select(server) == (0, True)
