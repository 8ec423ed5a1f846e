"""Stopping and continuing local runs, so that compared jobs take turns and share any drift in the machine's speed."""

import os
import signal

from workers.local import LocalRun


def signal_ranks(run: LocalRun, number: signal.Signals) -> None:
    """Send a signal to all running ranks."""
    for rank in run.ranks:
        if rank.exit is None:
            os.kill(rank.process.pid, number)
