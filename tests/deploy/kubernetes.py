"""A real Kubernetes API server and etcd on the loopback interface of a network namespace, with kubectl and Helm.

There is no kubelet, scheduler or controller manager, so objects are validated and stored, but nothing acts on them.
"""

import base64
import ipaddress
import json
import os
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from service.settings import LOOPBACK, ROOT
from tests.support.eventually import eventually

TOOLS = ROOT / ".tools" / "bin"
CHART = ROOT / "deploy" / "helm" / "muster"
CRD = Path(__file__).with_name("raycluster_crd.yaml")
RELEASE = "muster"
NAMESPACE = "training"
PORT = 6443


def find_tool(name: str) -> str:
    assert (TOOLS / name).exists(), f"{TOOLS / name} is missing; run `make tools`"
    return str(TOOLS / name)


@dataclass(frozen=True)
class Kubernetes:
    """An API server, whose clients run in its network namespace."""

    folder: Path
    space: str

    @property
    def credentials(self) -> Path:
        """One key and self-signed certificate serve as the CA, the server and the administrator."""
        return self.folder / "credentials.pem"

    def command(self, tool: str, *argv: str) -> list[str]:
        return ["ip", "netns", "exec", self.space, find_tool(tool), *argv]

    @property
    def environment(self) -> dict[str, str]:
        return {"PATH": os.environ["PATH"], "HOME": str(self.folder), "KUBECONFIG": str(self.folder / "kubeconfig")}

    def run(self, tool: str, *argv: str, data=None) -> subprocess.CompletedProcess[str]:
        text = None if data is None else json.dumps(data)
        return subprocess.run(
            self.command(tool, *argv), input=text, env=self.environment, capture_output=True, text=True, timeout=120
        )

    def check(self, tool: str, *argv: str, data=None) -> str:
        """Run kubectl or Helm, and return its output. A warning fails too, such as one about an unknown field."""
        done = self.run(tool, *argv, data=data)
        assert (done.returncode, done.stderr) == (0, ""), done.stderr
        return done.stdout

    def get(self, *argv: str):
        return json.loads(self.check("kubectl", "get", *argv, "--output=json"))

    def create(self, manifest, *options: str) -> None:
        self.check("kubectl", "create", "--validate=strict", "--filename=-", *options, data=manifest)

    def create_secret(self, name: str, values: dict[str, str]) -> None:
        self.create({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "stringData": values})

    def read_secret(self, name: str) -> dict[str, str]:
        return {key: base64.b64decode(value).decode() for key, value in self.get("secret", name)["data"].items()}

    def create_claim(self, name: str, mode: str) -> None:
        spec = {"accessModes": [mode], "resources": {"requests": {"storage": "1Gi"}}}
        self.create({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name}, "spec": spec})

    def deploy(self, action: str, values, *options: str, chart: Path = CHART) -> str:
        """Run `helm install` or `helm upgrade`."""
        return self.check("helm", action, RELEASE, str(chart), "--values=-", *options, data=values)


def extract_released_chart(folder: Path) -> Path:
    """Return the chart of release 0.2.0, whose workers joined with a token. Needs the full Git history."""
    path = CHART.relative_to(ROOT)
    archive = subprocess.run(["git", "archive", "bac0e278", path], cwd=ROOT, check=True, capture_output=True).stdout
    subprocess.run(["tar", "--extract", f"--directory={folder}"], input=archive, check=True)
    return folder / path


@contextmanager
def run_kubernetes(folder: Path, space: str, crd: Path = CRD) -> Iterator[Kubernetes]:
    """Run an API server with the RayCluster CRD, and a namespace that enforces the restricted Pod Security Standard."""
    folder.mkdir(exist_ok=True)
    cluster = Kubernetes(folder, space)
    _write_credentials(cluster.credentials)
    _write_kubeconfig(cluster)
    with ExitStack() as stack:
        for tool, options in _list_servers(cluster).items():
            log = stack.enter_context((folder / f"{tool}.log").open("wb"))
            argv = cluster.command(tool, *(f"--{name}={value}" for name, value in options.items()))
            process = stack.enter_context(subprocess.Popen(argv, env=cluster.environment, stdout=log, stderr=log))
            stack.callback(process.kill)

        def is_ready() -> bool:
            assert process.poll() is None, (folder / "kube-apiserver.log").read_text()[-2000:]
            return cluster.run("kubectl", "get", "--raw=/readyz").returncode == 0

        eventually(is_ready, 40)
        labels = {"pod-security.kubernetes.io/enforce": "restricted", "pod-security.kubernetes.io/warn": "baseline"}
        cluster.create({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAMESPACE, "labels": labels}})
        cluster.check("kubectl", "create", f"--filename={crd}")
        eventually(lambda: cluster.run("kubectl", "get", "rayclusters").returncode == 0, 20)
        yield cluster


def _list_servers(cluster: Kubernetes) -> dict[str, dict]:
    etcd = f"http://{LOOPBACK}:2379"
    files = ("tls-cert", "tls-private-key", "client-ca", "service-account-key", "service-account-signing-key")
    return {
        "etcd": {
            "data-dir": cluster.folder / "etcd",
            "listen-client-urls": etcd,
            "advertise-client-urls": etcd,
            "listen-peer-urls": f"http://{LOOPBACK}:2380",
        },
        "kube-apiserver": {f"{name}-file": cluster.credentials for name in files}
        | {
            "etcd-servers": etcd,
            "bind-address": LOOPBACK,
            "advertise-address": LOOPBACK,
            "secure-port": PORT,
            "endpoint-reconciler-type": "none",  # it rejects a loopback address
            "service-account-issuer": f"https://{LOOPBACK}:{PORT}",
            "service-cluster-ip-range": "10.96.0.0/24",
            "authorization-mode": "RBAC",
        },
    }


def _write_credentials(path: Path) -> None:
    key = ec.generate_private_key(ec.SECP256R1())
    now = datetime.now(UTC)
    name = x509.Name.from_rfc4514_string("CN=admin,O=system:masters")
    certificate = (
        x509.CertificateBuilder(name, name, key.public_key(), 1, now - timedelta(hours=1), now + timedelta(days=1))
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .add_extension(x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address(LOOPBACK))]), critical=False)
        .sign(key, hashes.SHA256())
    )
    pem = serialization.Encoding.PEM
    private = key.private_bytes(pem, serialization.PrivateFormat.TraditionalOpenSSL, serialization.NoEncryption())
    path.write_bytes(certificate.public_bytes(pem) + private)


def _write_kubeconfig(cluster: Kubernetes) -> None:
    pem = str(cluster.credentials)
    path = Path(cluster.environment["KUBECONFIG"])
    server = {"server": f"https://{LOOPBACK}:{PORT}", "certificate-authority": pem}
    config = {
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": "test", "cluster": server}],
        "users": [{"name": "test", "user": {"client-certificate": pem, "client-key": pem}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test", "namespace": NAMESPACE}}],
        "current-context": "test",
    }
    path.touch(0o600)
    path.write_text(json.dumps(config))
