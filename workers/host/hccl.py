"""A node's identity and software versions, which tie a pass of `muster doctor`'s HCCL checks to what was checked."""

import hashlib
import os
import pwd
import socket
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from importlib import metadata
from pathlib import Path

from msgspec.structs import replace

from workers.common.storage.artifacts.hccl_records import read_records
from workers.common.storage.config import CONFIG_VARIABLE
from workers.common.wire.devices import DeviceStatus, is_simulated, read_cann_version
from workers.common.wire.hccl import TRANSPORT_VERSION, HcclDecision, HcclStatus, decide_hccl
from workers.common.wire.protocol import Work

MACHINE_VARIABLE = "MUSTER_MACHINE_NAME"
"""The name of the physical machine, for a node in a container, whose host name changes when it is replaced."""
MACHINE_ID = Path("/etc/machine-id")
LIBRARIES = "libhccl.so", "libhcomm.so"
"""They are identified by their content, because HCCL's package can be replaced without the toolkit."""
PRINT_MINDSPORE = "from importlib.metadata import version; print(version('mindspore'))"
PYTHON_TIMEOUT_SECONDS = 60.0
UNKNOWN = "unknown"


def identify_machine(environ: Mapping[str, str]) -> str:
    """Return the name of this machine's records. Host names alone repeat, as `localhost` does."""
    if name := environ.get(MACHINE_VARIABLE):
        return name
    with suppress(OSError):  # most containers have none
        if machine_id := MACHINE_ID.read_bytes().strip():
            return f"{socket.gethostname()}-{hashlib.sha256(machine_id).hexdigest()[:8]}"
    return socket.gethostname()


def may_use_hccl(work: Work) -> bool:
    """Return whether a rank may need its node's HCCL status."""
    return work.device == "npu" and work.transport != "host" and not work.script and not is_simulated(os.environ)


def read_node_status(devices: Sequence[DeviceStatus]) -> HcclStatus:
    """Return this node's records, chip and driver. Under isolation, only the privileged half of a host can."""
    status = read_records(_find_home(os.environ), identify_machine(os.environ))
    known = [device for device in devices if device.kind == "npu" and device.model]
    models = "+".join(sorted({device.model for device in known}))
    drivers = "+".join(sorted({device.driver for device in known}))
    return replace(status, software={"chip": models or UNKNOWN, "driver": drivers or UNKNOWN})


def add_libraries(status: HcclStatus, environ: Mapping[str, str], python: str | None = None) -> HcclStatus:
    """Add the versions that a process with this environment loads. `python` defaults to this process's packages."""
    versions = {
        "CANN": read_cann_version(environ),
        "HCCL": _digest_libraries(environ),
        "MindSpore": _read_mindspore_version(environ, python),
        "transport": str(TRANSPORT_VERSION),
    }
    return replace(status, software=status.software | versions)


def decide_for_node(devices: Sequence[DeviceStatus]) -> HcclDecision:
    """Return where a job with Muster's own Python environment may use HCCL."""
    return decide_hccl(add_libraries(read_node_status(devices), os.environ))


def set_hccl_scope(work: Work, environ: Mapping[str, str], python: str) -> Work:
    """Complete `work.hccl` for a rank of this process's user, and decide `work.hccl_scope`."""
    if not may_use_hccl(work):
        return work
    is_own_python = python == sys.executable and not work.environment.get("PYTHONPATH")
    status = add_libraries(work.hccl, environ, None if is_own_python else python)
    try:
        pwd.getpwuid(os.getuid())
    except KeyError:
        status = replace(status, unlisted_uid=os.getuid())
    return replace(work, hccl=status, hccl_scope=decide_hccl(status).scope)


def _find_home(environ: Mapping[str, str]) -> Path:
    """Return the home directory of the service that this process belongs to, or else the user's."""
    if config := environ.get(CONFIG_VARIABLE):
        return Path(config).parent
    return Path(environ.get("MUSTER_HOME") or os.path.expanduser("~/.muster"))


def _digest_libraries(environ: Mapping[str, str]) -> str:
    folders = [Path(folder) for folder in environ.get("LD_LIBRARY_PATH", "").split(":") if folder]
    digests = []
    for name in LIBRARIES:
        for folder in folders:
            with suppress(OSError):  # the loader also tries the next folder
                stat = (folder / name).stat()
                digests.append(_digest_file(folder / name, (stat.st_size, stat.st_ctime_ns)))
                break
    return "+".join(digests) or UNKNOWN


@lru_cache(maxsize=8)
def _digest_file(path: Path, version: tuple[int, int]) -> str:
    """`version` makes the cache miss after an upgrade."""
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()[:12]


def _read_mindspore_version(environ: Mapping[str, str], python: str | None) -> str:
    try:
        if python is None:
            return metadata.version("mindspore")
        command = [python, "-P", "-c", PRINT_MINDSPORE]
        output = subprocess.check_output(
            command, env=environ, stderr=subprocess.DEVNULL, timeout=PYTHON_TIMEOUT_SECONDS
        )
        return output.decode(errors="replace").strip()
    except (metadata.PackageNotFoundError, subprocess.SubprocessError, OSError):  # the rank's start reports the cause
        return UNKNOWN
