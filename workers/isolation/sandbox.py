"""A team's account and folders on a node, and the command that runs a program as that team.

Root owns FOLDER/TAG, which only the team can enter. The team owns FOLDER/TAG/files.
"""

import fcntl
import hashlib
import json
import logging
import os
import pwd
import stat
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path

from workers.common import entry_points
from workers.common.errors import CannotIsolate
from workers.common.messages.reason import Reason
from workers.common.wire.forks import FIXED
from workers.common.wire.hub_access import read_hub_access
from workers.isolation import enter
from workers.isolation.config import NodeIsolation
from workers.isolation.drivers import list_driver_groups, list_driver_paths

log = logging.getLogger(__name__)
IDS = range(0x7000_0000, 0x7FF0_0000)
"""Above the ranges of accounts and containers, and below 2^31 (https://systemd.io/UIDS-GIDS)."""
SYSTEM_PATHS = "/usr", "/lib", "/lib64", "/bin", "/sbin", "/etc", "/etc/resolv.conf", "/sys"
WRITABLE_PATHS = "/dev", "/proc", "/tmp"
"""MindSpore's dataset workers create files in /tmp, whatever TMPDIR is."""
INHERITED = "PATH", "LANG", "LC_ALL", "TZ", "LD_LIBRARY_PATH"
HUB_SETTINGS = "HF_ENDPOINT", "HF_HUB_OFFLINE", "HF_HUB_DISABLE_XET", "HF_HUB_DOWNLOAD_TIMEOUT", "HF_HUB_ETAG_TIMEOUT"
USER_DATABASE_VARIABLE = "MUSTER_TEAM_PASSWD"
"""The passwd file that gets an entry for each unmapped team. The Helm chart sets it, because a pod's is disposable."""
NAME_FILE = "team"
"""A link to the team's name. Its modification time is that of the team's last activity."""


@dataclass(frozen=True, slots=True)
class Sandbox:
    """One team on this node."""

    node: NodeIsolation
    team: str
    tag: int
    """A group that all of the team's processes have, and cannot drop. A mapped account's other processes lack it."""
    uid: int
    gid: int
    groups: tuple[int, ...]

    @property
    def folder(self) -> Path:
        """Root's files about the team."""
        return Path(self.node.folder, str(self.tag))

    @property
    def files(self) -> Path:
        """The team's home directory, with its caches and scratch files."""
        return self.folder / "files"

    def build_environment(self, outer: Mapping[str, str]) -> dict[str, str]:
        """Return the variables of a team's process, without the node's credentials and private caches."""
        hub = read_hub_access(outer)
        kept = {name: outer[name] for name in (*INHERITED, *HUB_SETTINGS) if name in outer}
        kept |= {name: value for name, value in hub.variables.items() if not name.startswith(("HF_", "XDG_"))}
        is_shared = any(map(hub.cache.is_relative_to, self.node.options.shared))
        cache = hub.cache if is_shared else self.files / ".cache/huggingface/hub"
        return kept | FIXED | {"HOME": str(self.files), "USER": self.team, "HF_HUB_CACHE": str(cache)}

    def wrap_python(self, arguments: Sequence[str], environ: Mapping[str, str]) -> list[str]:
        """Return a command that runs Muster's Python as the team. It starts as root, so no job may set `environ`."""
        words = (word.removeprefix("file://") for value in environ.values() for word in value.split())
        named = {path for word in words for path in word.split(":")} | {*list_driver_paths(environ)}
        # The team could replace a path in its own folder with a link.
        named = {path for path in named if path.startswith("/") and not path.startswith(("//", str(self.files)))}
        packages = [path for path in sys.path if path.endswith("-packages")]
        rules = {
            "uid": self.uid,
            "gid": self.gid,
            "groups": self.groups,
            "landlock": self.node.options.landlock and enter.find_landlock_version(),
            "readable": [*SYSTEM_PATHS, sys.prefix, sys.base_prefix, *packages, *sorted(named)],
            "writable": [str(self.folder), *WRITABLE_PATHS, *self.node.options.shared],
        }
        launcher = [sys.executable, "-I", "-S", str(entry_points.ENTER_SANDBOX.file), json.dumps(rules)]
        return [*launcher, sys.executable, "-s", *arguments]

    def run_on(self, command: Sequence[str], path: str) -> str:
        """Run `rm` or `du` as root on a path in the team's files, without following links. Return the output."""
        *parents, name = path.split("/")
        with ExitStack() as stack, suppress(FileNotFoundError, NotADirectoryError):
            folder = None
            for part in (str(self.files), *parents):
                folder = os.open(part, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=folder)
                stack.callback(os.close, folder)
            return subprocess.run(
                [*command, "--", name],
                cwd=f"/proc/self/fd/{folder}",
                stdout=subprocess.PIPE,
                stderr=subprocess.DEVNULL,
                text=True,
                check=False,
            ).stdout
        return ""

    def remove(self, path: str) -> None:
        """Remove a tree of the team's files. Unlike shutil.rmtree, `rm` handles any depth."""
        self.run_on(["rm", "-rf", "--one-file-system"], path)

    def measure(self, path: str) -> int:
        """Return the bytes that a tree of the team's files takes on disk."""
        return 1024 * int(self.run_on(["du", "-skx"], path).partition("\t")[0] or 0)


def find_sandbox(node: NodeIsolation, team: str) -> Sandbox:
    """Return a team's ids. They derive from its name, so that no registry is needed. Raises CannotIsolate."""
    account = node.options.accounts.get(team, "")
    digest = hashlib.sha256(f"{node.folder} {team} {account}".encode()).digest()
    tag = IDS[int.from_bytes(digest) % len(IDS)]
    groups = [tag, *list_driver_groups()]
    if not account:
        return Sandbox(node, team, tag, tag, tag, tuple(groups))
    try:
        entry = pwd.getpwnam(account)
    except KeyError:
        raise CannotIsolate(Reason.of("isolation_no_account", team=team, name=account)) from None
    groups += os.getgrouplist(account, entry.pw_gid)
    if 0 in (entry.pw_uid, *groups):
        raise CannotIsolate(Reason.of("isolation_root_account", team=team, name=account))
    return Sandbox(node, team, tag, entry.pw_uid, entry.pw_gid, tuple(groups))


def open_sandbox(node: NodeIsolation, team: str) -> Sandbox:
    """Return a team's sandbox, and create its folders if necessary. Raises CannotIsolate."""
    box = find_sandbox(node, team)
    claim_folder(Path(node.folder), 0o711)
    for folder, uid, gid, mode in ((box.folder, 0, box.tag, 0o750), (box.files, box.uid, box.gid, 0o700)):
        folder.mkdir(0o700, exist_ok=True)
        os.chown(folder, uid, gid)
        folder.chmod(mode)
    name = box.folder / NAME_FILE
    with suppress(FileExistsError):
        name.symlink_to(team)  # atomic, unlike a write
    owner = os.readlink(name)
    if owner != team:
        raise CannotIsolate(Reason.of("isolation_same_uid", team=team, other=owner))
    os.utime(name, follow_symlinks=False)
    is_unmapped = box.uid == box.tag
    if is_unmapped and (passwd := os.environ.get(USER_DATABASE_VARIABLE)):
        _add_passwd_entry(box, passwd)
    return box


def _add_passwd_entry(box: Sandbox, path: str) -> None:
    """List a team's uid, which HCCL looks up. Nobody can log in with the entry."""
    entry = f"muster-{box.uid}:*:{box.uid}:{box.gid}::{box.files}:/usr/sbin/nologin\n"
    try:
        with open(path, "a+", errors="replace") as file:
            fcntl.flock(file, fcntl.LOCK_EX)  # the hosts of a job start together
            file.seek(0)
            text = file.read()
            if entry not in text:
                file.write(entry if text.endswith("\n") else f"\n{entry}")
    except OSError as error:  # as on a read-only root file system; only HCCL needs the entry
        log.warning("cannot add team %s to %s, so its jobs cannot use HCCL: %s", box.team, path, error)


def list_sandboxes(node: NodeIsolation) -> list[Sandbox]:
    """Return the teams that have used this node, with the ids that they had then."""
    found = []
    for name in Path(node.folder).glob("*/files"):
        with suppress(FileNotFoundError):  # it is being created
            team = os.readlink(name.with_name(NAME_FILE))
            tag = int(name.parent.name)
            found.append(Sandbox(node, team, tag, name.stat().st_uid, name.stat().st_gid, (tag,)))
    return found


def claim_folder(path: Path, mode: int = 0o700) -> None:
    """Create a folder that belongs to root, in a place where others may have been first. Raises CannotIsolate."""
    path.mkdir(mode, parents=True, exist_ok=True)
    status = path.lstat()
    if status.st_uid != 0 or not stat.S_ISDIR(status.st_mode):
        raise CannotIsolate(Reason.of("isolation_foreign_folder", folder=path))
    path.chmod(mode)
