"""Device self-test: operator determinism, transfer bandwidth, and equal weights with one and two ranks.

`python -m workers.tools.device_check` prints one JSON finding per line. It must not import MindSpore, because its
subprocesses need exclusive use of the device.
"""

import os
import subprocess
import sys
import tempfile
from datetime import timedelta
from pathlib import Path

from workers.errors import WorkerError
from workers.host.devices import NPUS, count
from workers.host.environment import environment
from workers.host.forking import ForkServers
from workers.host.interpreters import interpreter
from workers.local import run_local
from workers.local_spec import LocalFailed, npu_of, read_spec
from workers.wire.findings import write_finding
from workers.wire.forks import VISIBLE

EXAMPLE = Path(__file__).resolve().parents[2] / "examples" / "digits"
STEPS = 12


def _compare_rank_counts(device: str, python: str, scratch: Path) -> tuple[bool, str]:
    """Train an example with one rank and with two; return whether their weights are equal."""
    there = count(NPUS, os.environ.get(VISIBLE) or None)
    resources = {"npu": 1.0 if there > 1 else 0.5} if device == "npu" else {}
    fields = read_spec(EXAMPLE) | {"epochs": None, "steps": STEPS, "resources": resources}
    servers = ForkServers(scratch, timedelta(seconds=5), python=python)
    try:
        one, two = (run_local(fields, EXAMPLE, ranks, scratch / str(ranks), servers=servers).result for ranks in (1, 2))
    except LocalFailed as error:
        return False, str(error).partition("\n")[0]
    if one.weights_sha256 != two.weights_sha256:
        return False, f"weights differ between 1 and 2 ranks after {STEPS} steps"
    return True, f"1 and 2 ranks produce identical weights after {STEPS} steps: {one.weights_sha256[:12]}…"


def main() -> int:
    """Run `device_check DEVICE PYTHON [OPERATOR...]`, where PYTHON is the job spec's `python`."""
    device, asked, *operators = sys.argv[1:]
    with tempfile.TemporaryDirectory(prefix="muster-device-") as scratch:
        try:
            python = interpreter(asked, Path.cwd(), Path(scratch))
        except WorkerError as error:
            write_finding("python", False, str(error))
            return 0
        argv = [python, "-m", "workers.compute.checks.determinism", device, *operators]
        first = {VISIBLE: npu_of(0, 1, os.environ.get(VISIBLE, ""))} if device == "npu" else {}
        env = environment(os.environ | first, {}, f"device-{os.getpid()}")
        if code := subprocess.run(argv, cwd=scratch, env=env, check=False).returncode:
            return code
        write_finding("job", *_compare_rank_counts(device, python, Path(scratch)))
    return 0


if __name__ == "__main__":
    sys.exit(main())
