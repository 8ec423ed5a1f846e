"""The acceptance check of `--isolation teams`: a process with a team's account and restrictions uses a device."""

import shutil
from collections.abc import Callable, Mapping
from pathlib import Path

from api.doctor.errors import CheckFailed, CheckSkipped
from api.doctor.processes import parse_findings
from service.errors import Unsupported
from service.install.isolation import check_isolation, describe_isolation
from service.settings import Settings
from workers.isolation.config import Isolation

OPERATOR = "matmul"
REMEDY = "all users must be able to read the driver, the toolkit and the Python environment"


def check_team_access(home: Path, run_as_team: Callable[[Mapping[str, str]], tuple[int, str, str]]) -> str:
    """Compute on a device as a team. A machine that cannot isolate teams at all skips the check.

    `run_as_team` takes the isolation's variables, checks `OPERATOR`, and returns the exit code, output and log.
    """
    settings = Settings(home=home, isolation=Isolation())
    node = settings.node_isolation
    assert node is not None, "the settings ask for isolation"
    try:
        check_isolation(settings)
        code, output, log = run_as_team(node.export())
    except Unsupported as error:
        raise CheckSkipped(str(error)) from error
    finally:
        shutil.rmtree(node.folder, ignore_errors=True)
    findings = {name: (passed, text) for name, passed, text in parse_findings(output)}
    for name in ("device", OPERATOR):
        passed, text = findings.get(name, (False, f"exited with code {code}"))
        if not passed:
            raise CheckFailed(f"a team's process cannot use the device ({text}); {REMEDY}", log)
    return f"a team's process computed on the device ({describe_isolation(node)})"
