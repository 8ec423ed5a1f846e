"""Runs of an own loop: in plain MindSpore, and as a script job whose ranks are killed."""

import re
import shutil
from dataclasses import dataclass, replace

from tests.elastic.generated.outputs import NOT_COMPARED, read_folder
from tests.elastic.generated.plain import ABSOLUTE, prepare_folder, run_workers
from tests.resume.harness import TIMEOUT_SECONDS, Job, list_crashes
from tests.support.eventually import eventually
from tests.support.fork_servers import SERVERS
from workers.common.wire.forks import Kind
from workers.common.wire.protocol import Cadence
from workers.common.wire.reports import RESTART

RANK_SERVERS = replace(SERVERS, kind=Kind("tests.resume.entry", "tests.resume.entry"))
COMPARED_LINE = re.compile(r"^(?:POINT |\[(?:step|end)\b).*", re.MULTILINE)
TIME = re.compile(r"\d{8}-\d{6,}|(?<=took )\d+\.\d+")
"""Time stamps and durations. A negative duration remains a difference."""


class JobFailed(Exception):
    """An attempt has ended otherwise than at its kill or at the script's end."""


@dataclass(frozen=True)
class Run:
    lines: list[list[str]]
    """What each attempt has printed."""
    files: list[tuple[str, bytes]]
    """Names and contents. Two names are equal if they differ only in their time stamps."""
    reruns: tuple[str, ...] = ()
    """The texts of the job's RERUN events."""

    @property
    def points(self):
        return [line.removeprefix("POINT ") for line in self.lines[-1] if line.startswith("POINT ")]


def run_reference(script, folder):
    """Run the script in plain MindSpore. Raises PlainFailed."""
    folder, logs = run_workers(script, folder)
    return Run([read_lines(logs[0])], read_files(folder / "code", folder / ABSOLUTE))


def run_killed(script, folder, points, checkpoint_steps):
    """Kill all ranks at each point in turn, and then let the job finish. Raises JobFailed."""
    code = prepare_folder(script, folder)
    argument = f"--output={folder / ABSOLUTE}"
    job = Job(RANK_SERVERS, folder, argument, script.workers, checkpoint=Cadence(checkpoint_steps, 0))
    shutil.copytree(code, job.workdir, dirs_exist_ok=True)
    lines = []
    reruns = []
    for point in (*points, ""):
        is_restarting = True
        while is_restarting:  # Muster limits the number of restarts
            is_restarting, records = run_attempt(job, point)
            reruns += [record.name for record in records if record.kind == "rerun"]
            if printed := read_lines(job.log):
                lines.append(printed)
    return Run(lines, read_files(job.workdir, folder / ABSOLUTE), tuple(reruns))


def run_attempt(job, point):
    """Run until a kill at the point, or to the end. Return whether a rank asked for a restart, and rank 0's records."""

    def list_failures():
        return [rank.report.failure for rank in ranks if rank.report.failure]

    with job.launch(point) as (ranks, _):
        eventually(
            lambda: job.gate.exists() or list_failures() or list_crashes(ranks) or ranks[0].has_exited(),
            TIMEOUT_SECONDS,
        )
    job.report = ranks[0].report
    is_restarting = any(failure.kind == RESTART for failure in list_failures())
    if not is_restarting and not (job.gate.exists() if point else job.report.state == "finished"):
        raise JobFailed(f"no {point or 'end'}: {list_failures()}\n{job.log.read_text()[-3000:]}")
    return is_restarting, ranks[0].records


def read_lines(log):
    return [TIME.sub("#", line) for line in COMPARED_LINE.findall(log.read_text(errors="replace"))]


def read_files(workdir, absolute):
    files = read_folder(workdir) | read_folder(workdir.parent / "results", "../results/")
    files |= read_folder(absolute, f"{ABSOLUTE}/")
    return sorted(
        (TIME.sub("#", name), TIME.sub("#", content.decode()).encode() if name.endswith(".log") else content)
        for name, content in files.items()
        if not NOT_COMPARED.search(name) and not name.endswith(".py")
    )
