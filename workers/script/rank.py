"""What does the rank process of a script do from its first line to its last?

It waits for its place among the ranks, runs the script there, and reports how that went. To load this module loads
MindSpore: a fork server does so beforehand. It must not change what the script computes.
"""

import os
import socket
import sys
import traceback
from pathlib import Path
from typing import NoReturn

from workers.activity import ActivityPage
from workers.compute.script_cells import Cells, gather, joined, meet
from workers.compute.script_model import watch
from workers.errors import ProgramError, StorageError, WorkerError
from workers.protocol import Plan, Work
from workers.rank import rank_main
from workers.rank.host_channel import HostChannel
from workers.rank.notice import on_notice
from workers.reports import Failure
from workers.script import told
from workers.script.attempt import Attempt
from workers.script.ending import end_together
from workers.script.printed import Printed, hear
from workers.script.running import entry_name, own_traceback, run, set_up_environment, summary_of, variables, wind_up
from workers.script.training import Stopped, Training
from workers.storage.checkpoint import load_newest
from workers.storage.folder import open_storage


def main(channel_number: int) -> int:
    """Be a rank, whose host is at the other end of an open socket; return the exit code."""
    printed = Printed()
    for name in ("stdout", "stderr"):
        setattr(sys, name, hear(getattr(sys, name), printed))
        setattr(sys, f"__{name}__", getattr(sys, name))
    channel = HostChannel(socket.socket(fileno=channel_number), host_gone=lambda: os._exit(4))
    work = channel.take_work()
    on_notice(lambda why: channel.say(notice=why))
    with _reserved(work.listen) as place:
        host, port = place.getsockname()[:2]
        channel.say(state="ready", pid=os.getpid(), address=f"{host}:{port}")
        plan = channel.wait_plan(0)
        try:
            return _take_part(work, plan, channel, printed)
        except WorkerError as error:
            traceback.print_exc()
            kind = "storage" if isinstance(error, StorageError) else "muster"
            if isinstance(error, ProgramError):
                kind = "user"
            return _fail(channel, Failure(kind, str(error), traceback.format_exc(), -1))


def _reserved(host: str) -> socket.socket:
    """Return a socket that keeps a port for the ranks to meet: who reuses the address, too, may still listen there."""
    made = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
    made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    made.bind((host, 0))
    return made


def _take_part(work: Work, plan: Plan, channel: HostChannel, printed: Printed) -> int:
    """Run the script in its generation, and report its end."""
    member = plan.member(work.host)
    if member is None or plan.restore is None:
        channel.say(state="stopped", generation=plan.generation)
        return 0
    storage = open_storage(work.storage)
    start = load_newest(storage, work.job, plan.restore.below)
    attempt = Attempt(work, plan, member.rank, channel, storage, ActivityPage(Path("phase")), start)
    training = Training(attempt, Cells(), gather, joined)
    watch(training)
    told.listen(training)
    mine = variables(plan, member.rank)
    meet(mine["MS_SCHED_HOST"], int(mine["MS_SCHED_PORT"]), member.rank, len(plan.members))
    if member.rank == 0:
        printed.listen(attempt)
    folder = Path(work.code)
    _set_up(folder, mine, has_path="PATH" in work.environment)
    attempt.begin()
    channel.interrupt_by(lambda newer: _end_if_idle(newer, attempt, training))
    return _run(attempt, training, printed, folder)


def _set_up(folder: Path, mine: dict[str, str], *, has_path: bool) -> None:
    """Bind `muster.script` to this rank, and set up the script's environment."""
    import muster

    muster.script = told  # type: ignore[attr-defined]
    sys.modules["muster.script"] = told
    set_up_environment(folder, mine, has_path=has_path)


def _end_if_idle(newer: Plan, attempt: Attempt, training: Training) -> None:
    """End a script that is told to stop, and would not hear of it after a step: what it saved itself stays."""
    if newer.generation <= attempt.plan.generation or training.is_under_way:
        return
    attempt.channel.say(state="stopped", generation=newer.generation, lived=newer.generation, entered=attempt.step)
    os._exit(0)


def _run(attempt: Attempt, training: Training, printed: Printed, folder: Path) -> int:
    words = attempt.work.script
    try:
        run(words, folder)
    except Stopped:
        return 0
    except SystemExit as error:
        if error.code not in (None, 0):
            if isinstance(error.code, str):
                sys.stderr.write(f"{error.code}\n")
            code = error.code if isinstance(error.code, int) else 1
            text = f"{entry_name(words)} ended with code {code}"
            return _fail(attempt.channel, _failure(attempt, text, "\n".join(printed.last)))
    except WorkerError:  # of Muster's part in it, such as a storage that is away
        raise
    except BaseException as error:
        text = own_traceback(error, folder)
        sys.stderr.write(text)
        return _fail(attempt.channel, _failure(attempt, summary_of(error), text))
    weights, checkpoint = training.finish()
    wind_up()
    result = end_together(attempt, weights, checkpoint)
    attempt.channel.say(state="finished", result=result)
    return 0


def _failure(attempt: Attempt, summary: str, text: str) -> Failure:
    """Return why a script failed. Before its first step that is its own fault; later it may be the machine's."""
    kind = "step" if attempt.step > attempt.start.step else "user"
    return rank_main.failure_of(kind, summary, text, attempt.step)


def _fail(channel: HostChannel, failure: Failure) -> int:
    sys.stderr.flush()
    channel.say(state="failed", failure=failure)
    return 1


def live(channel_number: int) -> NoReturn:
    """Be a rank, and end the process with it."""
    rank_main.live(channel_number, main)


if __name__ == "__main__":
    live(int(sys.argv[1]))
