"""Results of `muster doctor` checks, which subprocesses write as JSON Lines."""

import json
import sys

Finding = tuple[str, bool | None, str]
"""A check's name, whether it passed (None: not applicable), and details."""
END = "end of findings"
LATE_EXIT = "exit code after the end of findings: "


def write_finding(name: str, passed: bool | None, text: str) -> None:
    """Write a finding immediately, because the next check may crash the process."""
    sys.stdout.write(json.dumps([name, passed, text]) + "\n")
    sys.stdout.flush()


def write_end() -> None:
    """Mark a check as complete."""
    sys.stdout.write(f"{END}\n")
    sys.stdout.flush()


def write_late_exit(code: int) -> None:
    """Pass on the exit code of a child process that crashed after its check was complete."""
    sys.stdout.write(f"{LATE_EXIT}{code}\n")
    sys.stdout.flush()


def split_exit_codes(code: int, output: str) -> tuple[int, list[int]]:
    """Return a check's exit code, or 0 if it is complete, and the codes of crashes after complete checks.

    Those are warnings, not failures: only MindSpore's shutdown follows a check, and ranks skip it.
    """
    lines = output.splitlines()
    late = [int(line.removeprefix(LATE_EXIT)) for line in lines if line.startswith(LATE_EXIT)]
    has_crashed_late = code != 0 and END in lines
    return (0, [*late, code]) if has_crashed_late else (code, late)


def parse_findings(output: str) -> list[Finding]:
    """Return the findings in a check's output, to which drivers print too."""
    return [tuple(json.loads(line)) for line in output.splitlines() if line.startswith('["')]
