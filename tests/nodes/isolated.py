"""Machines that share no writable folder: each has its own network namespace, /tmp and /dev/shm. Needs root."""

import os
import re
import shlex
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import psutil

from service.settings import ROOT
from tests.support.machines import ONE_KERNEL_EACH, Machines
from tests.support.network import space_of

TMP = Path("/tmp")
WRITABLE_MAPPING = re.compile(r"^(\w+)-(\w+) rw-p .*?^Rss: +(\d+) kB", re.MULTILINE | re.DOTALL)


@dataclass
class IsolatedMachines(Machines):
    """The machine NAME sees the folder NAME as /tmp, and has its home directory at /tmp/NAME."""

    def disk(self, name: str) -> Path:
        """Return a machine's /tmp, as the test sees it."""
        (self.folder / name).mkdir(exist_ok=True)
        return self.folder / name

    def launch(self, name: str, *argv: str, **variables: str) -> subprocess.Popen[bytes]:
        """Run `muster ARGV` on a machine, with none of the test's variables."""
        environment = {"PATH": os.environ["PATH"], "PYTHONPATH": str(ROOT), "HOME": f"{TMP}/user"}
        environment |= {"MUSTER_HOME": f"{TMP}/{name}", **variables}
        script = f"{self._list_mounts(name)} && {ONE_KERNEL_EACH}"
        (self.disk(name) / "boot_id").write_text(self._boot_id(name).read_text())
        command = ["ip", "netns", "exec", space_of(name), "unshare", "--mount", "sh", "-c", script, f"{TMP}/boot_id"]
        with (self.folder / f"{name}.log").open("ab") as log:
            return subprocess.Popen(
                [*command, sys.executable, "-m", "api.cli", *argv],
                env=environment,
                cwd="/",
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def run(self, name: str, *argv: str, **variables: str) -> None:
        """Run a command that must succeed."""
        assert self.launch(name, *argv, **variables).wait(120) == 0, self.read_log(name)

    def read_log(self, name: str) -> str:
        return (self.folder / f"{name}.log").read_text()

    def _list_mounts(self, name: str) -> str:
        """Return the shell commands that hide all other machines' files. A checkout below /tmp stays visible."""
        disk = self.disk(name)
        mounts = [["-t", "tmpfs", "none", "/dev/shm"]]
        for kept in (ROOT, Path(sys.prefix), Path(sys.base_prefix)):
            if kept.is_relative_to(TMP):
                (disk / kept.relative_to(TMP)).mkdir(parents=True, exist_ok=True)
                mounts.append(["--rbind", str(kept), str(disk / kept.relative_to(TMP))])
        mounts.append(["--rbind", str(disk), str(TMP)])
        if not self.folder.is_relative_to(TMP):
            mounts.append(["-t", "tmpfs", "none", str(self.folder)])
        return " && ".join(shlex.join(["mount", *arguments]) for arguments in mounts)

    def search(self, name: str, values: Mapping[str, str]) -> dict[str, str]:
        """Return a place for each of the labelled values that a running machine holds."""
        return {
            label: place
            for place, content in self._read_contents(name)
            for label, value in values.items()
            if value.encode() in content
        }

    def _read_contents(self, name: str) -> Iterator[tuple[str, bytes]]:
        """Yield the machine's files, its processes' environments and command lines, and the memory of its hosts."""
        shared_memory = Path(f"/proc/{self.running[name].pid}/root/dev/shm")
        paths = [path for top in (self.disk(name), shared_memory) for path in top.rglob("*")]
        paths += [Path(f"/proc/{pid}/{part}") for pid in self._pids(name) for part in ("environ", "cmdline")]
        for path in paths:
            with suppress(FileNotFoundError, ProcessLookupError):  # the machine is running
                if path.is_file() and not path.is_symlink():
                    yield str(path), path.read_bytes()
        # A host's memory has whatever Ray delivered to it: actor arguments, the job config and the runtime environment.
        for host in self.processes(name, "RankHostActor"):
            yield from ((f"memory of host {host.pid}", content) for content in _read_memory(host))


def _read_memory(process: psutil.Process) -> Iterator[bytes]:
    """Yield a process's private, writable mappings that are in use."""
    with Path(f"/proc/{process.pid}/mem").open("rb", buffering=0) as memory:
        for begin, end, resident in WRITABLE_MAPPING.findall(Path(f"/proc/{process.pid}/smaps").read_text()):
            with suppress(OSError):  # unmapped since
                if int(resident):
                    yield os.pread(memory.fileno(), int(end, 16) - int(begin, 16), int(begin, 16))
