"""Digests, anomaly decisions, votes and verdicts."""

import math

import numpy as np
import pytest

from workers.common.storage.artifacts.replays import summarize_verification
from workers.common.storage.checkpoints.lineage import Checkpoint, select_kept
from workers.common.wire.protocol import AnomalyPolicy
from workers.data.cache import FOLDER_VARIABLE
from workers.numerics.digests import CHUNK, NON_FINITE, GradientHasher, add_digests
from workers.numerics.flat_buffer import lay_out
from workers.numerics.policies import voting
from workers.numerics.policies.anomalies import History, StepReading, find_anomaly
from workers.text.dataset import TextOptions, load_dataset

POLICY = AnomalyPolicy("skip", budget=1, window=10, loss_factor=3, gradient_factor=5)


def digest_gradients(gradients):
    layout = lay_out([(name, "gradient", value.shape) for name, value in gradients.items()])
    flat = layout.empty()
    for slot in layout.slots:
        slot.view(flat)[...] = gradients[slot.name]
    return GradientHasher(flat, {slot.name: slot for slot in layout.slots}).finish()[1]


def test_a_digest_changes_with_the_order_of_elements_and_tensors():
    one = np.float32([1, 2]).repeat(CHUNK)
    two = np.float32([2, 1]).repeat(CHUNK)
    cases = {"a": one, "b": two}, {"a": two, "b": one}, {"a": one, "b": one}, {"b": two, "a": one}
    assert len({add_digests(digest_gradients(case).values()) for case in cases}) == 3


@pytest.mark.parametrize("last", [3e38, math.inf, -math.inf, math.nan])
def test_only_non_finite_gradients_are_flagged(last):
    gradient = np.append(np.ones(CHUNK + 2, np.float32), np.float32(last))
    assert (digest_gradients({"w": gradient})["w"] != NON_FINITE) == math.isfinite(last)


@pytest.mark.parametrize(
    ("usual", "loss", "norm", "subject"),
    [(1, 2.9, 4.9, None), (1, 3.1, 1, "loss"), (1, 1, 5.1, "gradient"), (-1, -0.5, 1, None), (0, 0.1, 1, None)],
)
def test_spikes_are_relative_to_the_recent_steps(usual, loss, norm, subject):
    found = find_anomaly(History((usual,) * 10, (1,) * 10), POLICY, StepReading(11, loss, norm, True), 100)
    assert (found and found.subject) == subject


def test_the_budget_ends_the_job_and_a_resumed_job_has_its_own():
    history = History(dropped=((3, 2),))
    reading = StepReading(5, math.nan, None, False)
    assert [find_anomaly(each, POLICY, reading, 100).action for each in (history, history.start_job(4))] == [
        "fail",
        "skip",
    ]


@pytest.mark.parametrize(
    ("repeats", "disputed", "expected"),
    [
        ([(1, 4)] * 8, [], voting.FaultAttribution((2,), is_permanent=True)),
        ([(1, 2)] * 8, [(1, 4)], voting.FaultAttribution((2,))),
        ([(1, 2), (1, 4)] * 4, [], voting.FaultAttribution((2,))),
        ([(3, 4)] * 8, [], voting.FaultAttribution()),
    ],
    ids=["permanent", "once", "coin flip", "received"],
)
def test_only_a_recurring_error_from_correct_inputs_is_permanent(repeats, disputed, expected):
    good = voting.RecomputeResult(0, ((1, 2),) * 8)
    assert voting.attribute_fault([good, good, voting.RecomputeResult(0, (*repeats,), (*disputed,))]) == expected


def test_only_a_steady_minority_loads_other_samples():
    usual, other, random = (voting.RecomputeResult(0, each) for each in (((2,),) * 8, ((4,),) * 8, ((2,), (4,)) * 4))
    assert voting.find_steady_minority([other, usual, other, usual, usual]) == (0, 2)
    assert voting.find_steady_minority([usual, other]) == voting.find_steady_minority([usual, usual, random]) == ()


def test_retention_keeps_periodic_checkpoints_and_the_last_before_an_audit():
    saved = [Checkpoint(step, 1, step, {"head": {"pinned": [10]}}) for step in range(3, 22, 3)]
    assert select_kept(saved, {21}, 12) == {9, 12, 21}


@pytest.mark.parametrize(
    ("runs", "outcome"),
    [
        ([(0, 5, None), (5, 9, None)], "verified"),
        ([(0, 4, None), (5, 9, None)], "partial"),
        ([(0, 5, None), (5, 9, 7)], "differs"),
        ([(0, 9, 7), (0, 9, None)], "verified"),
    ],
)
def test_verifications_combine_into_one_verdict(runs, outcome):
    common = {"kind": "verify", "origin": 0, "text": "", "text_parts": None}
    reports = [
        common | {"start": start, "step": step, "differs_at": at, "outcome": "differs" if at else "confirmed"}
        for start, step, at in runs
    ]
    assert summarize_verification(reports, 9)["outcome"] == outcome


def test_packed_records_keep_their_file_and_line(tmp_path, monkeypatch):
    monkeypatch.setenv(FOLDER_VARIABLE, str(tmp_path / "cache"))
    (path := tmp_path / "数据.jsonl").write_text('{"input_ids": [1, 2]}\n\n{"input_ids": [3]}\n{"input_ids": [4, 5]}\n')
    documents = load_dataset([path], None, TextOptions(8)).train.unpack_sample(0)
    assert [place.parts["values"] for place in documents.locate_sample(1)] == [{"file": path.name, "line": 4}]
    assert documents[1][0][:3].tolist() == [4, 5, 0]
