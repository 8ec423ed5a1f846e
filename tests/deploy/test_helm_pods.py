"""The Helm chart's containers as local processes, with PostgreSQL, SeaweedFS and Ray's KubeRay autoscaler."""

import time
from contextlib import ExitStack

import httpx
import psutil
import pytest

from api import VERSION
from api.client import Client
from service.install.joining import Release
from tests.deploy.image import Image
from tests.deploy.kuberay import HEAD_GROUP, HEAD_SERVICE
from tests.deploy.kubernetes import NAMESPACE, RELEASE, extract_released_chart, run_kubernetes
from tests.deploy.pods import Cluster, forward_port, install_commands
from tests.support.e2e.jobs import held, undisturbed
from tests.support.eventually import eventually
from tests.support.network import BLOCK, NAMES, needs_root, space_of, switched
from tests.support.servers.s3_server import ACCESS_KEY, SECRET_KEY, run_seaweedfs
from tests.support.service_fixture import TINY, Muster

pytestmark = [pytest.mark.endurance, pytest.mark.ray, pytest.mark.mindspore, pytest.mark.postgres, needs_root]
MACHINES = (HEAD_SERVICE, "api", "node-1", "node-2", "node-3")
BRIDGE = f"{BLOCK}.1"
RECONCILE_SECONDS = 1.0


@pytest.fixture
def cluster(tmp_path, postgres):
    """A Kubernetes cluster with the database's Secret, and without a release."""
    (tmp_path / "image").mkdir()
    image = Image(tmp_path / "image")
    install_commands(image)
    with ExitStack() as stack:
        addresses = stack.enter_context(switched(MACHINES))
        for machine in MACHINES:
            with (NAMES / space_of(machine) / "hosts").open("a") as hosts:
                hosts.write(f"{BRIDGE} {RELEASE}.{NAMESPACE}.svc\n")
        kubernetes = stack.enter_context(run_kubernetes(tmp_path / "kubernetes", space_of(HEAD_SERVICE)))
        kubernetes.create_secret("muster-database", {"url": postgres.empty()})
        stack.enter_context(forward_port((BRIDGE, 80), (addresses["api"], 8080)))
        made = Cluster(kubernetes, image, addresses, tmp_path / "pods")
        stack.callback(made.stop)
        yield made


@pytest.fixture
def bucket(cluster, tmp_path):
    """The storage values for an S3 bucket."""
    with run_seaweedfs(tmp_path / "s3", BRIDGE) as server:
        keys = {"AWS_ACCESS_KEY_ID": ACCESS_KEY, "AWS_SECRET_ACCESS_KEY": SECRET_KEY}
        cluster.kubernetes.create_secret("muster-storage", keys)
        yield {"url": server.config().url, "endpoint": server.config().endpoint}


def build_values(cluster, storage, **worker):
    return {
        "image": "muster",
        "storage": storage,
        "hub": "off",
        "service": {"names": [cluster.addresses["api"]]},
        "autoscaling": {"idleTimeoutSeconds": 6},
        "controllers": {"replicas": 1},
        "workers": {"cpu": {"cpus": 1, "maxReplicas": 2} | worker},
    }


def wait_until_ready(cluster):
    reconcile_until(cluster, lambda: all(pod.is_ready() for pod in cluster.pods.values()), 60)


def reconcile_until(cluster, check, limit):
    def step():
        time.sleep(RECONCILE_SECONDS)  # each pass starts kubectl
        cluster.reconcile()
        return check()

    return eventually(step, limit)


def test_a_job_on_a_shared_volume_scales_the_workers_from_zero_and_back(cluster, tmp_path):
    values = build_values(cluster, {"claim": "shared"}, labels={"zone": "a"}, setup='touch "$HOME/setup"')
    cluster.kubernetes.deploy("install", values | {"isolation": {"mode": "off"}})
    wait_until_ready(cluster)
    assert cluster.list_pods("cpu") == []
    tokens = cluster.kubernetes.read_secret(f"{RELEASE}-tokens")
    with Client(f"http://{cluster.addresses['api']}:8080", tokens["user.token"]) as client:
        reconcile_until(cluster, client.is_ready, 30)
        job = Muster(tmp_path, client).submit(placement={"labels": {"zone": ["a"]}})
        workers = reconcile_until(cluster, lambda: [pod for pod in cluster.list_pods("cpu") if pod.is_ready()], 60)
        reconcile_until(cluster, lambda: client.job(job)["phase"] in ("SUCCEEDED", "FAILED"), 90)
        ended = client.job(job)
    assert ended["phase"] == "SUCCEEDED", ended["reason"]
    assert (workers[0].folder / "setup").exists()
    # Real pods have the same home directory, so a rank opens the storage at the path that the controller has.
    for pod in (workers[0], *cluster.pods.values()):
        assert (pod.folder / "home" / "home" / "storage").resolve() == cluster.folder / "shared"
    assert any((cluster.folder / "shared" / "bundles").iterdir())

    database = cluster.kubernetes.read_secret("muster-database")["url"].partition("://")[2]
    private = [database, *(tokens[name] for name in ("user.token", "operator.token", "reader.token", "secrets.key"))]
    files = b"".join(path.read_bytes() for path in (workers[0].folder / "home").rglob("*") if path.is_file())
    assert tokens["ray.token"].encode() in files
    assert [secret for secret in private if secret.encode() in files] == []

    reconcile_until(cluster, lambda: not cluster.list_pods("cpu"), 60)
    assert all(pod.is_ready() for pod in cluster.pods.values())
    assert ended["result"]["weights_sha256"] == undisturbed(TINY)["weights_sha256"]

    # The autoscaler's container is never restarted, so the head must exit for KubeRay to replace the whole pod.
    head = cluster.list_pods(HEAD_GROUP)[0].processes["ray-head"]
    (gcs,) = (child for child in psutil.Process(head.pid).children(recursive=True) if child.name() == "gcs_server")
    gcs.kill()
    assert head.wait(60) == 1


def test_an_upgrade_from_the_release_keeps_a_job_running_and_refuses_the_join_token(cluster, bucket, tmp_path):
    values = build_values(cluster, bucket, minReplicas=1)
    cluster.kubernetes.deploy("install", values, chart=extract_released_chart(tmp_path))
    wait_until_ready(cluster)
    tokens = cluster.kubernetes.read_secret(f"{RELEASE}-tokens")
    url = f"http://{cluster.addresses['api']}:8080"

    def join():
        body = {"name": "outside", "release": Release.detect(VERSION).model_dump()}
        headers = {"Authorization": f"Bearer {tokens['join.token']}"}
        return httpx.post(f"{url}/v1/join", json=body, headers=headers, trust_env=False, timeout=60).status_code

    with Client(url, tokens["operator.token"]) as client:

        def list_ranks():
            return {(row["host"], row["pid"]) for row in client.rows(job, "ranks") if row["pid"]}

        reconcile_until(cluster, client.is_ready, 30)
        job = Muster(tmp_path, client).submit(ranks={"initial": 1, "min": 1, "max": 2}, params=held(tmp_path, 0.2))
        reconcile_until(cluster, lambda: client.job(job)["phase"] == "RUNNING", 90)
        old_ranks = list_ranks()
        assert (len(old_ranks), join()) == (1, 200)

        cluster.kubernetes.deploy("upgrade", values, "--force-conflicts")
        cluster.delete(cluster.list_pods("api")[0].name)  # as the Deployment does
        wait_until_ready(cluster)
        assert join() == 401

        client.scale(job, 2)
        reconcile_until(cluster, lambda: len(list_ranks()) == 2 and client.job(job)["phase"] == "RUNNING", 120)
        assert old_ranks < list_ranks()
        assert [pod.spec["initContainers"][0]["name"] for pod in cluster.list_pods("cpu")] == ["join", "configure"]
        (tmp_path / "held").unlink()
        reconcile_until(cluster, lambda: client.job(job)["phase"] in ("SUCCEEDED", "FAILED"), 90)
        ended = client.job(job)
    assert ended["phase"] == "SUCCEEDED", ended["reason"]
    assert ended["result"]["weights_sha256"] == undisturbed(TINY)["weights_sha256"]
