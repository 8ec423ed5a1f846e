"""CPU and memory usage reporting for a rank."""

import subprocess
import sys

import pytest

from tests.support.eventually import eventually
from workers.host import supervised_rank
from workers.host.supervised_rank import Meter

CHILD = "held = bytearray(b'x') * (96 << 20)\nwhile True: pass"
PARENT = f"import subprocess, sys; subprocess.run([sys.executable, '-c', {CHILD!r}])"


@pytest.mark.slow
def test_child_usage_counts_toward_its_rank(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(supervised_rank, "MEASURE_SECONDS", 0.2)
    process = subprocess.Popen([sys.executable, "-c", PARENT])
    meter = Meter(process.pid)
    try:
        assert meter.sample() is None, "nothing is known before some time has passed"
        found = eventually(lambda: (seen := meter.sample()) and seen.memory > 96 << 20 and seen.cpu > 0.05 and seen, 30)
        assert found.memory < 200 << 20
        assert found.cpu < 1.5, "one thread computes"
    finally:
        subprocess.run(["pkill", "-KILL", "-P", str(process.pid)], check=False)
        process.wait(10)
    assert eventually(lambda: meter.sample() is None), "it has ended"
