"""The Dockerfile's image and its containers under Buildah's chroot isolation, without an engine or a registry."""

import configparser
import json
import os
import shlex
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import psutil

from service.settings import ROOT
from tests.deploy.image import compose, interpolate
from tests.support.network import space_of
from workers.host.packages.pip_config import read_settings

BASE = "localhost/base"
IMAGE = "localhost/muster"
SUITE = "bookworm"
DEFAULT_SHM_SIZE = "64m"
BASE_PACKAGES = ("ca-certificates", "netbase", "tzdata", "python3-pip", "python3-venv")
BASE_VARIABLES = ("PATH=/usr/local/bin:/usr/local/sbin:/usr/sbin:/usr/bin:/sbin:/bin", "LANG=C.UTF-8")
PIP_OPTIONS = ("index-url", "extra-index-url", "trusted-host", "proxy", "timeout", "retries")
"""The options that a build takes from this machine. The others name files that the build cannot see."""
NAMESPACES = ("unshare", "--mount", "--pid", "--ipc", "--uts", "--mount-proc", "--kill-child")
"""Chroot isolation shares the machine's processes. In these namespaces, no process or mount outlives its command."""


def run(*argv: str | Path) -> str:
    """Return the output of a command that must succeed."""
    done = subprocess.run(argv, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout[-4000:] + done.stderr[-4000:]
    return done.stdout


def find_debian_mirror() -> str:
    """Return the URL from which this machine's APT installs Debian 12."""
    found = run("apt-get", "indextargets", "--format", "$(REPO_URI)", "Origin: Debian", f"Codename: {SUITE}").split()
    assert found, f"APT has no package list of Debian {SUITE}; add it to APT's sources, and run apt-get update"
    return found[0]


class Buildah:
    """Buildah, with all of its state in one folder."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        for name in ("lib", "networks", "tmp"):
            (folder / name).mkdir(exist_ok=True)
        (folder / "containers.conf").write_text(f'[network]\nnetwork_config_dir = "{folder / "networks"}"\n')

    def command(self, *words: str | Path, shm_size: str = DEFAULT_SHM_SIZE) -> list[str | Path]:
        """Return the command line of `buildah WORDS`."""
        script = (
            # No option moves Buildah's cache of digests out of /var/lib.
            f"mount --bind {shlex.quote(str(self.folder / 'lib'))} /var/lib",
            f"mount -t tmpfs -o size={shm_size} shm /dev/shm",
            # The shell remains process 1 and reaps orphans, like Docker's init.
            '"$@"',
            "exit",
        )
        variables = [
            "BUILDAH_ISOLATION=chroot",
            f"CONTAINERS_CONF={self.folder / 'containers.conf'}",
            f"TMPDIR={self.folder / 'tmp'}",
        ]
        storage = [f"--root={self.folder / 'storage'}", f"--runroot={self.folder / 'run'}", "--storage-driver=overlay"]
        return [*NAMESPACES, "sh", "-ec", "\n".join(script), "sh", "env", *variables, "buildah", *storage, *words]

    def run(self, *words: str | Path) -> str:
        return run(*self.command(*words))

    def create_container(self, image: str) -> str:
        return self.run("from", "--pull-never", image).strip()

    def run_image(self, *options: str, argv: Sequence[str], image: str = IMAGE) -> str:
        """Run a command in a new container that has no network, and return its output."""
        command = self.command("run", "--network=host", *options, self.create_container(image), "--", *argv)
        return run("unshare", "--net", *command)

    def read_config(self) -> dict[str, Any]:
        """Return the image's user, entry point and other defaults."""
        return json.loads(self.run("inspect", "--type=image", IMAGE))["OCIv1"]["config"]

    def bootstrap_debian(self) -> Path:
        """Install a minimal Debian with Python into a folder, and return it."""
        root = self.folder / "base"
        include = f"--include={','.join(BASE_PACKAGES)}"
        run(*NAMESPACES, "debootstrap", "--variant=minbase", include, SUITE, root, find_debian_mirror())
        return root

    def import_base(self, root: Path) -> None:
        """Turn a Debian file system into the stand-in for the Dockerfile's base image."""
        (root / "usr/local/bin/python").symlink_to("/usr/bin/python3")
        (root / "usr/lib/python3.11/EXTERNALLY-MANAGED").unlink()
        for package in root.glob("var/cache/apt/archives/*.deb"):
            package.unlink()
        container = self.create_container("scratch")
        self.run("add", container, root, "/")
        self.run("config", *(f"--env={variable}" for variable in BASE_VARIABLES), container)
        self.run("commit", "--rm", container, BASE)

    def build_image(self, *arguments: str, tag: str = IMAGE) -> str:
        """Build the Dockerfile with this machine's package index and certificate authorities. Return the log."""
        settings = read_settings(os.environ)
        config = configparser.RawConfigParser()
        config["global"] = {name: settings[name] for name in PIP_OPTIONS if name in settings}
        (self.folder / "pip.conf").touch(0o600)
        with (self.folder / "pip.conf").open("w") as file:
            config.write(file)
        secrets = [f"--secret=id=pip,src={self.folder / 'pip.conf'}"]
        if "cert" in settings:
            secrets.append(f"--secret=id=cert,src={os.path.expanduser(settings['cert'])}")
        options = ["--layers", "--pull-never", "--network=host", f"--from={BASE}", f"--tag={tag}", *arguments]
        return self.run("build", *options, *secrets, ROOT)


class Project:
    """The containers of docker-compose.yml, run from the built image in the namespaces of `network.switched`."""

    def __init__(self, buildah: Buildah, folder: Path, database: Path, variables: Mapping[str, str]) -> None:
        self.buildah = buildah
        self.folder = folder
        self.variables = variables
        self.volumes = {"home": folder / "volume", "database-socket": database}
        self.entry_point = buildah.read_config()["Entrypoint"]
        self.containers: dict[str, str] = {}
        self.running: dict[str, subprocess.Popen[bytes]] = {}
        # A new volume gets the owner, mode and content of the image's folder.
        copy = ["cp", "-a", "/muster", "/mnt/volume"]
        buildah.run_image("--user=root", f"--volume={folder}:/mnt", argv=copy)

    def execute(self, service: str, *argv: str) -> str:
        """Run a command like `docker compose exec`, but in a process namespace of its own. Return its output."""
        return run(*self._build_command(service, argv))

    def configure(self) -> None:
        run(*self._build_command("configure", self._read_arguments("configure")))

    def up(self, service: str) -> None:
        command = self._build_command(service, self._read_arguments(service))
        with (self.folder / f"{service}.log").open("ab") as log:
            self.running[service] = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def check_running(self) -> None:
        for service, process in self.running.items():
            assert process.poll() is None, f"{service} exited:\n{(self.folder / f'{service}.log').read_text()[-4000:]}"

    def find_main_process(self, service: str) -> psutil.Process:
        """Follow the oldest children through Buildah's processes. The container's init also has orphans."""
        process = psutil.Process(self.running[service].pid)
        while not process.name().startswith("python"):
            process = min(process.children(), key=psutil.Process.create_time)
        return process

    def stop(self) -> dict[str, int]:
        """Send SIGTERM to all containers at once, like `docker compose stop`, and return their exit codes."""
        for service in self.running:
            self.find_main_process(service).terminate()
        return {service: process.wait(120) for service, process in self.running.items()}

    def kill(self) -> None:
        for process in self.running.values():
            process.kill()
            process.wait()

    def _read_arguments(self, service: str) -> list[str]:
        return [*self.entry_point, *(interpolate(word, self.variables) for word in compose()[service]["command"])]

    def _build_command(self, service: str, argv: Sequence[str]) -> list[str | Path]:
        spec = compose()[service]
        if service not in self.containers:
            self.containers[service] = self.buildah.create_container(IMAGE)
            # Buildah 1.28 may prefer the image's anonymous volume to a named one at the same path.
            self.buildah.run("config", "--volume=/muster-", self.containers[service])
        options = ["--network=host", f"--hostname={service}"]
        options += [f"--user={spec['user']}"] if "user" in spec else []
        options += [f"--env={name}={value}" for name, value in spec.get("environment", {}).items()]
        mounts = (volume.split(":", 1) for volume in spec["volumes"])
        options += [f"--volume={self.volumes[name]}:{target}" for name, target in mounts if name in self.volumes]
        shm_size = spec.get("shm_size", DEFAULT_SHM_SIZE).removesuffix("b")
        command = self.buildah.command("run", *options, self.containers[service], "--", *argv, shm_size=shm_size)
        return ["ip", "netns", "exec", space_of(service), *command]
