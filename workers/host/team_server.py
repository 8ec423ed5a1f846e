"""The start of an unprivileged host by its team's fork server (workers/tools/team_host.py).

All of a team's processes descend from that server. They thus share one Landlock domain, which shared memory needs.
"""

import os
import socket
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path

from workers.common import entry_points
from workers.common.errors import ForkFailed
from workers.common.messages.reason import Reason
from workers.common.storage.gateway import shorten_address
from workers.common.wire.devices import SIMULATION_VARIABLE, VISIBLE_VARIABLES, DeviceKind
from workers.common.wire.forks import MARK, MARK_PADDING, SOCKET, Fork
from workers.common.wire.protocol import encode
from workers.data.cache import FOLDER_VARIABLE
from workers.host import forking
from workers.host.cann import CACHE_VARIABLE
from workers.host.devices import identify_device, list_device_files
from workers.host.environment import ACCELERATOR_SETTINGS, ALLOWED, ALLOWED_PREFIXES, environment, python_path
from workers.host.output import Output
from workers.host.packages.pip_config import read_settings
from workers.isolation import leases
from workers.isolation.config import NodeIsolation
from workers.isolation.drivers import NPUS
from workers.isolation.sandbox import Sandbox, open_sandbox

PRIVATE_FOLDERS = (
    "TMPDIR",
    FOLDER_VARIABLE,
    "ASCEND_CACHE_PATH",
    "ASCEND_WORK_PATH",
    "ASCEND_PROCESS_LOG_PATH",
    "UV_CACHE_DIR",
    "PIP_CACHE_DIR",
    "PIP_CONFIG_FILE",
)
"""The service's own paths. A team has its equivalents in its home directory."""
TIMEOUT_SECONDS = 120.0


def find_device_access(kind: DeviceKind, outer: Mapping[str, str]) -> tuple[set[str], dict[str, str]]:
    """Return the device files that a host's team needs, and the visibility variable with which it finds its device.

    Ascend's driver needs the files of all NPUs, also to keep their numbers; see docs/decisions/clusters.md.
    """
    if kind == "cpu" or (visible := outer.get(VISIBLE_VARIABLES[kind])) is None:
        return set(), {}
    if kind == "npu":
        return set(map(str, leases.DEVICES.glob(NPUS))), {VISIBLE_VARIABLES[kind]: visible}
    return list_device_files(visible, leases.DEVICES, kind), {VISIBLE_VARIABLES[kind]: identify_device(kind, visible)}


def run_as_team(
    node: NodeIsolation, team: str, kind: DeviceKind, device: str, arguments: Sequence[str], timeout: float
) -> subprocess.CompletedProcess[str]:
    """Run Muster's Python with the access and the variables of a rank on a device, as a temporary team, for a check."""
    box = open_sandbox(node, team)
    mark = f"check-h{os.getpid()}"
    files, variables = find_device_access(kind, {VISIBLE_VARIABLES.get(kind, ""): device})
    environ = _build_environment(box, os.environ)
    inner = environment(environ | variables, {}, mark, kind) | {CACHE_VARIABLE: str(box.files)}
    leases.add_lease(box, mark, files)
    try:
        command = box.wrap_python(arguments, environ)
        return subprocess.run(
            command, cwd=box.files, env=inner, capture_output=True, text=True, timeout=timeout, check=False
        )
    finally:
        leases.end_lease(box, mark)
        leases.remove_device_entries(box)


def fork_team_host(box: Sandbox, mark: str, variables: Mapping[str, str]) -> tuple[socket.socket, socket.socket]:
    """Return the channel to a new host, and the server connection whose closing kills it. Raises ForkFailed."""
    environ = _build_environment(box, os.environ)
    place = forking.get_server_folder(forking.ForkServers(box.folder), environ)
    request = encode(Fork(f"{MARK}={mark}", str(place), {**variables, MARK: mark}, 0, os.getpid()))
    for _ in range(forking.ATTEMPTS):
        server = forking.connect(place) or _start_server(box, place, environ)
        server.settimeout(TIMEOUT_SECONDS)
        root_end, team_end = socket.socketpair()
        with team_end, (place / forking.LOG).open("ab") as log:
            try:
                socket.send_fds(server, [request], (team_end.fileno(), log.fileno()))
                if server.recv(16):  # a process id, which is not to be trusted
                    return root_end, server
            except (ConnectionError, TimeoutError):
                (place / SOCKET).unlink(missing_ok=True)
        root_end.close()
        server.close()
    raise ForkFailed(Reason.of("fork_server_failed", why=Output(place / forking.LOG).tail()))


def _build_environment(box: Sandbox, outer: Mapping[str, str]) -> dict[str, str]:
    """Return the node's settings for ranks and for package installation. The team cannot read root's pip.conf."""
    names = (*ALLOWED, *ACCELERATOR_SETTINGS, SIMULATION_VARIABLE)
    prefixes = (*ALLOWED_PREFIXES, "UV_")
    kept = {name: value for name, value in outer.items() if name in names or name.startswith(prefixes)}
    try:
        kept |= {f"PIP_{name.upper().replace('-', '_')}": value for name, value in read_settings(outer).items()}
    except ValueError as error:
        raise ForkFailed(Reason.of("fork_server_failed", why=error)) from error
    kept = {name: value for name, value in kept.items() if name not in PRIVATE_FOLDERS}
    kept["ASCEND_PROCESS_LOG_PATH"] = str(box.files / "ascend/log")  # CANN's default is in the passwd entry's home
    return kept | box.build_environment(outer) | python_path(outer, {}) | {MARK_PADDING: "-" * forking.MAX_MARK_LENGTH}


def _start_server(box: Sandbox, place: Path, environ: Mapping[str, str]) -> socket.socket:
    """Start a team's fork server. Root binds its socket, so that the team cannot redirect it to another team's."""
    place.mkdir(exist_ok=True)
    place.chmod(0o755)
    with leases.lock_folder(place), socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        if (other := forking.connect(place)) is not None:
            return other
        (place / SOCKET).unlink(missing_ok=True)
        with shorten_address(place / SOCKET) as address:
            listener.bind(address)
        listener.listen(1024)
        command = box.wrap_python(["-m", entry_points.TEAM_HOST.module, "serve", str(listener.fileno())], environ)
        with (place / forking.LOG).open("wb") as log:
            # The shell exits at once, because Ray kills the children of a host that ends.
            subprocess.run(
                ["/bin/sh", "-c", '"$@" &', "sh", *command],
                cwd=place,
                env=environ,
                stdout=log,
                stderr=log,
                pass_fds=[listener.fileno()],
                process_group=0,
                check=True,
            )
        server = forking.connect(place)
    assert server is not None, "the socket was listening"
    return server
