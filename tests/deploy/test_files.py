"""Validation of the deployment files in deploy/."""

import json
import shutil
import subprocess
from typing import Any

import kubernetes_validate
import pytest
import yaml

from service.settings import ROOT
from tests.deploy.image import compose

DEPLOY = ROOT / "deploy"


def manifests() -> list[Any]:
    return list(yaml.safe_load_all((DEPLOY / "kubernetes.yaml").read_text()))


def commands(value: Any) -> list[list[str]]:
    """Return every Muster command in the manifests, without the executable and `--cpus`."""
    if isinstance(value, list):
        return [found for item in value for found in commands(item)]
    if not isinstance(value, dict):
        return []
    words = value.get("command", value.get("args"))
    if isinstance(words, list) and value.get("image") == "muster":
        return [[word for word in words if word != "muster" and not word.startswith("--cpus")]]
    return [found for item in value.values() for found in commands(item)]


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


def test_kubernetes_manifests_are_valid() -> None:
    """No package has the RayCluster schema, so only its pod templates are validated."""
    for manifest in manifests():
        if manifest["kind"] != "RayCluster":
            kubernetes_validate.validate(manifest, "1.33", strict=True)
            continue
        for group in (manifest["spec"]["headGroupSpec"], *manifest["spec"]["workerGroupSpecs"]):
            template = {"apiVersion": "v1", "kind": "PodTemplate", "template": group["template"]}
            kubernetes_validate.validate(template, "1.33", strict=True)


def test_kubernetes_commands_match_compose() -> None:
    """Another test runs the commands of docker-compose.yml, which then also covers the Kubernetes ones."""
    served = [words for words in commands(manifests()) if words[0] == "serve"]
    assert len(served) == 4
    assert all(words in commands(compose()) for words in served)


def test_grafana_dashboard_and_data_source_are_provisioned() -> None:
    sources = yaml.safe_load((DEPLOY / "grafana/datasources/prometheus.yml").read_text())["datasources"]
    asked = json.loads((DEPLOY / "grafana.json").read_text())["templating"]["list"][0]["query"]
    assert [source["type"] for source in sources] == [asked]
    place = yaml.safe_load((DEPLOY / "grafana/dashboards/muster.yml").read_text())["providers"][0]["options"]["path"]
    mounts = compose()["grafana"]["volumes"]
    assert f"./deploy/grafana.json:{place}/muster.json:ro" in mounts
