"""Callbacks get the same random numbers on any rank, and cannot change a step through a mode or for a short time."""

import json

import numpy as np
import pytest

from tests.elastic.runs import read_files, read_final_weights, run_with_crash, train_elastic, train_plain
from tests.messages import pattern
from workers.local import LocalFailed

pytestmark = pytest.mark.mindspore


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("options", "code", "step"),
    [
        ("--network batch_norm --callbacks FreezingFirst", "elastic_callback_mode", 0),
        ("--network batch_norm --callbacks FreezingAll", "elastic_callback_mode", 7),
        ("--mode pynative --callbacks Pulsing", "elastic_callback_changes", 6),
    ],
)
def test_a_change_is_refused_before_the_first_step_that_it_would_affect(tmp_path, options, code, step):
    with pytest.raises(LocalFailed, match=pattern(code, step=str(step))):
        train_elastic(tmp_path, options)


@pytest.mark.sample(1, group="elastic runs")
@pytest.mark.parametrize("options", ["--network batch_norm --callbacks Freezing", "--callbacks FreezingFirst"])
def test_a_mode_that_plain_mindspore_ignores_is_accepted(tmp_path, options):
    expected = train_plain(tmp_path / "plain", options)
    train_elastic(tmp_path, options)
    weights = read_final_weights(tmp_path)
    assert weights["last.weight"] == pytest.approx(expected["last.weight"], abs=1e-5)


@pytest.mark.sample(1)
@pytest.mark.parametrize("mode", ["graph", "pynative"])
def test_the_callbacks_random_numbers_depend_on_neither_ranks_nor_failures(tmp_path, mode):
    options = f"--mode {mode} --callbacks Drawing"
    train_elastic(tmp_path / "alone", options, workers=2)
    run_with_crash(tmp_path / "crashed", options, survives=True)
    draws, again = (json.loads(read_files(tmp_path / name)["seen.json"])["losses"] for name in ("alone", "crashed"))
    assert draws == again
    assert [each[0] for each in draws[9:]] == np.random.RandomState(7).rand(12).tolist()
    assert all(len(set(column)) > 7 for column in zip(*draws[:9], strict=True))
