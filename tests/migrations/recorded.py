"""Results that a release's own code has computed, which spare the tests from running that release again.

Results depend on the numeric class, so they are recorded for each one. In any other class, the tests run the release.
With `TEST_RECORD=1` they always do, and add its results to `RELEASE/results.json`.
"""

import json
import os
from functools import cache
from pathlib import Path
from typing import Any

from service.cluster.labels import detect_labels

RECORD_VARIABLE = "TEST_RECORD"


@cache
def detect_cpu_class() -> str:
    """Return the digest of this machine's CPU and library versions."""
    return detect_labels()["cpu-class"]


def locate_results(release: str) -> Path:
    return Path(__file__).parent / release / "results.json"


def read_results(release: str) -> dict[str, Any]:
    path = locate_results(release)
    return json.loads(path.read_text()) if path.exists() else {}


def find_recorded(release: str, name: str) -> Any:
    """Return a result of the release in this machine's class, or None if the release must compute it."""
    return None if os.environ.get(RECORD_VARIABLE) else read_results(release).get(f"{detect_cpu_class()} {name}")


def record(release: str, name: str, result: Any) -> None:
    """Store a result that the release has just computed, if recording was requested."""
    if not os.environ.get(RECORD_VARIABLE):
        return
    results = read_results(release) | {f"{detect_cpu_class()} {name}": result}
    lines = (f"{json.dumps(key)}: {json.dumps(value)}" for key, value in sorted(results.items()))
    locate_results(release).write_text("{\n" + ",\n".join(lines) + "\n}\n")
