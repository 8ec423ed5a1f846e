"""Installation, upgrade and removal of the Helm chart against a real Kubernetes API server."""

import json
import subprocess

import pytest
import yaml

from service.autoscaling.config import load_provider_config
from service.install.isolation import CAPABILITIES
from tests.deploy.kuberay import HEAD_GROUP, build_pod, build_ray_pod, list_groups
from tests.deploy.kubernetes import CHART, RELEASE, extract_released_chart, find_tool, run_kubernetes
from tests.support.network import ip, needs_root, space_of
from workers.isolation.sandbox import USER_DATABASE_VARIABLE

pytestmark = pytest.mark.endurance
TOKENS = f"{RELEASE}-tokens"
MINIMAL = {"image": "example.org/muster:1", "storage": {"url": "s3://bucket/prefix"}}
VOLUME = MINIMAL | {"storage": {"claim": "shared", "subPath": "home/storage"}}
FULL = MINIMAL | {
    "imagePullSecrets": ["registry"],
    "storage": {"url": "s3://bucket", "endpoint": "https://s3.example.org", "virtualHosted": True, "caConfigMap": "ca"},
    "mlflow": "http://mlflow:5000",
    "hub": "off",
    "env": [{"name": "HCCL_CONNECT_TIMEOUT", "value": "120"}],
    "serviceAccount": {"annotations": {"example.org/role": "training"}},
    "ingress": {"enabled": True, "host": "muster.example.org", "className": "nginx", "tlsSecret": "muster-tls"},
    "api": {"env": [{"name": "FORWARDED_ALLOW_IPS", "value": "10.1.0.0/16"}], "annotations": {"example.org/a": "b"}},
    "head": {
        "volumes": [{"name": "events", "persistentVolumeClaim": {"claimName": "events"}}],
        "volumeMounts": [{"name": "events", "mountPath": "/muster/home/tensorboard"}],
    },
    "workers": {
        "npu": {
            "enabled": True,
            "image": "example.org/muster:1-cann",
            "accelerator": {"type": "910B3"},
            "schedulerName": "volcano",
            "labels": {"zone": "a"},
            "nodeSelector": {"accelerator": "ascend"},
            "env": [{"name": "HCCL_CONNECT_TIMEOUT", "value": "600"}],
        },
        "gpu": {"enabled": True, "image": "example.org/muster:1-cuda", "minReplicas": 1},
        "large": {"cpus": 32, "memory": "100G", "maxReplicas": 2},
    },
}


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    """An API server in a network namespace that has only a loopback interface, so it can contact nothing else."""
    space = space_of("kubernetes")
    ip("netns", "add", space)
    try:
        ip("-n", space, "link", "set", "lo", "up")
        with run_kubernetes(tmp_path_factory.mktemp("kubernetes"), space) as kubernetes:
            yield kubernetes
    finally:
        ip("netns", "del", space)


@pytest.fixture
def kubernetes(server):
    yield server
    server.check("helm", "uninstall", RELEASE, "--ignore-not-found")
    server.check("kubectl", "delete", "secret", TOKENS, "--ignore-not-found")


def list_pods(kubernetes) -> dict[str, dict]:
    """Return one Pod of each group and of the API."""
    cluster = kubernetes.get("raycluster", RELEASE)
    api = kubernetes.get("deployment", f"{RELEASE}-api")
    pods = {group: build_ray_pod(cluster, group, group) for group in list_groups(cluster)}
    return pods | {"api": build_pod(api["spec"]["template"], "api")}


def list_secrets(pod) -> set[tuple[str, str]]:
    """Return the (Secret, key) pairs that a pod can read; "*" stands for all keys."""
    spec = pod["spec"]
    sources = [
        item.get("valueFrom", {}) for part in spec["initContainers"] + spec["containers"] for item in part["env"]
    ]
    found = {(ref["name"], ref["key"]) for source in sources if (ref := source.get("secretKeyRef"))}
    for secret in filter(None, (volume.get("secret") for volume in spec["volumes"])):
        found |= {(secret["secretName"], item["key"]) for item in secret.get("items", [{"key": "*"}])}
    return found


def render(values, release=RELEASE):
    argv = [find_tool("helm"), "template", release, CHART, "--values=-"]
    return subprocess.run(argv, input=json.dumps(values), capture_output=True, text=True)


@needs_root
@pytest.mark.parametrize(
    "values",
    [
        MINIMAL,
        FULL,
        VOLUME,
        MINIMAL
        | {
            "storage": {"url": "s3://bucket", "instanceCredentials": True},
            "tokensSecret": "own-tokens",
            "autoscaling": {"enabled": False},
            "workers": {"cpu": {"minReplicas": 3}},
        },
    ],
    ids=["minimal", "full", "volume", "fixed-size"],
)
def test_every_pod_is_valid_and_meets_the_restricted_security_standard(kubernetes, values):
    kubernetes.deploy("install", values | {"isolation": {"mode": "off"}})
    manifests = list(filter(None, yaml.safe_load_all(kubernetes.check("helm", "get", "manifest", RELEASE))))
    options = ["--server-side", "--force-conflicts", "--dry-run=server", "--validate=strict", "--filename=-"]
    kubernetes.check("kubectl", "apply", *options, data={"apiVersion": "v1", "kind": "List", "items": manifests})
    pods = list(list_pods(kubernetes).values())
    kubernetes.create({"apiVersion": "v1", "kind": "List", "items": pods}, "--dry-run=server")

    del pods[0]["spec"]["securityContext"]
    with pytest.raises(AssertionError, match="violates PodSecurity"):
        kubernetes.create(pods[0], "--dry-run=server")


@needs_root
def test_each_pod_has_only_the_secrets_that_it_needs(kubernetes):
    kubernetes.deploy("install", FULL)
    pods = list_pods(kubernetes)
    for group in FULL["workers"].keys() | {"cpu"}:
        spec = pods[group]["spec"]
        keys = {("muster-storage", "AWS_ACCESS_KEY_ID"), ("muster-storage", "AWS_SECRET_ACCESS_KEY")}
        assert list_secrets(pods[group]) == {(TOKENS, "ray.token"), *keys}
        assert spec["automountServiceAccountToken"] is False
        assert spec["serviceAccountName"] != pods[HEAD_GROUP]["spec"]["serviceAccountName"]
    for group in (HEAD_GROUP, "controllers"):
        assert {key for secret, key in list_secrets(pods[group]) if secret == TOKENS} == {"ray.token", "secrets.key"}
    assert "join.token" not in kubernetes.read_secret(TOKENS)


@needs_root
def test_every_pod_mounts_a_read_write_many_claim_and_needs_no_s3_keys(kubernetes):
    kubernetes.create_claim("single", "ReadWriteOnce")
    with pytest.raises(AssertionError, match=r'storage\.claim is "single", whose access mode is ReadWriteOnce'):
        kubernetes.deploy("install", MINIMAL | {"storage": {"claim": "single"}})
    kubernetes.create_claim("shared", "ReadWriteMany")
    kubernetes.deploy("install", FULL | VOLUME)
    volume = {"name": "muster-storage", "persistentVolumeClaim": {"claimName": "shared"}}
    mount = {"name": "muster-storage", "mountPath": "/mnt/muster-storage", "subPath": "home/storage"}
    for pod in list_pods(kubernetes).values():
        configure = pod["spec"]["initContainers"][0]
        main = pod["spec"]["containers"][0]
        assert volume in pod["spec"]["volumes"]
        assert mount in configure["volumeMounts"]
        assert mount in main["volumeMounts"]
        assert not [option for option in configure["command"] if option.startswith("--storage")]
        assert {secret for secret, _ in list_secrets(pod)} <= {TOKENS, "muster-database"}


@needs_root
def test_a_group_selects_its_scheduler(kubernetes):
    kubernetes.deploy("install", FULL | {"head": {"schedulerName": "other"}})
    names = {group: pod["spec"].get("schedulerName") for group, pod in list_pods(kubernetes).items()}
    assert (names["npu"], names[HEAD_GROUP], names["cpu"], names["controllers"]) == ("volcano", "other", None, None)


POLICY = "huawei.com/schedule_policy"


@pytest.mark.parametrize(
    ("group", "policy"),
    [
        ({"accelerator": {"count": 16}}, "chip2-node16"),
        ({"accelerator": {"type": "910", "count": 2}}, "chip2-node16"),
        ({"accelerator": {"type": "910B3"}}, "chip8-node8"),
        ({"accelerator": {"type": "Ascend910B2C", "count": 16}}, "chip8-node16"),
        ({"accelerator": {"type": "910ProB"}}, None),
        ({"accelerator": {"count": 16}, "annotations": {POLICY: "chip2-node16-sp"}}, "chip2-node16-sp"),
        ({"accelerator": {"count": 16}, "annotations": {"sp-block": "32"}}, None),
        ({"accelerator": {"count": 16}, "nodeSelector": {"accelerator-type": "module-910b-16"}}, None),
        ({"accelerator": {"count": 16}, "schedulerName": ""}, None),
    ],
)
def test_npu_pods_name_their_servers_volcano_policy_and_list_teams_for_hccl(group, policy):
    npu = {"enabled": True, "image": "example.org/muster:1-cann", "schedulerName": "volcano"} | group
    rendered = render(MINIMAL | {"workers": {"npu": npu}})
    assert rendered.returncode == 0, rendered.stderr
    [cluster] = [each for each in yaml.safe_load_all(rendered.stdout) if each and each["kind"] == "RayCluster"]
    pods = {name: group["template"] for name, group in list_groups(cluster).items()}
    policies = {name: pod["metadata"].get("annotations", {}).get(POLICY) for name, pod in pods.items()}
    assert policies == dict.fromkeys(pods) | {"npu": policy}
    passwd = {"name": USER_DATABASE_VARIABLE, "value": "/etc/passwd"}
    assert [name for name, pod in pods.items() if passwd in pod["spec"]["containers"][0]["env"]] == ["npu"]


@needs_root
def test_the_ingress_allows_streams_large_uploads_and_slow_exports(kubernetes):
    kubernetes.deploy("install", FULL)
    annotations = kubernetes.get("ingress", RELEASE)["metadata"]["annotations"]
    proxy = {name.removeprefix("nginx.ingress.kubernetes.io/proxy-"): value for name, value in annotations.items()}
    assert (proxy["buffering"], proxy["request-buffering"], proxy["body-size"]) == ("off", "off", "0")
    assert min(int(proxy["read-timeout"]), int(proxy["send-timeout"])) >= 3600


def test_a_sub_path_reaches_the_ingress_and_the_api():
    rendered = render(FULL | {"ingress": FULL["ingress"] | {"path": "/muster"}})
    assert rendered.returncode == 0, rendered.stderr
    assert '- path: "/muster"' in rendered.stdout
    assert "--public-url=https://muster.example.org/muster" in rendered.stdout
    assert "--public-url" not in render(FULL).stdout


@needs_root
@pytest.mark.parametrize("is_rotated", [False, True])
def test_an_upgrade_from_the_release_revokes_the_join_token(kubernetes, tmp_path, is_rotated):
    kubernetes.deploy("install", MINIMAL, chart=extract_released_chart(tmp_path))
    if is_rotated:
        patch = json.dumps({"stringData": {"join.token": "j" * 64}})
        kubernetes.check("kubectl", "patch", "secret", TOKENS, f"--patch={patch}")
    tokens = kubernetes.read_secret(TOKENS)
    assert tokens["join.token"]
    kubernetes.deploy("upgrade", {}, "--reuse-values", "--force-conflicts")
    assert kubernetes.read_secret(TOKENS) == tokens | {"join.token": ""}
    assert "--isolation" not in json.dumps(list_pods(kubernetes))
    # This also covers an operator's own Secret, which the chart does not change.
    assert not {key for pod in list_pods(kubernetes).values() for _, key in list_secrets(pod)} & {"join.token", "*"}


@needs_root
def test_muster_and_the_autoscaler_see_the_same_worker_groups(kubernetes, tmp_path):
    from ray.autoscaler._private.kuberay.autoscaling_config import _derive_autoscaling_config_from_ray_cr

    kubernetes.deploy("install", FULL)
    text = kubernetes.get("configmap", f"{RELEASE}-autoscaler")["data"]["autoscaler.yaml"]
    (tmp_path / "autoscaler.yaml").write_text(text)
    load_provider_config(tmp_path / "autoscaler.yaml")
    ours = yaml.safe_load(text)["available_node_types"]
    theirs = _derive_autoscaling_config_from_ray_cr(kubernetes.get("raycluster", RELEASE))["available_node_types"]
    assert set(ours) == set(theirs) - {HEAD_GROUP, "controllers"} == {"cpu", "npu", "gpu", "large"}
    for name, group in ours.items():
        for field in ("resources", "min_workers", "max_workers"):
            assert group[field] == theirs[name][field]
        assert theirs[name]["labels"]["worker-group"] == name
    assert ours["npu"]["resources"] == {"CPU": 64, "NPU": 8, "memory": 512 << 30}
    assert ours["npu"]["labels"] == {"zone": "a", "npu-type": "910B3"}

    npu, gpu = (list_pods(kubernetes)[group]["spec"]["containers"][0] for group in ("npu", "gpu"))
    assert npu["resources"]["limits"]["huawei.com/Ascend910"] == "8"
    assert gpu["resources"]["limits"]["nvidia.com/gpu"] == "1"
    assert [item["value"] for item in npu["env"] if item["name"] == "HCCL_CONNECT_TIMEOUT"] == ["600"]


@needs_root
def test_an_upgrade_keeps_the_tokens_and_the_autoscaled_size(kubernetes):
    kubernetes.deploy("install", MINIMAL)
    rotated = {"user.token": "u" * 64}
    tokens = kubernetes.read_secret(TOKENS) | rotated
    kubernetes.check("kubectl", "patch", "secret", TOKENS, f"--patch={json.dumps({'stringData': rotated})}")
    assert len(set(tokens.values())) == 5
    scaled = {"replicas": 5, "scaleStrategy": {"workersToDelete": ["cpu-1"]}}
    patch = [{"op": "add", "path": f"/spec/workerGroupSpecs/1/{key}", "value": value} for key, value in scaled.items()]
    kubernetes.check("kubectl", "patch", "raycluster", RELEASE, "--type=json", f"--patch={json.dumps(patch)}")

    # The autoscaler's patch has made it the field manager of the whole list of groups.
    upgraded = FULL | {"image": "example.org/muster:2"}
    with pytest.raises(AssertionError, match="conflict"):
        kubernetes.deploy("upgrade", upgraded)
    kubernetes.deploy("upgrade", upgraded, "--force-conflicts")
    groups = list_groups(kubernetes.get("raycluster", RELEASE))
    assert {key: groups["cpu"][key] for key in scaled} == scaled
    assert (groups["gpu"]["replicas"], groups["npu"]["replicas"]) == (1, 0)
    images = {name: pod["spec"]["containers"][0]["image"] for name, pod in list_pods(kubernetes).items()}
    assert {images[name] for name in ("api", HEAD_GROUP, "controllers", "cpu")} == {upgraded["image"]}
    assert kubernetes.read_secret(TOKENS) == tokens

    kubernetes.check("helm", "uninstall", RELEASE)
    kinds = "rayclusters,deployments,services,ingresses,serviceaccounts,configmaps,secrets"
    assert [item["metadata"]["name"] for item in kubernetes.get(kinds)["items"]] == [TOKENS]
    kubernetes.deploy("install", MINIMAL)
    assert kubernetes.read_secret(TOKENS) == tokens


@pytest.mark.parametrize(
    ("change", "field"),
    [
        ({"image": ""}, "image is empty"),
        ({"storage": {}}, "storage.url and storage.claim are empty"),
        ({"storage": {"url": "s3://bucket", "claim": "shared"}}, "set only one"),
        ({"storage": {"url": "s3://bucket", "subPath": "a"}}, 'storage.subPath is "a"'),
        ({"storage": {"claim": "shared", "instanceCredentials": True}}, "storage.instanceCredentials is true"),
        ({"storage": {"claim": "/mnt/shared"}}, "/storage/claim"),
        ({"storage": {"url": "/mnt/shared"}}, 'storage.url is "/mnt/shared"'),
        ({"storage": {"url": "s3://bucket", "secret": ""}}, "storage.secret"),
        ({"storage": {"url": "s3://bucket", "endpoint": "s3.example.org"}}, "/storage/endpoint"),
        ({"ingress": {"enabled": True}}, "ingress.host"),
        ({"ingres": {}}, "'ingres'"),
        ({"autoscaling": {"enabled": False}}, "workers.cpu.minReplicas is 0"),
        ({"workers": {"cpu": {"enabled": False}}}, "no enabled group"),
        ({"workers": {"cpu": {"minReplicas": 17}}}, "workers.cpu.minReplicas is 17"),
        ({"workers": {"cpu": {"memory": 16}}}, "/workers/cpu/memory"),
        ({"workers": {"cpu": {"labels": {"zone": "a b"}}}}, "/workers/cpu/labels/zone"),
        ({"workers": {"npu": {"enabled": True}}}, "workers.npu.image"),
        ({"workers": {"large": {"cpus": 8}}}, "'memory'"),
        ({"workers": {"controllers": {"cpus": 1, "memory": "1Gi", "maxReplicas": 1}}}, "workers.controllers"),
    ],
)
def test_an_invalid_value_is_refused_by_name(change, field):
    done = render(MINIMAL | change)
    assert done.returncode != 0
    assert field in done.stderr


def test_a_release_name_that_kuberay_would_refuse_is_refused():
    assert "release name" in render(MINIMAL, "1.muster").stderr


def test_a_new_release_isolates_within_the_baseline_standard_and_an_upgrade_keeps_that(kubernetes):
    kubernetes.deploy("install", MINIMAL)
    kubernetes.deploy("upgrade", MINIMAL | {"isolation": {"options": ["--share=/data"]}})
    labels = {"pod-security.kubernetes.io/enforce": "baseline"}
    kubernetes.create({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "baseline", "labels": labels}})
    for pod in list_pods(kubernetes).values():
        spec = pod["spec"]
        assert {"--isolation=teams", "--share=/data"} <= {*spec["initContainers"][0]["command"]}
        assert spec["securityContext"]["runAsUser"] == 0
        assert spec["containers"][0]["securityContext"]["capabilities"] == {"add": [*CAPABILITIES], "drop": ["ALL"]}
        kubernetes.run("kubectl", "create", "serviceaccount", spec["serviceAccountName"], "--namespace=baseline")
        kubernetes.create(pod | {"metadata": {"name": "pod"}}, "--dry-run=server", "--namespace=baseline")
