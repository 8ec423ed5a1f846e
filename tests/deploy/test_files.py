"""Validation of the deployment files in deploy/."""

import json
import shutil
import subprocess
import tomllib
from importlib.metadata import version

import pytest
import yaml

from api import VERSION
from service.settings import ROOT
from tests.deploy.image import compose

DEPLOY = ROOT / "deploy"


@pytest.mark.slow
def test_compose_file_is_valid() -> None:
    """Uses `docker compose config` or Debian's docker-compose. Neither needs a Docker engine."""
    has_plugin = (
        shutil.which("docker") and subprocess.run(["docker", "compose", "version"], capture_output=True).returncode == 0
    )
    tool = ["docker", "compose"] if has_plugin else ["docker-compose"]
    done = subprocess.run([*tool, "config"], cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    services = yaml.safe_load(done.stdout)["services"]
    assert set(services) == set(compose())


@pytest.mark.slow
def test_prometheus_files_are_valid() -> None:
    checks = ["check config --syntax-only prometheus.yml", "check rules alerts.yml", "test rules alerts_test.yml"]
    for words in checks:
        done = subprocess.run(["promtool", *words.split()], cwd=DEPLOY, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr


def test_the_helm_chart_has_the_versions_of_muster_and_ray() -> None:
    chart = yaml.safe_load((DEPLOY / "helm/muster/Chart.yaml").read_text())
    assert chart["version"] == chart["appVersion"] == VERSION
    assert f"rayVersion: {version('ray')}\n" in (DEPLOY / "helm/muster/templates/raycluster.yaml").read_text()


def test_every_installation_method_uses_the_same_compiler() -> None:
    pin = f"ziglang=={version('ziglang')}"
    assert pin in tomllib.loads((ROOT / "pyproject.toml").read_text())["build-system"]["requires"]
    locks = ("compiler.txt", "requirements.txt", "runtime.txt")
    assert [pin in (DEPLOY / name).read_text().split() for name in locks] == [True, True, False]


def test_grafana_dashboard_and_data_source_are_provisioned() -> None:
    sources = yaml.safe_load((DEPLOY / "grafana/datasources/prometheus.yml").read_text())["datasources"]
    asked = json.loads((DEPLOY / "grafana.json").read_text())["templating"]["list"][0]["query"]
    assert [source["type"] for source in sources] == [asked]
    place = yaml.safe_load((DEPLOY / "grafana/dashboards/muster.yml").read_text())["providers"][0]["options"]["path"]
    mounts = compose()["grafana"]["volumes"]
    assert f"./deploy/grafana.json:{place}/muster.json:ro" in mounts
