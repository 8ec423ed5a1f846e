"""A multi-node installation in network namespaces, set up by `muster configure` and `muster serve`. Needs root."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from uuid import NAMESPACE_DNS, uuid5

import psutil

from api.client import Client
from service.settings import ROOT, load_settings, read_token
from tests.support.eventually import eventually
from tests.support.network import ip, plug, space_of, switched
from tests.support.service_fixture import Muster

HEAD = "head"
API_PORT = 8080
"""Below the ephemeral ports, from which Ray takes its own in the head's network namespace."""
SHARED = ("storage", "user.token", "operator.token", "reader.token", "ray.token")

ONE_KERNEL_EACH = 'mount --bind "$0" /proc/sys/kernel/random/boot_id && exec "$@"'
"""Gives each machine its own boot id. Otherwise ranks would share memory instead of using the network."""


@dataclass
class Machines:
    """Emulated machines. The head runs no ranks, and `muster` is a client's view of the installation."""

    folder: Path
    addresses: dict[str, str]
    running: dict[str, subprocess.Popen[bytes]] = field(default_factory=dict)
    cpus: int = 2
    """The CPUs of each node that `resize` starts."""

    @property
    def home(self) -> Path:
        return self.folder / "home"

    def start(self, name: str, home: Path, *argv: str) -> subprocess.Popen[bytes]:
        """Run `muster WORDS` on a machine."""
        environment = os.environ | {"PYTHONPATH": str(ROOT), "MUSTER_HOME": str(home)}
        command = ["ip", "netns", "exec", space_of(name), "sh", "-c", ONE_KERNEL_EACH, str(self._boot_id(name))]
        command += [sys.executable, "-m", "api.cli", *argv]
        with (self.folder / f"{name}.log").open("ab") as log:
            return subprocess.Popen(command, env=environment, stdout=log, stderr=log, start_new_session=True)

    def _boot_id(self, name: str) -> Path:
        """Return a file with the boot id of a machine."""
        path = self.folder / f"{name}.boot_id"
        path.write_text(f"{uuid5(NAMESPACE_DNS, name)}\n")
        return path

    def configure(self) -> None:
        listen = ["--listen", "0.0.0.0", "--port", str(API_PORT), "--name", self.addresses[HEAD]]
        done = self.start(HEAD, self.home, "configure", "--ray", f"{HEAD}:6379", "--database", "", *listen)
        assert done.wait(60) == 0, (self.folder / f"{HEAD}.log").read_text()

    def up(self, name: str, cpus: int = 2) -> None:
        """Start a machine: the head, or a node."""
        machine = self.folder / name
        if not machine.exists():
            machine.mkdir()
            (self.home / "storage").mkdir(exist_ok=True)
            for shared in SHARED:
                (machine / shared).symlink_to(self.home / shared)
            # Each real machine has its own folder at this path, so the emulated ones need distinct paths.
            known = json.loads((self.home / "settings.json").read_text())
            local = {"home": str(machine), "local": str(machine)}
            (machine / "settings.json").write_text(json.dumps(known | local))
        argv = ["ray", "controller", "api", "--cpus", "0"] if name == HEAD else ["node", "--cpus", str(cpus)]
        self.running[name] = self.start(name, machine, "serve", *argv)

    def down(self, *names: str, limit: float = 90) -> None:
        """Stop machines gracefully, by default all, with the head last."""
        for name in names or reversed(tuple(self.running)):
            process = self.running.pop(name)
            process.send_signal(signal.SIGTERM)
            process.wait(limit)

    def wait_nodes(self, count: int) -> None:
        """Wait for the given number of nodes, including the head."""
        client = self.muster.client
        eventually(lambda: client.is_ready() and sum(row["is_alive"] for row in client.nodes()) == count, 300)

    def resize(self, count: int) -> None:
        """Start or stop nodes until the given number runs beside the head, and wait until they are ready."""
        self.wait_nodes(len(self.running))
        nodes = [name for name in self.running if name != HEAD]
        for name in nodes[count:]:
            self.down(name)
        stopped = [name for name in self.addresses if name not in self.running]
        # Start them sequentially, because concurrent starts on two cores exceed Ray's timeouts.
        for name in stopped[: max(0, count - len(nodes))]:
            self.up(name, self.cpus)
            self.wait_nodes(len(self.running))
        self.wait_nodes(count + 1)

    def kill(self, name: str) -> None:
        """Kill all processes of a machine at once, as in a power failure."""
        for pid in self._pids(name):
            with suppress(ProcessLookupError):  # it may have ended with another one
                os.kill(pid, signal.SIGKILL)
        self.running.pop(name).wait()

    def processes(self, name: str, word: str) -> list[psutil.Process]:
        """Return the processes of a machine whose command line contains a string."""
        found = []
        for pid in self._pids(name):
            with suppress(psutil.Error):
                process = psutil.Process(pid)
                if word in " ".join(process.cmdline()):
                    found.append(process)
        return found

    @staticmethod
    def _pids(name: str) -> list[int]:
        done = subprocess.run(["ip", "netns", "pids", space_of(name)], capture_output=True, text=True, check=True)
        return [int(pid) for pid in done.stdout.split()]

    def plug(self, name: str, *, is_in: bool) -> None:
        """Disconnect a machine from the network, or reconnect it."""
        plug(list(self.addresses), name, is_in=is_in)

    def cut(self, one: str, other: str, *, are_apart: bool) -> None:
        """Break or restore the link between two machines. Both still reach all others."""
        for here, there in ((one, other), (other, one)):
            ip("-n", space_of(here), "route", "add" if are_apart else "del", "blackhole", f"{self.addresses[there]}/32")

    def machine_of(self, node: str) -> str:
        """The machine of a node by its id."""
        rows = {row["id"]: row["name"] for row in self.muster.client.nodes()}
        return next(name for name, address in self.addresses.items() if address == rows[node])

    @cached_property
    def muster(self) -> Muster:
        """Return the test's client, which connects from a separate machine."""
        settings = load_settings(self.home)
        url = f"http://{self.addresses[HEAD]}:{settings.api_port}"
        return Muster(self.home, Client(url, read_token(self.home, "operator")))


@contextmanager
def machines(folder: Path, nodes: int = 3, cpus: int = 2, started: int | None = None) -> Iterator[Machines]:
    """Start a head and the given number of nodes, or only `started` of them, and wait until they are ready."""
    names = [f"node-{number}" for number in range(1, nodes + 1)]
    with switched([HEAD, *names]) as addresses:
        made = Machines(folder, addresses, cpus=cpus)
        made.configure()
        try:
            made.up(HEAD)
            made.resize(nodes if started is None else started)
            yield made
        finally:
            made.muster.client.close()
            made.down()
