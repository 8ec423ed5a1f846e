"""A `ray start` wrapper that launches only the processes Muster needs.

`python -m service.cluster.node ARGUMENTS` accepts the arguments of `ray start`.
"""

import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from service.cluster.labels import detect_labels
from service.cluster.ray_import import defer_unused_libraries
from service.labels import VARIABLE, format_labels, parse_labels
from workers.common import entry_points
from workers.common.storage.disks import replace_output_streams

with defer_unused_libraries():
    from ray._private import ray_constants, services
    from ray._private.node import Node
    from ray._private.utils import get_num_cpus
    from ray._raylet import persist_port  # type: ignore[attr-defined]

UNUSED = (
    "ray.serve.scripts",
    "ray.dashboard.modules.job.cli",
    "ray.util.state.state_cli",
    "ray.dashboard.optional_deps",
    "grpc",
)
"""Optional `ray` subcommands, and the dependencies of the dashboard and of Ray Client, which a minimal Ray lacks.

Their imports dominate the startup time of `ray start`, and would stay in its memory.
"""
AGENT_OPTIONS = "--dashboard_agent_command", "--runtime_env_agent_command"
AGENT_PORTS = "metrics_agent_port", "metrics_export_port", "dashboard_agent_listen_port", "runtime_env_agent_port"
UNUSED_PORT = -1
WORKER_SCRIPT = Path(services.RAY_PATH, "_private", "workers", "default_worker.py")


def _nothing(*_: object, **__: object) -> None:
    """Stand in for a process that is not started."""


def disable_optional_services() -> None:
    """Disable the dashboard, the agents and the Ray Client server, for which `ray start` has no option.

    At startup the dashboard queries the metadata services of three clouds and sends data to Ray's developers, even with
    usage statistics disabled. The Ray Client server binds a fixed port, and Ray exits if that port is in use.
    """
    Node.start_api_server = _nothing
    Node.start_ray_client_server = _nothing
    _wrap_raylet()


def _wrap_raylet() -> None:
    """Make the raylet start no agents, and start its workers through service/cluster/worker.py."""
    start_process = services.start_ray_process

    def start_wrapped(command: list[str], process_type: str, **options: Any) -> Any:
        if process_type == ray_constants.PROCESS_TYPE_RAYLET:
            command = _replace_worker(_replace_agents(command))
        return start_process(command, process_type, **options)

    services.start_ray_process = start_wrapped


def _replace_agents(command: list[str]) -> list[str]:
    """Record the agents' ports as unused, and return the raylet's command with placeholders for the agents.

    Muster uses neither agent. Each listens on a port, and the raylet aborts if one takes over 15 seconds to start.
    """
    values = dict(word.split("=", 1) for word in command if "=" in word)
    for name in AGENT_PORTS:
        persist_port(values["--session_dir"], values["--node_id"], name, UNUSED_PORT)
    # The raylet exits when an agent does. With this setting it holds their input open, so `cat` lives as long as it.
    os.environ["RAY_enable_pipe_based_agent_to_parent_health_check"] = "1"  # noqa: SIM112
    kept = [word for word in command if not word.startswith(AGENT_OPTIONS)]
    return kept + [f"{option}=cat" for option in AGENT_OPTIONS]


def _replace_worker(command: list[str]) -> list[str]:
    script = subprocess.list2cmdline([WORKER_SCRIPT])
    return [word.replace(script, f"-P -m {entry_points.RAY_WORKER.module}") for word in command]


def count_usable_cpus() -> int:
    """Return the cores that this process may use. Ray considers the cgroup's limit, but not the CPU affinity."""
    return min(int(get_num_cpus()), len(os.sched_getaffinity(0)))


def start(arguments: Sequence[str]) -> None:
    """Run `ray start` with the node's labels, and without its optional services."""
    disable_optional_services()
    for name in UNUSED:  # a None entry blocks the import
        sys.modules[name] = None  # type: ignore[assignment]
    with defer_unused_libraries():
        from ray.scripts import scripts

    if "--head" not in arguments:
        # The variable that confines Ray to loopback also makes `ray start` refuse worker nodes. Lift only that check.
        constants = vars(ray_constants) | {"ENABLE_RAY_CLUSTER": True}
        scripts.ray_constants = SimpleNamespace(**constants)
    # A worker prints a marker before each actor and task, and would die if its log's disk is full.
    hook = entry_points.RAY_SETUP_HOOK
    os.environ[ray_constants.WORKER_PROCESS_SETUP_HOOK_ENV_VAR] = f"{hook.module}.{hook.names}"
    labels = parse_labels([os.environ.get(VARIABLE, "")], VARIABLE) | detect_labels()
    cpus = [] if "--num-cpus" in arguments else ["--num-cpus", str(count_usable_cpus())]
    sys.argv = ["ray", "start", "--labels", format_labels(labels), *cpus, *arguments]
    scripts.main()


if __name__ == "__main__":
    replace_output_streams()
    start(sys.argv[1:])
