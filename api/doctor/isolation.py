"""The acceptance check of `--isolation teams`: a process with a team's account and restrictions uses each device."""

import shutil
from collections import defaultdict
from collections.abc import Callable, Mapping
from pathlib import Path

from api.doctor.errors import CheckFailed, CheckSkipped
from service.errors import Unsupported
from service.install.isolation import check_isolation, describe_isolation, describe_npu_limit
from service.settings import Settings
from workers.common.wire.findings import parse_findings
from workers.isolation.config import Isolation


def check_team_access(home: Path, run_as_team: Callable[[Mapping[str, str]], tuple[int, str, str]]) -> str:
    """Compute on each device as a team. A machine that cannot isolate teams at all skips the check.

    `run_as_team` takes the isolation's variables, runs the step `team`, and returns the exit code, output and log.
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
    findings = parse_findings(output)
    failed = defaultdict[str, list[str]](list)
    for device, passed, why in findings:
        if not passed:
            failed[why].append(device)
    if failed:
        causes = (f"a team's process cannot use {', '.join(devices)}: {why}" for why, devices in failed.items())
        raise CheckFailed("; ".join(causes), log)
    if code:
        raise CheckFailed(f"exited with code {code} after {len(findings)} device(s)", log)
    tested = ", ".join(device for device, _, _ in findings)
    passed_text = f"a team's process computed on {tested} ({describe_isolation(node)})"
    return "; ".join(filter(None, (passed_text, describe_npu_limit())))
