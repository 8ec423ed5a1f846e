"""A batch cluster whose nodes have their own network, host name, /tmp and /dev/shm, and share one folder."""

import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from service.settings import ROOT
from tests.nodes.isolated import IsolatedMachines
from tests.support.eventually import eventually
from tests.support.machines import ONE_KERNEL_EACH
from tests.support.network import space_of
from tests.support.service_fixture import TINY
from workers.common.local_spec import read_spec

USER = 61234
"""It has no account."""
SHARED = "/tmp/shared"
LENGTH = {"epochs": None, "steps": 150}
SPEC = {
    **LENGTH,
    "params": {"fault": "held", "folder": SHARED, "pause": 0.1},
    "resources": {"cpu": 1},
    "ranks": {"initial": 3, "min": 1, "max": 3},
    "checkpoint": {"every_steps": 1000},
}
SRUN = """#!/bin/bash
for node in $NODES; do bash "$node" "$@" & tasks+=($!); done
worst=0
for task in "${tasks[@]}"; do wait $task; code=$?; echo "task exited with $code"; ((code > worst)) && worst=$code; done
exit $worst
"""


@dataclass
class Site(IsolatedMachines):
    """A cluster with a shared folder. `sbatch` runs a batch script, in which `srun` starts a task on each node."""

    @property
    def shared(self) -> Path:
        return self.folder / "shared"

    def install(self) -> None:
        guide = (ROOT / "docs/guides/allocations.md").read_text()
        scripts = {"train.sh": re.search(r"```sh\n(#!.*?)```", guide, re.DOTALL)[1], "srun": SRUN}
        scripts["scontrol"] = '#!/bin/sh\necho scontrol "$@"'
        scripts["muster"] = f'#!/bin/sh\nexec {sys.executable} -m api.cli "$@"'
        shutil.copytree(TINY, self.shared / "job", ignore=shutil.ignore_patterns("__pycache__"))
        with (self.shared / "job/job.yaml").open("w") as file:
            json.dump(read_spec(TINY) | SPEC, file)
        for name, text in scripts.items():
            (self.shared / name).write_text(text)
            (self.shared / name).chmod(0o755)
        (self.shared / "held").touch()
        os.chown(self.shared, USER, USER)

    def write_task(self, name: str, user: int = USER, **variables: object) -> Path:
        """Return a script that runs its arguments on a machine, as the user."""
        disk = self.disk(name)
        (disk / "shared").mkdir(exist_ok=True)
        disk.chmod(0o1777)
        (disk / "boot_id").write_text(self._boot_id(name).read_text())
        setup = f"hostname {name} && mount --bind {self.shared} {disk}/shared && {self._list_mounts(name)}"
        environment = {"PATH": f"{SHARED}:/usr/bin:/bin", "PYTHONPATH": ROOT, "HOME": SHARED, **variables}
        command = ["ip", "netns", "exec", space_of(name), "unshare", "--mount", "--uts", "sh", "-c"]
        command += [f"{setup} && cd {SHARED} && {ONE_KERNEL_EACH}", "/tmp/boot_id"]
        command += ["setpriv", f"--reuid={user}", f"--regid={user}", "--clear-groups", "env", "-i"]
        command += [f"{key}={value}" for key, value in (environment | {"MUSTER_CONFORMANCE": "off"}).items()]
        task = disk / f"task-{user}"
        task.write_text(f'exec {shlex.join(command)} "$@"')
        return task

    def sbatch(self, number: int, nodes: str, *words: str) -> subprocess.Popen[bytes]:
        """Start the guide's script in an allocation. Each letter of `nodes` is a machine."""
        step = {"SLURM_JOB_ID": number, "SLURM_STEP_ID": 0, "SLURM_CPUS_ON_NODE": 1}
        step |= dict.fromkeys(("SLURM_STEP_NUM_NODES", "SLURM_STEP_NUM_TASKS", "SLURM_JOB_NUM_NODES"), len(nodes))
        tasks = [self.write_task(name, SLURM_NODEID=index, **step) for index, name in enumerate(nodes)]
        variables = {"PATH": f"{self.shared}:{os.environ['PATH']}", "SLURM_JOB_ID": str(number)}
        variables["NODES"] = " ".join(map(str, tasks))
        with (self.folder / f"{number}.log").open("wb") as log:
            command = [self.shared / "train.sh", f"{SHARED}/run", *(words or ("submit", "job"))]
            self.running[str(number)] = subprocess.Popen(command, env=variables, stdout=log, stderr=log)
        return self.running[str(number)]

    def wait_for(self, number: int, text: str) -> re.Match[str]:
        def find():
            has_ended = self.running[str(number)].poll() is not None
            found = re.search(text, self.read_log(str(number)))
            assert found or not has_ended, self.read_log(str(number))
            return found

        return eventually(find, 300)

    def read_exit_codes(self, number: int) -> list[int]:
        self.running[str(number)].wait(300)
        return [int(code) for code in re.findall(r"task exited with (\d+)", self.read_log(str(number)))]

    def signal_all(self, nodes: Sequence[str], number: signal.Signals) -> None:
        for pid in [pid for name in nodes for pid in self._pids(name)]:
            with suppress(ProcessLookupError):
                os.kill(pid, number)

    def muster_on(self, name: str, *words: str, **options) -> subprocess.CompletedProcess[str]:
        task = self.write_task(name, **{"MUSTER_HOME": f"{SHARED}/run"} | options)
        return subprocess.run(["bash", task, "muster", *words], capture_output=True, text=True, check=False)
