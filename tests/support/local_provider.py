"""`external` providers for Ray's autoscaler, whose instances are Ray nodes on this machine."""

import json
import os
import signal
import subprocess
import sys
import threading
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import ClassVar

from ray.autoscaler.node_provider import NodeProvider
from ray.autoscaler.tags import TAG_RAY_USER_NODE_TYPE

from tests.support.eventually import eventually


class LocalProvider(NodeProvider):
    """Keeps the instances' tags. Subclasses start and stop them."""

    def __init__(self, provider_config, cluster_name):
        super().__init__(provider_config, cluster_name)
        self.tags = {}
        self._numbers = count(1)
        self._lock = threading.Lock()

    def non_terminated_nodes(self, tag_filters):
        return [name for name, tags in list(self.tags.items()) if tag_filters.items() <= tags.items()]

    def is_running(self, node_id):
        return node_id in self.tags

    def node_tags(self, node_id):
        return self.tags.get(node_id, {})

    def create_node_with_resources_and_labels(self, node_config, tags, count, resources, labels):
        for _ in range(count):
            with self._lock:  # one at a time, to spare the machine
                name = f"i{os.getpid()}-{next(self._numbers)}"
                self.tags[name] = tags
                variables = {"RAY_CLOUD_INSTANCE_ID": name, "RAY_NODE_TYPE_NAME": tags[TAG_RAY_USER_NODE_TYPE]}
                try:
                    self.start(name, node_config, resources, variables)
                except BaseException:
                    del self.tags[name]
                    raise

    def terminate_node(self, node_id):
        self.stop(node_id)
        del self.tags[node_id]


class RayNodeProvider(LocalProvider):
    """Starts bare Ray nodes, which connect to `provider.address` and log to `provider.folder`."""

    processes: ClassVar[dict[str, subprocess.Popen]] = {}

    def start(self, name, node_config, resources, variables):
        command = [
            sys.executable,
            "-m",
            "service.cluster.node",
            "--block",
            "--disable-usage-stats",
            "--address",
            self.provider_config["address"],
            "--node-ip-address",
            "127.0.0.1",
            "--num-cpus",
            str(resources["CPU"]),
            "--object-store-memory",
            str(80 << 20),
        ]
        log = Path(self.provider_config["folder"], f"{name}.log")
        environment = os.environ | {"PYTHONUNBUFFERED": "1"}
        with log.open("w") as output:
            self.processes[name] = subprocess.Popen(
                command, env=environment | variables, stdout=output, stderr=output, start_new_session=True
            )
        # Nodes that start at the same time choose the same socket names.
        eventually(lambda: "block forever" in log.read_text(), 60)

    @classmethod
    def stop(cls, name):
        process = cls.processes.pop(name)
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


class JoiningProvider(LocalProvider):
    """Runs `muster join` with a new home below `provider.folder`, as a cloud instance's boot script would.

    If that folder has a file `never`, the next instance deletes it, and does not join.
    """

    def __init__(self, provider_config, cluster_name):
        super().__init__(provider_config, cluster_name)
        self._folder = Path(provider_config["folder"])
        # Like a cloud, the folder outlives the autoscaler process.
        self.tags = {path.stem: json.loads(path.read_text()) for path in self._folder.glob("*.tags")}

    def start(self, name, node_config, resources, variables):
        (self._folder / f"{name}.tags").write_text(json.dumps(self.tags[name]))
        with (self._folder / "launched").open("a") as log:
            log.write(f"{name}\n")
        with suppress(FileNotFoundError):
            (self._folder / "never").unlink()
            return
        variables = variables | {"MUSTER_JOIN_TOKEN": node_config["token"], "MUSTER_NODE_NAME": name}
        self._run(name, variables, "join", node_config["url"], "--cpus", str(resources["CPU"]), "--detach")

    def stop(self, name):
        if (self._folder / name).exists():
            self._run(name, {}, "down")
        (self._folder / f"{name}.tags").unlink()

    def _run(self, name, variables, *arguments):
        # A new machine has none of the head's variables, such as its Ray token.
        inherited = {key: value for key, value in os.environ.items() if not key.startswith(("RAY_", "MUSTER_"))}
        environment = inherited | variables | {"MUSTER_HOME": str(self._folder / name)}
        subprocess.run([sys.executable, "-m", "api.cli", *arguments], env=environment, check=True)
