"""Runs `muster doctor --device` and reads its report."""

import contextlib
import os
import subprocess
import sys
from dataclasses import dataclass

import psutil

from service.settings import ROOT

MUSTER = (sys.executable, "-m", "api.cli")


@dataclass
class Outcome:
    code: int
    report: str

    @property
    def rows(self):
        """Map each check to its state and details."""
        return {row[1]: (row[0], row[-1]) for row in self.read_table("Checks")}

    def read_table(self, title):
        """Return the cells of a section's table, without its header."""
        section = self.report.partition(f"\n## {title}\n")[2].partition("\n## ")[0]
        return [line.strip("| ").split(" | ") for line in section.splitlines() if line.startswith("| ")][1:]

    def list_checks(self, state):
        return [name for name, row in self.rows.items() if row[0] == state]


def start_doctor(folder, arguments, muster=MUSTER, **variables):
    (folder / "tmp").mkdir(parents=True)
    own = {"PYTHONPATH": str(ROOT) if muster[-1] == MUSTER[-1] else "", "TMPDIR": str(folder / "tmp")}
    own["MUSTER_HOME"] = str(folder / "home")  # receives the result of the HCCL checks
    command = [*muster, "doctor", *arguments.split(), "--report", "report.md"]
    return subprocess.Popen(command, cwd=folder, env=os.environ | own | variables)


def list_processes(folder):
    """Return the processes of a run, which all work in its folder."""
    found = []
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error):
            if process.cwd().startswith(str(folder)):
                found.append(process)
    return found


def finish_doctor(folder, process):
    code = process.wait()
    assert list_processes(folder) == []
    assert list((folder / "tmp").glob("muster-*")) == []
    return Outcome(code, (folder / "report.md").read_text())


def run_doctor(folder, arguments, muster=MUSTER, **variables):
    return finish_doctor(folder, start_doctor(folder, arguments, muster, **variables))
