"""Extraction of a crash's cause from a service log."""

import json
from pathlib import Path

import pytest

from service.install.crash_logs import describe_crash_loop, read_last_error

RAY = """Ray runtime started.
Some Ray subprocesses exited unexpectedly:
  ray_client_server [exit code=127]
    bash: line 1: /opt/my: No such file or directory
Remaining processes will be killed.
"""
PYTHON = """Traceback (most recent call last):
  File "service/__main__.py", line 60, in <module>
    sys.exit(main())
    ^^^^^^^^^^^^^^^^
ValueError: the database is on a network file system
"""
SQL = """sqlalchemy.exc.ProgrammingError: (psycopg.errors.InsufficientPrivilege) must be owner of table jobs
[SQL: ALTER TABLE jobs
ADD COLUMN error TEXT]
(Background on this error at: https://sqlalche.me/e/21/f405)
"""
OURS = (
    json.dumps({"event": "ready to lead"})
    + "\n"
    + json.dumps({"event": "left", "exception": [{"exc_type": "StoreUnavailable", "exc_value": "no room"}]})
)


@pytest.mark.parametrize(
    ("log", "wanted"),
    [
        (RAY, "bash: line 1: /opt/my: No such file or directory"),
        (PYTHON, "ValueError: the database is on a network file system"),
        (OURS, "StoreUnavailable: no room"),
        (PYTHON + SQL, SQL.splitlines()[0]),
        ("all is well\n\n", "all is well"),
        ("", ""),
    ],
    ids=["ray", "python", "ours", "sql", "no error", "empty"],
)
def test_most_informative_log_line_is_selected(tmp_path: Path, log: str, wanted: str) -> None:
    (tmp_path / "log").write_text(log)
    assert read_last_error(tmp_path / "log") == wanted


def test_only_repeated_exits_are_a_crash_loop(tmp_path: Path) -> None:
    log = tmp_path / "log"
    end = json.dumps({"event": "service exited", "service": "ray", "why": "no room"}) + "\n"
    log.write_text(3 * end)
    before = log.stat().st_size
    assert describe_crash_loop(log, 0) == "ray keeps exiting: no room"
    log.write_text(5 * end)
    assert describe_crash_loop(log, before) == ""
