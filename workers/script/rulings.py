"""Decisions about a script's checkpoints that hold for all later attempts, and the restart that applies them."""

import os
import sys
import time
from typing import NoReturn

import msgspec

from workers.common.messages.codes import Code
from workers.common.messages.compact import compact, expand
from workers.common.messages.reason import Reason
from workers.common.wire.reports import RESTART, Failure
from workers.script.attempt import Attempt, Ruling

__all__ = ["Ruling", "restart_with", "store_ruling"]

MAX_RULINGS = 4
"""The generations of a job that may end with a ruling. Their restarts use no retry budget, so this bounds them."""
PEER_GRACE_SECONDS = 30.0
"""How long a rank stays alive for the controller to end its generation. Its exit would fail its peers' scripts."""


def store_ruling(attempt: Attempt, ruling: Ruling) -> None:
    """Store a ruling for the job's later attempts, and apply it to this rank's `attempt.ruling`."""
    attempt.ruling = attempt.ruling.merge(msgspec.structs.replace(ruling, is_about_loop=attempt.expects_steps))
    key = f"{attempt.rulings_folder}/{attempt.plan.generation:08d}-{attempt.rank}"
    attempt.retry(lambda: attempt.storage.replace(key, [msgspec.json.encode(attempt.ruling)]))


def restart_with(attempt: Attempt, ruling: Ruling) -> NoReturn:
    """Store a ruling, and have the controller start a new generation at once. Any rank may call this alone."""
    earlier = len(attempt.read_rulings())
    if earlier >= MAX_RULINGS - 1 and not ruling.problem:
        ruling = Ruling(compact("heard_resume_tries_spent"))
    store_ruling(attempt, ruling)
    if problem := attempt.ruling.problem:
        why = expand(compact(Code.HEARD_RESUME_RERUNNING, problem))
    else:
        why = Reason.of("script_retry_hidden" if ruling.hides_outputs else "script_retry_checkpoint")
    sys.stderr.flush()
    kind = RESTART if earlier < MAX_RULINGS else "muster"
    attempt.channel.update_report(state="failed", failure=Failure(kind, why, "", attempt.step))
    if len(attempt.plan.members) > 1:
        time.sleep(PEER_GRACE_SECONDS)
    os._exit(1)  # the script's handlers must not save its state
