"""What a long job forgets: failures that are not in a row, and the seals of old restarts."""

from dataclasses import replace
from itertools import accumulate

import pytest

from service.control.health.retries import choose_backoff, count_failures_in_row, has_hccl_failed
from service.control.state.job import GenerationSpeed, PastFailure, Snapshot
from tests.support.builders import DIGEST, job
from workers.common.messages.reason import Reason
from workers.common.spec.model import JobSpec
from workers.common.storage.checkpoints.lineage import KEPT_SEALS, Broken, Checkpoint, Seal, select_obsolete_seals

DAY_IN_STEPS = 86_400


def build_snapshot(steps, step, kind="RANK_CRASH", step_seconds=1.0, cause="x"):
    past = tuple(PastFailure(kind, -1, cause, each) for each in steps)
    speeds = (GenerationSpeed(2, 10, 10 * step_seconds, 0, 0),)
    return Snapshot(job(step=step), None, (), past, generation_speeds=speeds)


@pytest.mark.parametrize(
    ("steps", "step", "step_seconds", "count"),
    [
        ([100], 119, 1, 1),
        ([100], 120, 1, 0),
        ([0, 19, 38, 57], 76, 1, 4),
        ([0, 20, 39], 39, 1, 2),
        ([100], 102, 600, 1),
        ([100], 103, 600, 0),
        ([100], 101, 7200, 1),
        ([100], 102, 7200, 0),
    ],
)
def test_twenty_new_steps_or_half_an_hour_of_them_end_a_row(steps, step, step_seconds, count):
    snapshot = build_snapshot(steps, step, step_seconds=step_seconds)
    assert count_failures_in_row(snapshot, "RANK_CRASH") == count
    assert choose_backoff(snapshot, "RANK_CRASH").total_seconds() == 0.2 * 2**count
    assert count_failures_in_row(snapshot, "HANG") == 0


@pytest.mark.parametrize(("step", "is_remembered"), [(DAY_IN_STEPS - 1, True), (DAY_IN_STEPS, False)])
def test_failed_audits_and_a_stall_of_hccl_count_for_a_day_of_new_steps(step, is_remembered):
    assert count_failures_in_row(build_snapshot([0], step, "CORRUPTION"), "CORRUPTION") == is_remembered
    stall = Reason.of("hccl_broken", why=Reason.of("hccl_stalled", seconds=60))
    assert has_hccl_failed(build_snapshot([0], step, "NODE_LOST", cause=stall)) == is_remembered


@pytest.mark.parametrize(
    ("lengths", "since", "steps_total", "count"),
    [
        ([70, 100, 100, 100], 100, 0, 3),
        ([70, 100, 100], 100, 0, 0),
        ([100, 100, 100], 101, 0, 0),
        ([100, 100, 100], 100, 1000, 0),
    ],
)
def test_equal_attempts_of_a_script_without_a_last_step_are_in_a_row(lengths, since, steps_total, count):
    past = tuple(
        PastFailure("USER", end, "x", end, steps) for end, steps in zip(accumulate(lengths), lengths, strict=True)
    )
    script = JobSpec.model_validate({"name": "job", "bundle": DIGEST, "script": "train.py"})
    looping = replace(job(step=sum(lengths) + since), spec=script, steps_total=steps_total)
    assert count_failures_in_row(Snapshot(looping, None, (), past), "USER") == count


def test_old_seals_are_deleted_unless_they_void_a_checkpoint_or_record_a_rewind():
    seals = [Seal(number, number, 10 * number, is_rewind=number == 2) for number in range(1, KEPT_SEALS + 5)]
    late = Checkpoint(99, generation=2, step=35, manifest={})
    assert select_obsolete_seals([*seals, late]) == [seals[0], seals[3]]
    assert select_obsolete_seals([*seals, Broken(99, "missing")]) == []
