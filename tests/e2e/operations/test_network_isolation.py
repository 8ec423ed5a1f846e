"""The service runs on an unusually configured machine and opens no external connections."""

import json
import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from service.settings import ROOT
from tests.support.messages import has_code
from tests.support.network import needs_root

ADDRESS = re.compile(r'(?:inet_addr\(|inet_pton\(AF_INET6, )"([^"]+)"')
CALLS = ["strace", "-f", "--seccomp-bpf", "-e", "trace=connect,sendto,sendmsg,sendmmsg"]
NOBODY = "http://127.0.0.1:9"


def outside(trace: str) -> set[str]:
    """Return the non-loopback addresses in a system call trace."""
    own = ("127.", "::1", "::ffff:127.")
    return {address for address in ADDRESS.findall(trace) if not address.startswith(own)}


@pytest.mark.slow
def test_external_addresses_are_distinguished_from_loopback() -> None:
    calls = (
        '7 connect(3, {sa_family=AF_INET, sin_port=htons(80), sin_addr=inet_addr("192.0.2.1")}, 16) = -1 ENETUNREACH\n'
        '7 connect(3, {sa_family=AF_INET6, sin6_port=htons(80), inet_pton(AF_INET6, "::ffff:127.0.0.1", &a)}, 28) = 0\n'
        '7 sendto(3, "x", 1, 0, {sa_family=AF_INET, sin_port=htons(53), sin_addr=inet_addr("192.0.2.2")}, 16) = 1\n'
    )
    assert outside(calls) == {"192.0.2.1", "192.0.2.2"}


@pytest.fixture
def installed(tmp_path: Path) -> Path:
    """This checkout with its environment, in a folder whose name has a space."""
    folder = tmp_path / "a b"
    for part in ("api", "service", "workers", "tests"):
        shutil.copytree(ROOT / part, folder / part)  # with the bytecode, which each process would otherwise compile
    (folder / ".venv").symlink_to(ROOT / ".venv")
    return folder


@needs_root
@pytest.mark.ray
@pytest.mark.mindspore
def test_full_lifecycle_makes_no_external_connection(installed: Path, tmp_path: Path) -> None:
    """Runs in a loopback-only network namespace, where connection attempts are visible but fail.

    The Ray Client port is in use, the proxies are unreachable, TMPDIR is long, the installation path has a space, and
    the environment points to another Ray. The raylet is suspended for a while, and memory runs out (awkward.py).
    """
    long = tmp_path / "slurm-job.1234567.tmp"
    long.mkdir()
    environment = os.environ | {
        "PYTHONPATH": str(installed),
        "RAY_AUTH_TOKEN": 64 * "a",
        "RAY_ADDRESS": "127.0.0.1:9",
        "TMPDIR": str(long),
        "http_proxy": NOBODY,
        "https_proxy": NOBODY,
        "ALL_PROXY": "socks5://127.0.0.1:9",
    }
    trace = tmp_path / "trace"
    python = str(installed / ".venv" / "bin" / "python")
    life = [python, "-m", "tests.e2e.operations.awkward", str(tmp_path / "m")]
    done = subprocess.run(
        ["unshare", "--net", "sh", "-c", 'ip link set lo up; exec "$@"', "sh", *CALLS, "-o", str(trace), *life],
        env=environment,
        cwd=installed,
        text=True,
        capture_output=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    seen = trace.read_text(errors="replace")
    assert seen.count('"127.0.0.1"') > 20, "its own connections show"
    assert outside(seen) == set()
    found = json.loads(done.stdout)
    assert found["after_pause"] == ["SUBMITTED", "LAUNCHING", "RUNNING"], "a raylet that stands still costs no rank"
    assert any(has_code(text, "node_full") for text in found["events"])
    assert found["verdicts"] == ["passed"]
    assert found["phase"] == "SUCCEEDED"
