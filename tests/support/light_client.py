"""Helpers that run an installed light client as a user would, outside the checkout."""

import os
import subprocess
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True)
class Laptop:
    """A virtual environment with the light client, and a working directory that is also the user's home."""

    venv: Path
    folder: Path
    url: str = ""
    token: str = ""

    def muster(self, *argv, code=0, stdin=""):
        """Run a command, check its exit code, and return its stdout followed by its stderr."""
        return self._run("muster", argv, code, stdin)

    def python(self, program, code=0):
        return self._run("python", ("-c", program), code)

    def run_script(self, name):
        return self._run("python", (name,), 0)

    def _run(self, executable, argv, code, stdin=""):
        environment = {"PATH": os.environ["PATH"], "HOME": str(self.folder), "COLUMNS": "200", "PYTHONUTF8": "1"}
        if self.url:
            environment |= {"MUSTER_URL": self.url, "MUSTER_TOKEN": self.token}
        command = [self.venv / "bin" / executable, *argv]
        ended = subprocess.run(
            command, cwd=self.folder, env=environment, input=stdin, capture_output=True, text=True, timeout=300
        )
        assert ended.returncode == code, ended.stdout + ended.stderr
        return ended.stdout + ended.stderr
