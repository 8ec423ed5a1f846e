"""The record of the ranks that run on a node, from which their access to device files derives.

Devices get ACLs, so that teams can share one and the machine's other users keep their access. Control devices get ACLs
too, instead of teams joining the group that owns them. On Ascend nodes that group usually has id 1000, which can also
read a Helm pod's tokens.
"""

import errno
import os
import struct
import time
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from contextlib import AbstractContextManager, suppress
from pathlib import Path

from workers.data.cache import locked
from workers.isolation.config import NodeIsolation
from workers.isolation.drivers import CONTROL_DEVICES, NPUS
from workers.isolation.processes import TeamProcess, kill_processes, list_processes, measure_memory
from workers.isolation.sandbox import NAME_FILE, Sandbox, list_sandboxes

DEVICES = Path("/dev")
ACL = "system.posix_acl_access"
ACL_ENTRY = struct.Struct("<HHI")
NO_ID = 0xFFFFFFFF
# The kinds of ACL entries.
OWNER = 1
USER = 2
GROUP = 4
MASK = 16
OTHER = 32
IDLE_SECONDS = 660
"""A team's processes may outlive its last rank by this long, which exceeds the idle timeout of fork servers."""
MAX_UNASSIGNED_BYTES = 4 << 30


def lock_folder(folder: Path) -> AbstractContextManager[None]:
    """Return a lock that only root can open, and thus hold."""
    (folder / "lock").touch(0o600)
    return locked(folder / "lock")


def list_leases(box: Sandbox) -> dict[str, list[str]]:
    """Return the device files of each of the team's ranks, by its mark."""
    found = {}
    for path in box.folder.glob("*.lease"):
        with suppress(FileNotFoundError):
            found[path.stem] = path.read_text().split()
    return found


def add_lease(box: Sandbox, mark: str, devices: Collection[str]) -> None:
    """Record a rank, and give its team access to its devices."""
    with lock_folder(box.folder):
        (box.folder / f"{mark}.lease").write_text(" ".join(devices))
    _assign_devices(box.node)


def end_lease(box: Sandbox, mark: str) -> bool:
    """Kill a rank's processes, and release its files and devices. Return whether no process is left."""
    if not kill_processes(box, lambda other: other == mark):
        return False
    job, _, host = mark.rpartition("-")
    box.remove(f"scratch/{job}/{host}")
    for suffix in ("lease", "socket"):
        (box.folder / f"{mark}.{suffix}").unlink(missing_ok=True)
    with lock_folder(box.folder):  # the job's next rank may be starting
        if not any(other.startswith(f"{job}-") for other in list_leases(box)):
            box.remove(f"scratch/{job}")
            box.remove(f"scratch/workspaces/jobs/{job}")
    if box.node.options.cgroup:
        with suppress(OSError):  # it was never created, or the kernel has not released the processes yet
            Path(box.node.options.cgroup, mark).rmdir()
    _assign_devices(box.node)
    return True


def remove_device_entries(box: Sandbox) -> None:
    """Remove a temporary team from the devices' ACLs, in which its uid would otherwise stay until a reboot."""
    with lock_folder(Path(box.node.folder)):
        for file in (file for names in (*CONTROL_DEVICES, *CONTROL_DEVICES[NPUS]) for file in DEVICES.glob(names)):
            _set_access(file, {box.uid: None})


def end_all_leases(node: NodeIsolation) -> None:
    """Kill all processes of all teams, and remove their scratch files. Their caches of models stay."""
    for box in list_sandboxes(node):
        kill_processes(box, lambda mark: True)
        for mark in list_leases(box):
            end_lease(box, mark)
        box.remove("scratch")


def kill_unassigned(node: NodeIsolation) -> Iterator[str]:
    """Kill the processes that belong to no rank, if they use too much or their team is idle. Yield these teams."""
    for box in list_sandboxes(node):
        if leases := list_leases(box):
            os.utime(box.folder / NAME_FILE, follow_symlinks=False)
        unassigned = [process for process in list_processes(box) if process.mark not in leases]
        if unassigned and _exceeds_allowance(box, unassigned):
            marks = {process.mark for process in unassigned} - list_leases(box).keys()  # a rank may have started
            kill_processes(box, marks.__contains__)
            yield box.team


def _exceeds_allowance(box: Sandbox, unassigned: Collection[TeamProcess]) -> bool:
    """Return whether processes without a rank have outlived their team's activity, or use too much."""
    idle_seconds = time.time() - (box.folder / NAME_FILE).lstat().st_mtime
    tasks = sum(process.threads for process in unassigned)
    if idle_seconds > IDLE_SECONDS or tasks > box.node.options.rank_tasks:
        return True
    return measure_memory(unassigned, MAX_UNASSIGNED_BYTES) > MAX_UNASSIGNED_BYTES


def _assign_devices(node: NodeIsolation) -> None:
    """Admit each team to the devices of its ranks and to their driver's control devices, whichever group owns them."""
    with lock_folder(Path(node.folder)):
        held: defaultdict[int, set[str]] = defaultdict(set)
        for box in list_sandboxes(node):
            held[box.uid].update(*list_leases(box).values())
        for names, controls in CONTROL_DEVICES.items():
            files = {str(file) for file in DEVICES.glob(names)}
            for file in files:
                _set_access(Path(file), {uid: 0o6 if file in own else 0 for uid, own in held.items()})
            for control in (DEVICES / name for name in controls):
                if names == NPUS and control.exists():  # Ascend's driver reaches the NPUs through these files alone
                    _set_access(control, {uid: 0o6 if files & own else 0 for uid, own in held.items()})
                elif _is_restricted(control):
                    _set_access(control, {uid: 0o6 if files & own else None for uid, own in held.items()})


def _is_restricted(file: Path) -> bool:
    return file.exists() and file.stat().st_mode & 0o6 != 0o6


def _set_access(file: Path, rights: Mapping[int, int | None]) -> None:
    """Set the rights of some uids in a file's ACL, or remove them with None. They override the driver's group."""
    mode = file.stat().st_mode
    entries = {(OWNER, NO_ID): mode >> 6 & 7, (GROUP, NO_ID): mode >> 3 & 7, (OTHER, NO_ID): mode & 7}
    try:
        entries = {(kind, who): bits for kind, bits, who in ACL_ENTRY.iter_unpack(os.getxattr(file, ACL)[4:])}
    except OSError as error:
        if error.errno != errno.ENODATA:
            raise
    wanted = entries | {(USER, uid): bits for uid, bits in rights.items()} | {(MASK, NO_ID): 0o6}
    packed = (ACL_ENTRY.pack(kind, bits, who) for (kind, who), bits in sorted(wanted.items()) if bits is not None)
    os.setxattr(file, ACL, struct.pack("<I", 2) + b"".join(packed))
