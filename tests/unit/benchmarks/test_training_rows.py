"""The checks and workloads of the scoreboard's training rows, and the published estimates of the MFU."""

import math
import re
from dataclasses import replace

import pytest

from benchmarks.recipe_jobs import Training, compare_steps
from benchmarks.scoreboard import finetune, steps
from service.planning.assumptions import ESTIMATED_MFU
from service.settings import ROOT


@pytest.mark.parametrize(("loss", "is_wrong"), [(1.00005, False), (0.9998, True), (math.nan, True)])
def test_steps_are_compared_without_the_first_and_need_the_peers_losses(loss, is_wrong):
    ours = Training([9, 3, 2], {"loss": [3, 2, loss]}, 1)
    result = compare_steps("row", ours, "peer", Training([1, 5, 6], {"loss": [3, 2, 1]}, 1))
    assert (result.muster, result.references, bool(result.wrong)) == ([2], {"peer": [5]}, is_wrong)


@pytest.mark.parametrize(
    ("losses", "is_wrong"),
    [([3.0002, 2.001, 0.99], False), ([3.001, 2, 1], True), ([3, 2, 1.03], True), ([3, 2, math.nan], True)],
)
def test_the_losses_of_experts_may_drift_by_a_share_of_their_change(losses, is_wrong):
    ours, theirs = (Training([1, 1, 1], {"loss": each}, 1) for each in (losses, [3, 2, 1]))
    assert bool(compare_steps("row", ours, "peer", theirs, has_experts=True).wrong) == is_wrong


@pytest.mark.parametrize("change", [{"steps": 71}, {"losses": [0.4]}, {"losses": [3, 0.5]}, {"losses": [3, math.nan]}])
def test_a_fine_tune_with_less_work_or_another_loss_is_wrong(change):
    theirs = finetune.Run(1, 1, 72, [3, 0.4])
    assert not finetune.explain_difference(replace(theirs, losses=[3.3, 0.44]), theirs)
    assert finetune.explain_difference(replace(theirs, **change), theirs)


def test_the_lora_records_have_no_common_prefix():
    records = steps.cut_records([index // 200 for index in range(20_000)])
    assert len({record["input_ids"][0] for record in records}) == len(records) == 4 * steps.LORA_STEPS


def test_the_doctor_compares_the_mfu_with_the_published_estimates():
    page = (ROOT / "docs/decisions/runtime.md").read_text("utf-8")
    published = dict(re.findall(r"^\| Qwen3-8B \| (\S+) \|.* (\S+) \|$", page, re.MULTILINE))
    declared = {f"{length:,}": f"{100 * low:.0f}–{100 * high:.0f}" for length, (low, high) in ESTIMATED_MFU.items()}
    assert declared.items() <= published.items(), "copy the study's ranges to service/planning/assumptions.py"
