"""Answers to a program's evaluation prompts. Rank 0 generates them from a checkpoint, so any layout works alike."""

import logging
import os
from collections.abc import Callable

from workers.common.errors import StorageError
from workers.common.storage.answers import has_answers, put_answers
from workers.inference.process import Request, generate_answers
from workers.rank.generation import Generation
from workers.rank.hooks import LeaveIfPlanned


def record_answers(generation: Generation, prompts: str, last: int, leave_if_planned: LeaveIfPlanned) -> None:
    """Store the missing answers up to step `last`, whose checkpoints must be published."""
    local = generation.local

    def exchange_heartbeat(*, is_busy: bool) -> bool:
        """Return whether rank 0 is busy. One long wait would look like a hang, and delay a pause or a rescale."""
        headers = generation.gather_headers(save=is_busy)
        if headers[0].save:
            leave_if_planned(headers)  # the next generation repeats the evaluation
        return headers[0].save

    local.channel.update_report(state="evaluating")
    if generation.group.rank == 0:
        for step in local.unanswered:
            if step <= last:
                _store_answers(generation, step, os.path.abspath(prompts), lambda: exchange_heartbeat(is_busy=True))
    while exchange_heartbeat(is_busy=False):
        pass
    generation.barrier()
    local.unanswered = tuple(step for step in local.unanswered if step > last)


def _store_answers(generation: Generation, step: int, prompts: str, poll: Callable[[], object]) -> None:
    work = generation.local.work
    storage = generation.local.storage
    try:
        if not has_answers(storage, work.job, step):  # a regroup repeats the evaluation
            put_answers(storage, work.job, step, *generate_answers(Request(work, step, prompts), poll))
    except (OSError, StorageError) as error:
        logging.getLogger(__name__).warning("The answers of step %d were not recorded: %s", step, error)
