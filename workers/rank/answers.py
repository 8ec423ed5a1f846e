"""Answers to a program's evaluation prompts. Rank 0 generates them from a checkpoint, so any layout works alike."""

import logging
import os

from workers.common.errors import StorageError, WorkerError
from workers.common.storage.answers import has_answers, put_answers
from workers.inference.process import Request, generate_answers
from workers.rank.generation import Generation
from workers.rank.regroup import LeaveFor, after_step


class Superseded(WorkerError):
    """All members leave for a newer plan, whose generation repeats the evaluation."""


def record_answers(generation: Generation) -> None:
    """Save this step, and store its answers. Training waits, or retention could delete the checkpoint."""
    local, export = generation.local, generation.local.step.model.program.export
    if export is None or not export.eval_prompts:
        return
    generation.commit(generation.gather_headers())
    if not local.saving.has(local.state.step):
        generation.begin_save()
    generation.wait_saved()
    generation.commit(generation.gather_headers())
    local.channel.update_report(state="evaluating")
    if generation.group.rank == 0:
        _store_answers(generation, os.path.abspath(str(export.eval_prompts)))
    while _exchange_heartbeat(generation, is_busy=False):
        pass
    generation.commit(generation.gather_headers())


def _exchange_heartbeat(generation: Generation, is_busy: bool) -> bool:
    """Return whether rank 0 is busy. One long wait would look like a hang, and would delay a pause or a rescale."""
    headers = generation.gather_headers(save=is_busy)
    if headers[0].save and isinstance(after_step(generation.plan.generation, headers), LeaveFor):
        generation.commit(headers)
        raise Superseded
    return headers[0].save


def _store_answers(generation: Generation, prompts: str) -> None:
    work, storage, step = generation.local.work, generation.local.storage, generation.local.state.step
    try:
        if not has_answers(storage, work.job, step):  # a regroup repeats the evaluation
            result = generate_answers(Request(work, step, prompts), lambda: _exchange_heartbeat(generation, True))
            put_answers(storage, work.job, step, *result)
    except (OSError, StorageError) as error:
        logging.getLogger(__name__).warning("The answers of step %d were not recorded: %s", step, error)
