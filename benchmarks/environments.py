"""Compatibility with MindSpore versions: whether each trains and reproduces the default version's weights.

Each version is installed in its own environment, as for a job with `python: requirements.txt`.
"""

import sys
import tempfile
from datetime import timedelta
from pathlib import Path

from benchmarks.report import Report, options
from service.settings import ROOT
from workers.common.errors import WorkerError
from workers.common.local_spec import LocalFailed, read_spec
from workers.common.mindspore_versions import TESTED
from workers.host.forking import ForkServers
from workers.host.interpreters import interpreter
from workers.local import run_local

DIGITS = ROOT / "examples" / "digits"
IDENTICAL = ("2.9.0", "2.10.0")
"""The releases documented to produce the same weights as the default environment."""
STEPS = {"epochs": None, "steps": 40}


def weights(python: str, scratch: Path) -> str:
    """Train on two ranks with the given interpreter and return the weights hash."""
    servers = ForkServers(scratch, timedelta(seconds=1), python=python)
    return run_local(read_spec(DIGITS) | STEPS, DIGITS, 2, scratch, servers=servers).result.weights_sha256


def trial(version: str, scratch: Path, own: str) -> tuple[str, str]:
    """Return whether `version` trains, and either the error or whether its weights hash equals `own`."""
    code = scratch / version
    code.mkdir()
    (code / "requirements.txt").write_text(f"mindspore=={version}\n")
    try:
        found = weights(interpreter("requirements.txt", code, scratch), code)
    except (WorkerError, LocalFailed) as error:
        return "no", str(error).strip().partition("\n")[0][:100]
    return "yes", "identical" if found == own else "different"


def main() -> int:
    """Test each version."""
    chosen = options(__doc__)
    report = Report("environments", ("MindSpore", "trains", "weights"))
    with tempfile.TemporaryDirectory(prefix="muster-environments-") as folder:
        own = weights(sys.executable, Path(folder))
        for version in TESTED:
            trains, outcome = trial(version, Path(folder), own)
            report.row(version, trains, outcome)
            report.goal(f"MindSpore {version} trains", trains, trains == "yes")
            if version in IDENTICAL:
                report.goal(f"MindSpore {version} produces identical weights", outcome, outcome == "identical")
    return report.end(chosen.check)


if __name__ == "__main__":
    sys.exit(main())
