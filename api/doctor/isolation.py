"""The acceptance check of `--isolation teams`: a process with a team's account and restrictions uses a device."""

import shutil
import subprocess
from pathlib import Path

from api.doctor.errors import CheckFailed, CheckSkipped
from api.doctor.processes import TOOL_TIMEOUT_SECONDS, parse_findings, take_last_lines
from service.errors import Unsupported
from service.install.isolation import check_isolation, describe_isolation
from service.settings import Settings
from workers.common.wire.devices import DeviceKind
from workers.host.team_server import run_as_team
from workers.isolation.config import Isolation, NodeIsolation

TEAM = "doctor"
OPERATOR = "matmul"


def check_team_access(kind: DeviceKind, device: str, python: str, home: Path) -> str:
    """Compute on a device as a team. A machine that cannot isolate teams at all skips the check."""
    settings = Settings(home=home, isolation=Isolation())
    node = settings.node_isolation
    assert node is not None, "the settings ask for isolation"
    try:
        check_isolation(settings)
        _compute_as_team(node, kind, device, python)
    except Unsupported as error:
        raise CheckSkipped(str(error)) from error
    finally:
        shutil.rmtree(node.folder, ignore_errors=True)
    return f"a team's process computed on {kind.upper()} {device} ({describe_isolation(node)})"


def _compute_as_team(node: NodeIsolation, kind: DeviceKind, device: str, python: str) -> None:
    arguments = ["-m", "workers.tools.device_check", "operators", kind, python, OPERATOR]
    try:
        done = run_as_team(node, TEAM, kind, device, arguments, TOOL_TIMEOUT_SECONDS)
    except subprocess.TimeoutExpired as error:
        raise CheckFailed(f"a team's process timed out after {error.timeout:g} s") from error
    findings = {name: (passed, text) for name, passed, text in parse_findings(done.stdout)}
    for name in ("device", OPERATOR):
        passed, text = findings.get(name, (False, f"exited with code {done.returncode}"))
        if not passed:
            remedy = "all users must be able to read the driver, the toolkit and the Python environment"
            failure = f"a team's process cannot use {kind.upper()} {device} ({text}); {remedy}"
            raise CheckFailed(failure, take_last_lines(done.stderr))
