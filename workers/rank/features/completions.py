"""Completions of a program's evaluation prompts. Rank 0 generates them from a checkpoint, whatever the layout."""

import logging
import os
from collections.abc import Callable

from workers.common.errors import StorageError
from workers.common.storage.artifacts.completions import has_completions, put_completions
from workers.inference.process import CompletionRequest, generate_completions
from workers.rank.generation import Generation
from workers.rank.hooks import LeaveIfPlanned


def record_completions(generation: Generation, prompts: str, last: int, leave_if_planned: LeaveIfPlanned) -> None:
    """Store the missing completions up to step `last`, whose checkpoints must be published."""
    rank_state = generation.rank_state

    def exchange_heartbeat(*, is_busy: bool) -> bool:
        """Return whether rank 0 is busy. Without heartbeats, the wait would look like a hang, and delay a rescale."""
        headers = generation.gather_headers(flag=is_busy)
        is_generating = headers[0].flag
        if is_generating:
            leave_if_planned(headers)  # the next generation repeats the evaluation
        return is_generating

    rank_state.channel.update_report(state="evaluating")
    if generation.group.rank == 0:
        for step in rank_state.pending_completions:
            if step <= last:
                _store_completions(generation, step, os.path.abspath(prompts), lambda: exchange_heartbeat(is_busy=True))
    while exchange_heartbeat(is_busy=False):
        pass
    generation.barrier()
    rank_state.pending_completions = tuple(step for step in rank_state.pending_completions if step > last)


def _store_completions(generation: Generation, step: int, prompts: str, poll: Callable[[], object]) -> None:
    work = generation.rank_state.work
    storage = generation.rank_state.storage
    try:
        if not has_completions(storage, work.job, step):  # a regroup repeats the evaluation
            generated = generate_completions(CompletionRequest(work, step, prompts), poll)
            put_completions(storage, work.job, step, *generated)
    except (OSError, StorageError) as error:
        logging.getLogger(__name__).warning("The answers of step %d were not recorded: %s", step, error)
