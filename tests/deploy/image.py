"""Emulation of the containers of docker-compose.yml with local processes.

The image is a folder with the files and packages of the Dockerfile. Each container has its own network namespace,
resolves the others by name, and has a private home folder over the shared one.
"""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Mapping
from dataclasses import dataclass, field
from importlib.metadata import distribution
from pathlib import Path
from typing import Any

import yaml

from service.settings import ROOT
from tests.isolation.installation import find_public_python, publish
from tests.support.network import space_of

SHARED = ("storage", "user.token", "operator.token", "reader.token", "ray.token")


def compose() -> dict[str, Any]:
    """The services of docker-compose.yml."""
    found: dict[str, Any] = yaml.safe_load((ROOT / "docker-compose.yml").read_text())["services"]
    return found


def interpolate(text: str, variables: Mapping[str, str]) -> str:
    """Replace `${NAME:-default}`, as Compose does."""
    return re.sub(r"\$\{(\w+):-(\w+)\}", lambda found: variables.get(found[1], found[2]), text)


class Image:
    """The Dockerfile's result."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        lines = (ROOT / "Dockerfile").read_text()
        for source, target in re.findall(r"^COPY (?:--chmod\S+ )?(\S+) (\S+)$", lines, re.MULTILINE):
            if (ROOT / source).is_dir():
                shutil.copytree(ROOT / source, folder / target, dirs_exist_ok=True)
        (lock,) = re.findall(r"--compile-bytecode (\S+)$", lines, re.MULTILINE)
        subprocess.run([find_public_python(), "-m", "venv", "--without-pip", folder / "venv"], check=True)
        self.python = folder / "venv" / "bin" / "python"
        (place,) = (folder / "venv").glob("lib/*/site-packages")
        self.packages = publish(Path(sys.prefix), folder / "packages")
        bring_packages((ROOT / lock).read_text(), place, self.packages)

    def start(self, name: str, home: Path, argv: list[str], log: Path) -> subprocess.Popen[bytes]:
        """Run `muster WORDS` as the container of that name would."""
        plain = {name: os.environ[name] for name in ("PATH", "HOME") if name in os.environ}
        environment = plain | {"PYTHONPATH": str(self.folder), "MUSTER_HOME": str(home), "LANG": "C.UTF-8"}
        command: list[str | Path] = ["ip", "netns", "exec", space_of(name), self.python, "-m", "api.cli", *argv]
        with log.open("ab") as output:
            return subprocess.Popen(
                command, env=environment, stdout=output, stderr=output, cwd=self.folder, start_new_session=True
            )


def bring_packages(lock: str, place: Path, prefix: Path = Path(sys.prefix)) -> None:
    """Populate an environment with exactly the locked packages, as links to the test environment's 3 GB."""
    for name, version in re.findall(r"^([\w.-]+)(?:\[\w,]+)?==(\S+)", lock, re.MULTILINE):
        found = distribution(name)
        assert found.version == version, f"{name} is {found.version} here, and {version} in the lock"
        inner = [Path(file).parts[0] for file in found.files or () if ".." not in Path(file).parts]
        for part in {*inner} - {"__pycache__", "bin"}:
            link = place / part
            if not link.exists():
                link.symlink_to(prefix / found.locate_file(part).relative_to(sys.prefix))


@dataclass
class Containers:
    """The containers of one compose file over one shared home."""

    image: Image
    folder: Path
    database: str
    """The database that replaces the PostgreSQL container."""
    names: tuple[str, ...]
    """Additional host names of the API."""
    running: dict[str, subprocess.Popen[bytes]] = field(default_factory=dict)

    @property
    def home(self) -> Path:
        return self.folder / "home"

    def configure(self) -> None:
        """Run the `configure` service, which must succeed before the others start."""
        argv: list[str] = compose()["configure"]["command"]
        argv = [f"--database={self.database}" if word.startswith("--database=") else word for word in argv]
        argv = [interpolate(word, {}) for word in argv]
        argv += [f"--share={self.folder}", f"--share={self.image.packages}", f"--local={self.folder}"]
        argv += [f"--name={name}" for name in self.names]
        done = self.image.start("configure", self.home, argv, self.folder / "configure.log")
        assert done.wait(60) == 0, (self.folder / "configure.log").read_text()

    def up(self, service: str, name: str = "") -> None:
        """Start a service, on a machine of its own."""
        name = name or service
        machine = self.folder / name
        machine.mkdir()
        (self.home / "storage").mkdir(exist_ok=True)
        for shared in SHARED:
            (machine / shared).symlink_to(self.home / shared)
        # Each real machine has its own folder at this path, so the emulated ones need distinct paths.
        known = json.loads((self.home / "settings.json").read_text())
        (machine / "settings.json").write_text(json.dumps(known | {"home": str(machine)}))
        log = self.folder / f"{name}.log"
        self.running[name] = self.image.start(name, machine, compose()[service]["command"], log)

    def down(self) -> None:
        """Stop all containers, the Ray head last."""
        for process in reversed(self.running.values()):
            process.send_signal(signal.SIGTERM)
            process.wait(60)
