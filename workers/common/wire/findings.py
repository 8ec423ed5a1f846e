"""Results of `muster doctor` checks, which subprocesses write as JSON Lines."""

import json
import sys

Finding = tuple[str, bool | None, str]
"""A check's name, whether it passed (None: not applicable), and details."""
END = "end of findings"


def write_finding(name: str, passed: bool | None, text: str) -> None:
    """Write a finding immediately, because the next check may crash the process."""
    sys.stdout.write(json.dumps([name, passed, text]) + "\n")
    sys.stdout.flush()


def write_end() -> None:
    """Mark a check as complete."""
    sys.stdout.write(f"{END}\n")
    sys.stdout.flush()


def resolve_exit_code(code: int, output: str) -> int:
    """Return a check's exit code, or 0 if it is complete. Only MindSpore's shutdown follows, which ranks skip."""
    return 0 if END in output.splitlines() else code


def parse_findings(output: str) -> list[Finding]:
    """Return the findings in a check's output, to which drivers print too."""
    return [tuple(json.loads(line)) for line in output.splitlines() if line.startswith('["')]
