"""The checks that a machine can isolate teams, which precede the start of its node or API."""

import os
import re
import shutil
import stat
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import urlsplit

from service.errors import Unsupported
from service.install.home import create_home
from service.install.secret_files import FILES
from service.settings import ROOT, Settings
from workers.common.errors import CannotIsolate
from workers.common.storage.config import CONFIG_FILE, load_config
from workers.isolation import leases
from workers.isolation.config import NodeIsolation
from workers.isolation.drivers import NPUS
from workers.isolation.enter import find_landlock_version
from workers.isolation.limits import enable_controllers
from workers.isolation.sandbox import Sandbox, claim_folder, find_sandbox

CAPABILITIES = {"CHOWN": 0, "DAC_OVERRIDE": 1, "FOWNER": 3, "KILL": 5, "SETGID": 6, "SETUID": 7}
PROBE = """
import os, sys, psutil, workers.isolation
folder, code, *secrets = sys.argv[1:]
os.chdir(folder)
for path in secrets:
    if os.access(path, os.R_OK):
        print(f"read {path}")
for path in (code, os.path.dirname(psutil.__path__[0]), sys.base_prefix):
    if os.access(path, os.W_OK):
        print(f"change {path}")
"""


def check_isolation(settings: Settings, *, runs_ranks: bool = True) -> None:
    """Raise Unsupported if the settings ask for isolation that this machine cannot provide."""
    if (node := settings.node_isolation) is None:
        return
    try:
        _check_privileges()
        create_home(settings.home)
        claim_folder(Path(node.folder), 0o711)
        boxes = [find_sandbox(node, team) for team in ("", *node.options.accounts)]
        if len({box.uid for box in boxes}) < len(boxes):
            raise CannotIsolate("two teams are mapped to one uid; give each team its own --team-account")
        for box in boxes:
            _probe(box, settings)
        if node.options.cgroup and runs_ranks:
            enable_controllers(Path(node.options.cgroup))
    except (CannotIsolate, OSError) as error:
        raise Unsupported(f"cannot isolate teams: {error}") from error


def describe_isolation(node: NodeIsolation) -> str:
    """Return the mechanisms that this machine uses."""
    absent = "no Landlock, which needs Linux 5.19 with that security module" if node.options.landlock else "no Landlock"
    version = node.options.landlock and find_landlock_version()
    limits = f"the cgroup {node.options.cgroup}" if node.options.cgroup else "sampling"
    landlock = f"Landlock ABI {version}" if version else absent
    return f"one uid per team; {landlock}; limits by {limits}"


def describe_npu_limit() -> str:
    """Return the boundary that Ascend's driver lacks on a node with several NPUs, or ""."""
    count = len(list(leases.DEVICES.glob(NPUS)))
    if count < 2:
        return ""
    return (
        f"Ascend's driver cannot restrict a team to some of this node's {count} NPUs: each rank uses only its own, "
        "but a team with a rank on one can open all; to separate teams, run a container for each NPU"
    )


def list_isolation_warnings(settings: Settings) -> Iterator[str]:
    """Yield what isolation leaves open on this machine, and the settings that the operator must complete."""
    if settings.isolation is None:
        return
    if limit := describe_npu_limit():
        yield limit
    s3 = load_config(settings.home / CONFIG_FILE)
    if s3 is not None and s3.instance_credentials:
        yield "jobs can get this machine's storage role from the metadata service, unless a firewall limits it to root"
    if settings.database and not urlsplit(settings.database).password:
        yield "the database URL has no password; make sure that PostgreSQL does not trust connections from the nodes"
    for path in settings.isolation.shared:
        if not os.path.exists(path):
            yield f"--share {path} does not exist on this machine"


def protect_node_folders(settings: Settings) -> None:
    """Deny the teams access to the scratch directory, and to Ray's directory, whose Unix sockets need no token."""
    if settings.isolation is not None:
        for folder in (settings.scratch, settings.ray_folder.parent):
            if folder.exists() and folder.lstat().st_uid:  # left by the service's former user
                shutil.rmtree(folder, ignore_errors=True)
            claim_folder(folder)


def _check_privileges() -> None:
    if os.geteuid():
        raise CannotIsolate(f"Muster runs as uid {os.geteuid()}; start it as root, which can switch to a team's uid")
    held = int(re.findall(r"CapEff:\s*(\w+)", Path("/proc/self/status").read_text())[0], 16)
    if missing := [name for name, bit in CAPABILITIES.items() if not held >> bit & 1]:
        raise CannotIsolate(f"this container lacks the capabilities {', '.join(missing)}; add them")


def _probe(box: Sandbox, settings: Settings) -> None:
    """Start Python as a team, and check its file permissions, which must suffice without Landlock."""
    private = [settings.home, *(settings.home / name for name in FILES), settings.tls_key or settings.tls_cert]
    arguments = ["-c", PROBE, box.node.folder, str(ROOT), *(str(path.resolve()) for path in private if path)]
    environ = box.build_environment(os.environ)
    who = f"team {box.team}" if box.team else "teams"
    done = subprocess.run(
        box.wrap_python(arguments, environ), cwd="/", env=environ, capture_output=True, text=True, check=False
    )
    if done.returncode:
        needed = (Path(path).resolve() for path in (sys.base_prefix, sys.prefix, ROOT, box.node.folder))
        closed = [each for path in needed for each in (path, *path.parents) if not each.stat().st_mode & stat.S_IXOTH]
        why = f"other users cannot enter {closed[0]}" if closed else done.stderr.strip().rpartition("\n")[2]
        raise CannotIsolate(
            f"{who} cannot run Muster's Python as uid {box.uid} ({why}); "
            "install Python and Muster where all users can read them, such as in /opt"
        )
    if done.stdout:
        raise CannotIsolate(f"{who} could {', '.join(done.stdout.splitlines())}; restrict the permissions")
