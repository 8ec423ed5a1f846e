"""The files of the accelerators' drivers and of CANN that a team's ranks need.

File permissions cannot separate the NPUs of a node, by these rules of Ascend's driver for the 910B (`pbl/uda` in
gitcode.com/cann/driver). The emulator follows the first three.

- In a container, the library opens every `/dev/davinciN`, and fails at the first refusal (`uda_dev_access`).
- On a host, a process that cannot write some of the files gets the others numbered from 0 (`uda_setup_ns_node`). A
  rank's number would depend on its team's other ranks.
- A forked child gets the whole node's numbers again (`uda_find_ns_node`), so any job could still reach every NPU.
- An NPU belongs to the first unprivileged mount namespace that opens it (`uda_occupy_dev_by_ns`). A private `/dev` for
  each rank would conflict with the node's own container.
"""

import errno
import grp
import os
import re
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from workers.common.messages.reason import Reason

NPUS = "davinci[0-9]*"
GPUS = "nvidia[0-9]*"
CONTROL_DEVICES = {
    NPUS: ("davinci_manager", "devmm_svm", "hisi_hdc"),
    GPUS: ("nvidiactl", "nvidia-uvm", "nvidia-uvm-tools"),
}
"""The files in /dev that every user of an accelerator opens, by the glob of the accelerators' own files."""
DRIVER_GROUP = "HwHiAiUser"
"""Ascend's installer may restrict the driver's libraries to this group."""
INSTALL_RECORD = Path("/etc/ascend_install.info")
LOG_SETTINGS = "/var/log/npu/conf"


def explain_refused_npu(folder: Path) -> Reason | None:
    """Return why this process cannot open one of the NPUs' files, as the driver needs it to.

    In a container, the driver would not start. On a host, it would renumber the others, and give a rank the wrong NPU.
    """
    for file in sorted(folder.glob(NPUS)):
        try:
            os.close(os.open(file, os.O_RDWR))
        except OSError as error:
            if error.errno == errno.EACCES:
                return Reason.of("isolation_npu_denied", file=file)
            if error.errno == errno.EBUSY:
                return Reason.of("isolation_npu_occupied", file=file)
            # Other errors, such as a device cgroup's, also hide the NPU from root, so the numbers agree.
    return None


def list_driver_groups() -> list[int]:
    """Return the driver's group, unless this process is a member, whose secrets the group may then read.

    In a Helm pod, the usual id of that group is also the `fsGroup` of the mounted tokens. Device files need no group,
    because they get ACLs (leases.py).
    """
    try:
        gid = grp.getgrnam(DRIVER_GROUP).gr_gid
    except KeyError:  # no Ascend driver is installed
        return []
    return [] if gid in (0, os.getegid(), *os.getgroups()) else [gid]


def list_driver_paths(environ: Mapping[str, str]) -> list[str]:
    """Return the folders that CANN reads although no variable names them.

    Landlock checks a link's target, and the entries of a toolkit's `latest` folder link to a sibling folder.
    """
    if not (home := environ.get("ASCEND_HOME_PATH")):
        return []
    paths = [LOG_SETTINGS]
    with suppress(OSError):  # the variable is wrong, which the rank reports
        parent = Path(os.path.realpath(home)).parent
        targets = [Path(os.path.realpath(entry)) for entry in Path(home).iterdir()]
        paths += {str(folder) for target in targets for folder in target.parents if folder.parent == parent != folder}
    with suppress(OSError):  # a container may lack it
        roots = re.findall(r"^Driver_Install_Path_Param=(/.*)", INSTALL_RECORD.read_text(errors="replace"), re.M | re.I)
        paths += [f"{root.strip()}/driver" for root in roots]
    return paths
