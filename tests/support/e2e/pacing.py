"""Removal of `pace_ms` from stored jobs, for tests that cannot submit the job with a gate instead.

Usage: `python -m tests.support.e2e.pacing HOME`.
"""

import sqlite3
import sys
from contextlib import closing
from pathlib import Path


def remove_pacing(home: Path) -> None:
    """Let the paced jobs run at full speed once they resume. Pacing only adds sleeps, so their results are the same."""
    with closing(sqlite3.connect(home / "muster.db", timeout=60)) as database, database:
        changed = database.execute(
            "UPDATE jobs SET spec = json_set(spec, '$.pace_ms', 0) WHERE json_extract(spec, '$.pace_ms') > 0"
        )
        assert changed.rowcount, "no job is paced"


if __name__ == "__main__":
    remove_pacing(Path(sys.argv[1]))
