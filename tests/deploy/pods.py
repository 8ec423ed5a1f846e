"""Emulation of the kubelet and the KubeRay operator with local processes.

Each pod has its own network namespace. Its volumes are folders, whose paths replace the mount paths in commands and
variables. Security contexts and resource limits are not applied.
"""

import json
import os
import re
import shutil
import signal
import socket
import socketserver
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path

import httpx

from service.settings import LOOPBACK, ROOT
from tests.deploy.image import Image
from tests.deploy.kuberay import HEAD_GROUP, HEAD_SERVICE, build_pod, build_ray_pod, list_groups
from tests.deploy.kubernetes import PORT, RELEASE, Kubernetes
from tests.support.network import space_of


def install_commands(image: Image) -> None:
    """Add the image's `muster` and `ray` executables."""
    shutil.copy(ROOT / "deploy" / "muster", image.python.with_name("muster"))
    image.python.with_name("ray").write_text('#!/bin/sh\nexec python -m ray.scripts.scripts "$@"\n')
    for name in ("muster", "ray"):
        image.python.with_name(name).chmod(0o755)


class Pod:
    """The processes of a Pod: its init containers in turn, and then its containers."""

    def __init__(self, manifest, machine: str, address: str, cluster: "Cluster") -> None:
        self.name = manifest["metadata"]["name"]
        self.spec = manifest["spec"]
        self.machine = machine
        self.address = address
        self.cluster = cluster
        self.folder = cluster.folder / self.name
        self.stages = [*([container] for container in self.spec["initContainers"]), self.spec["containers"]]
        self.processes: dict[str, subprocess.Popen] = {}
        self.folder.mkdir(parents=True)
        for volume in self.spec["volumes"]:
            if claim := volume.get("persistentVolumeClaim"):
                (cluster.folder / claim["claimName"]).mkdir(exist_ok=True)
                (self.folder / volume["name"]).symlink_to(cluster.folder / claim["claimName"])
                continue
            (self.folder / volume["name"]).mkdir()
            for name, text in self._read_volume(volume).items():
                (self.folder / volume["name"] / name).touch(0o440)
                (self.folder / volume["name"] / name).write_text(text)

    def advance(self) -> None:
        """Start the next containers if the previous ones have completed."""
        for name, process in self.processes.items():
            assert not process.poll(), (
                f"{self.name}/{name} failed:\n{(self.folder / f'{name}.log').read_text()[-3000:]}"
            )
        if self.stages and all(process.poll() == 0 for process in self.processes.values()):
            self.processes = {container["name"]: self._start(container) for container in self.stages.pop(0)}
            if not self.stages:
                self._report_running()

    def is_ready(self) -> bool:
        """Run the main container's readiness probe."""
        if self.stages:
            return False
        main = self.spec["containers"][0]
        probe = main["readinessProbe"]
        if "exec" in probe:  # pgrep, restricted to this pod's processes
            scope = ["--ns", str(self.processes[main["name"]].pid), "--nslist", "net"]
            return subprocess.run([*probe["exec"]["command"], *scope], capture_output=True).returncode == 0
        with suppress(OSError, httpx.TransportError):
            if "tcpSocket" in probe:
                socket.create_connection((self.address, probe["tcpSocket"]["port"]), 5).close()
                return True
            request = probe["httpGet"]
            port = {port["name"]: port["containerPort"] for port in main["ports"]}[request["port"]]
            headers = {header["name"]: header["value"] for header in request["httpHeaders"]}
            url = f"http://{self.address}:{port}{request['path']}"
            return httpx.get(url, headers=headers, trust_env=False).is_success
        return False

    def stop(self) -> None:
        """Send SIGTERM, and kill the containers' process groups after the grace period."""
        for process in self.processes.values():
            process.terminate()
        for process in self.processes.values():
            with suppress(subprocess.TimeoutExpired):
                process.wait(self.spec["terminationGracePeriodSeconds"])
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()

    def _read_volume(self, volume) -> dict[str, str]:
        kubernetes = self.cluster.kubernetes
        if "configMap" in volume:
            return kubernetes.get("configmap", volume["configMap"]["name"])["data"]
        if "secret" not in volume:
            return {}
        data = kubernetes.read_secret(volume["secret"]["secretName"])
        items = volume["secret"].get("items")
        if items is None:
            return data
        is_optional = volume["secret"].get("optional")
        return {item["path"]: data[item["key"]] for item in items if item["key"] in data or not is_optional}

    def _read_variable(self, variable) -> str:
        match variable:
            case {"valueFrom": {"secretKeyRef": {"name": secret, "key": key}}}:
                return self.cluster.kubernetes.read_secret(secret)[key]
            case {"valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}:
                return self.name
            case {"valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}}:
                return "machine"
        return variable["value"]

    def _start(self, container) -> subprocess.Popen:
        mounts = {mount["mountPath"]: str(self.folder / mount["name"]) for mount in container["volumeMounts"]}
        pattern = re.compile(rf"(?:^|(?<=[= ]))({'|'.join(mounts)})(?![\w-])")

        def relocate(text: str) -> str:
            return pattern.sub(lambda found: mounts[found[1]], text)

        variables = {
            variable["name"]: relocate(variable["value"]) if "value" in variable else self._read_variable(variable)
            for variable in container["env"]
        }
        argv = ["ip", "netns", "exec", space_of(self.machine), *map(relocate, container["command"])]
        environment = self.cluster.environment | {"HOME": str(self.folder)} | variables
        if container["name"] == "autoscaler":
            environment |= self.cluster.autoscaler_credentials
        with (self.folder / f"{container['name']}.log").open("ab") as log:
            return subprocess.Popen(
                argv, env=environment, cwd=self.cluster.image.folder, stdout=log, stderr=log, start_new_session=True
            )

    def _report_running(self) -> None:
        main = self.spec["containers"][0]
        state = {"name": main["name"], "state": {"running": {}}}
        patch = json.dumps({"status": {"phase": "Running", "podIP": self.address, "containerStatuses": [state]}})
        self.cluster.kubernetes.check("kubectl", "patch", "pod", self.name, "--subresource=status", f"--patch={patch}")


class Cluster:
    """The pods of a release. The API server must run in the head's network namespace, for the autoscaler."""

    def __init__(self, kubernetes: Kubernetes, image: Image, addresses: dict[str, str], folder: Path) -> None:
        self.kubernetes = kubernetes
        self.image = image
        self.addresses = addresses
        self.folder = folder
        self.pods: dict[str, Pod] = {}
        self.numbers = count(1)
        path = f"{image.python.parent}:{os.environ['PATH']}"
        self.environment = {"PATH": path, "PYTHONPATH": str(image.folder), "LANG": "C.UTF-8"}
        self.autoscaler_credentials = {
            f"RAY_KUBERAY_{name}_PATH": str(kubernetes.credentials) for name in ("CLIENT_CERT", "CLIENT_KEY", "CA_CERT")
        } | {"KUBERNETES_SERVICE_HOST": LOOPBACK, "KUBERNETES_SERVICE_PORT_HTTPS": str(PORT)}

    def list_pods(self, group: str) -> list[Pod]:
        return [pod for name, pod in self.pods.items() if name.rpartition("-")[0] == group]

    def reconcile(self) -> None:
        """Delete the pods that the autoscaler names, create the missing ones, and start their containers."""
        if not self.list_pods("api"):
            template = self.kubernetes.get("deployment", f"{RELEASE}-api")["spec"]["template"]
            self._create(build_pod(template, f"api-{next(self.numbers)}"), "api")
        cluster = self.kubernetes.get("raycluster", RELEASE)
        for group, spec in list_groups(cluster).items():
            for name in self.pods.keys() & set(spec.get("scaleStrategy", {}).get("workersToDelete", ())):
                self.delete(name)
            for _ in range(spec["replicas"] - len(self.list_pods(group))):
                machine = HEAD_SERVICE if group == HEAD_GROUP else self._find_free_machine()
                self._create(build_ray_pod(cluster, group, f"{group}-{next(self.numbers)}"), machine)
        for pod in self.pods.values():
            pod.advance()

    def delete(self, name: str) -> None:
        self.pods.pop(name).stop()
        self.kubernetes.check("kubectl", "delete", "pod", name)

    def stop(self) -> None:
        """Stop all pods, the Ray head after the other Ray nodes."""
        for pod in reversed(self.pods.values()):
            pod.stop()

    def _find_free_machine(self) -> str:
        used = {HEAD_SERVICE, "api", *(pod.machine for pod in self.pods.values())}
        return next(machine for machine in self.addresses if machine not in used)

    def _create(self, manifest, machine: str) -> None:
        self.kubernetes.create(manifest)
        pod = Pod(manifest, machine, self.addresses[machine], self)
        self.pods[pod.name] = pod


@contextmanager
def forward_port(source: tuple[str, int], target: tuple[str, int]) -> Iterator[None]:
    """Forward TCP connections, as a Service does."""

    def copy(reader: socket.socket, writer: socket.socket) -> None:
        with suppress(OSError):
            while data := reader.recv(1 << 16):
                writer.sendall(data)
            writer.shutdown(socket.SHUT_WR)

    class Handler(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            with suppress(OSError), socket.create_connection(target) as upstream:
                threading.Thread(target=copy, args=(self.request, upstream), daemon=True).start()
                copy(upstream, self.request)

    class Server(socketserver.ThreadingTCPServer):
        allow_reuse_address = True
        daemon_threads = True

    with Server(source, Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield
        finally:
            server.shutdown()
