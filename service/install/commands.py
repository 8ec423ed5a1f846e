"""Command lines and environment variables of the service components."""

import json
import os
import sys
from typing import Literal

from service.install.home import own_address
from service.proxies import bypass_proxies
from service.settings import LOOPBACK, ROOT, Settings, service_mark
from workers.common import entry_points
from workers.common.storage.config import CONFIG_FILE, CONFIG_VARIABLE
from workers.common.wire.devices import list_cann_paths
from workers.common.wire.forks import INSTALLATION, SCRATCH_VARIABLE
from workers.isolation.config import VARIABLE as ISOLATION_VARIABLE

SERVICE = "MUSTER_SERVICE"
"""Environment variable that tags an installation's processes. Ranks carry their host's tag instead."""
Part = Literal["ray", "node", "controller", "api", "tracker"]
"""`ray` is the Ray head, `node` a Ray worker node, and `tracker` exports metrics and delivers webhooks."""
Component = Part | Literal["autoscaler"]
"""The supervisor of the Ray head adds the autoscaler, if one is configured."""
OBJECT_STORE = 80 << 20
RESERVED_MEMORY_BYTES = 512 << 20
"""Free memory in bytes below which Ray kills a node's newest rank.

This keeps the machine responsive, whereas Ray's default of 5% can waste tens of gigabytes.
"""
EXCLUDED_VARIABLES = (
    "RAY_ADDRESS",
    "RAY_AUTH_TOKEN",
    "RAY_EXPERIMENTAL_NOSET_ASCEND_RT_VISIBLE_DEVICES",
    "RAY_EXPERIMENTAL_NOSET_CUDA_VISIBLE_DEVICES",
    "RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO",
    SCRATCH_VARIABLE,
    ISOLATION_VARIABLE,
)
"""Inherited variables that would override Muster's Ray address, token, accelerators, scratch directory or isolation."""


def command_of(settings: Settings, part: Component) -> list[str]:
    """Return the command line of a component."""
    if part in ("ray", "node"):
        return _ray_command(settings, is_head=part == "ray")
    return [sys.executable, "-m", entry_points.SERVICE.module, part, "--home", str(settings.home)]


def _ray_command(settings: Settings, *, is_head: bool) -> list[str]:
    host, port = settings.ray_endpoint
    command = [
        sys.executable,
        "-m",
        entry_points.RAY_NODE.module,
        "--block",
        "--disable-usage-stats",
        "--object-store-memory",
        str(OBJECT_STORE),
        "--include-log-monitor",
        "false",
    ]
    if is_head:
        command += ["--head", "--port", str(port), "--no-monitor", "--temp-dir", str(settings.ray_folder)]
    else:
        command += ["--address", settings.ray_address]
    # Ray's default is the head's path, which this node's supervisor would not clean up.
    needs_own_folder = settings.joined or settings.isolation
    if not is_head and needs_own_folder:
        command += ["--temp-dir", str(settings.ray_folder)]
    if settings.is_launched:  # all users of a host would compete for Ray's default range
        command += ["--min-worker-port", "0", "--max-worker-port", "0"]
    if settings.is_one_machine:
        command += ["--node-ip-address", LOOPBACK]
    elif is_head and (own := own_address(host)) is not None:  # Ray would use the default route's address
        command += ["--node-ip-address", own]
    if name := os.environ.get("MUSTER_NODE_NAME"):  # for clusters that reuse IP addresses
        command += ["--node-name", name]
    if settings.cpus is not None:
        command += ["--num-cpus", f"{settings.cpus:g}"]
    resources = dict(settings.resources)
    if "GPU" in resources:  # Ray refuses it in --resources
        command += ["--num-gpus", f"{resources.pop('GPU'):g}"]
    if resources:
        command += ["--resources", json.dumps(resources)]
    return command


def build_python_path() -> str:
    """Return the service's PYTHONPATH. It keeps CANN's entries, for Ray's detection of NPUs and for ranks."""
    return ":".join([str(ROOT), *list_cann_paths(os.environ)])


def service_environment(settings: Settings) -> dict[str, str]:
    """Return the environment of the service processes, including Ray's authentication and tuning."""
    return (
        {"RAY_min_memory_free_bytes": str(RESERVED_MEMORY_BYTES)}  # the operator may override this
        | {name: value for name, value in os.environ.items() if name not in EXCLUDED_VARIABLES}
        | bypass_proxies(os.environ)
        | settings.hub_variables
        | (settings.node_isolation.export() if settings.node_isolation else {})
        | _prepare_tls(settings)
        | ({SCRATCH_VARIABLE: str(settings.scratch)} if settings.joined else {})
        | (_on_loopback() if settings.is_one_machine else _multi_node_health_checks())
        | {
            SERVICE: service_mark(settings.home),
            INSTALLATION: service_mark(settings.home),
            CONFIG_VARIABLE: str(settings.home / CONFIG_FILE),
            "PYTHONPATH": build_python_path(),
            "PYTHONUNBUFFERED": "1",
            "GLOG_v": "3",
            "RAY_AUTH_MODE": "token",
            "RAY_AUTH_TOKEN_PATH": str(settings.home / "ray.token"),
            "RAY_USAGE_STATS_ENABLED": "0",
            "MLFLOW_DISABLE_TELEMETRY": "true",
            # The tracker has its own retries, and a slow request blocks other jobs' exports.
            "MLFLOW_HTTP_REQUEST_MAX_RETRIES": "1",
            "MLFLOW_HTTP_REQUEST_TIMEOUT": "10",
            "RAY_DEDUP_LOGS": "0",
            # Ranks inherit this from their hosts. Ray's default of 15 would prioritize all other processes.
            "RAY_worker_niceness": "0",
            # With Ray's default of 1000, the OOM killer picks ranks first, whichever process used the memory.
            "RAY_worker_oom_score_adjustment": "0",
            # Python patch versions may differ between nodes, and do not affect results.
            "RAY_DEFAULT_PYTHON_VERSION_MATCH_LEVEL": "minor",
        }
    )


def _prepare_tls(settings: Settings) -> dict[str, str]:
    if not settings.ray_tls or not (settings.home / "ray.token").exists():  # a tracker's machine needs no token
        return {}
    from service.install.ray_tls import prepare_tls  # it would slow down every CLI command

    return prepare_tls(settings)


def _on_loopback() -> dict[str, str]:
    """Return the variables that confine Ray to this machine.

    Health checks keep Ray's lenient defaults: the parent process detects a dead raylet, and a brief stall, as on a
    swapping laptop, must not cost a rank.
    """
    # With no other node to move to, draining would only delay `muster down`.
    return {"RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0", "RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S": "0"}


def _multi_node_health_checks() -> dict[str, str]:
    """Return health check settings that detect a dead node within seconds but tolerate a loaded one."""
    health = {"initial_delay_ms": "0", "period_ms": "1000", "timeout_ms": "2000", "failure_threshold": "3"}
    return {f"RAY_health_check_{name}": value for name, value in health.items()}
