"""A temporary installation whose Python and code all users can read, as isolation requires."""

import os
import subprocess
import sys
import sysconfig
import tempfile
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from api.client import Client
from service.install.isolation import CAPABILITIES
from service.settings import ROOT, load_settings
from tests.support.service_fixture import Muster
from workers.isolation.sandbox import find_sandbox

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="switching to a team's uid needs root")


def is_public(path):
    return all(each.stat().st_mode & 1 for each in (path.resolve(), *path.resolve().parents))


@contextmanager
def public_folder():
    with tempfile.TemporaryDirectory(prefix="m-", dir="/var/tmp") as name:
        Path(name).chmod(0o755)
        yield Path(name)


def publish(source, target):
    """Return a folder, or a copy if it is below a private one, such as root's home directory."""
    if is_public(source):
        return source
    links = ["-l"] if source.stat().st_dev == target.parent.stat().st_dev else []
    subprocess.run(["cp", "-a", *links, source.resolve(), target], check=True)
    return target


def find_public_python():
    """Return this interpreter's base, or else the system's of the same version."""
    name = f"python{sysconfig.get_python_version()}"
    return Path(sys.base_prefix if is_public(Path(sys.base_prefix)) else "/usr", "bin", name)


def create_environment(folder):
    """Return an interpreter with this one's packages, and the folder of Muster's code."""
    subprocess.run([find_public_python(), "-m", "venv", "--without-pip", folder / "venv"], check=True)
    own = publish(Path(sys.prefix), folder / "packages")
    [site] = folder.glob("venv/lib/*/site-packages")
    site.rmdir()
    site.symlink_to(own / site.relative_to(folder / "venv"))
    for tool in ("uv", "py-spy"):
        subprocess.run(["cp", own / "bin" / tool, folder / "venv/bin"], check=True)
    (code := folder / "code").mkdir()
    subprocess.run(["cp", "-a", "api", "service", "workers", "muster", "examples", code], cwd=ROOT, check=True)
    return folder / "venv/bin/python", code


@dataclass
class Installation:
    python: Path
    code: Path
    folder: Path
    variables: dict = field(default_factory=dict)

    @property
    def home(self):
        return self.folder / "home"

    def cli(self, *words):
        environ = os.environ | self.variables | {"MUSTER_HOME": str(self.home), "PYTHONPATH": str(self.code)}
        # The capabilities that the Helm chart grants.
        limit = ["setpriv", "--bounding-set=-all" + "".join(f",+{name.lower()}" for name in CAPABILITIES)]
        command = [*limit, self.python, "-m", "api.cli", *map(str, words)]
        return subprocess.run(
            command, env=environ | {"COLUMNS": "400"}, cwd=self.folder, text=True, capture_output=True
        )

    @contextmanager
    def running(self, *options):
        try:
            done = self.cli("up", "--cpus", "6", "--local", self.folder, *options)
            assert done.returncode == 0, done.stderr
            with Client.of_home(self.home) as client:
                yield Muster(self.home, client)
        finally:
            if (self.home / "settings.json").exists():  # otherwise nothing has started
                self.cli("down")

    def locate_scratch(self, team):
        settings = load_settings(self.home)
        return find_sandbox(settings.node_isolation, team).files / "scratch" if settings.isolation else settings.scratch
