"""The job information that `ctx` exposes to a program."""

from pathlib import Path

import pytest

from tests.support.messages import pattern
from workers.common.errors import ProgramError
from workers.program import Context
from workers.rank_hooks import RankHooks


def test_a_job_that_counts_epochs_knows_its_steps_with_its_dataset() -> None:
    assert Context(0, {}, Path(), RankHooks(7)).steps == 7
    context = Context(0, {}, Path(), hooks := RankHooks())
    with pytest.raises(ProgramError, match=pattern("refused_steps")):
        _ = context.steps
    hooks.steps = 21
    assert context.steps == 21


def test_a_learning_rate_follows_the_samples_of_a_step_after_a_warm_up() -> None:
    context = Context(0, {}, Path(), RankHooks(4), batch=512)
    assert context.rate(0.1, per_batch=256, warmup=2) == [0.1, 0.2, 0.2, 0.2]
    with pytest.raises(ProgramError, match=pattern("refused_rate", batch=0)):
        context.rate(0.1, per_batch=0)
