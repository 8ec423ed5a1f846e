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


SCRIPT = """
import sys

import mindspore as ms
import numpy as np
from mindspore import nn

ms.set_context(mode=ms.GRAPH_MODE)
table = np.random.rand(5000, 1000).astype("float32")


class Samples:
    def __len__(self):
        return 14

    def __getitem__(self, index):
        return table[index, :2], table[index, 2:4]


class Acting(ms.Callback):
    def on_train_step_end(self, context):
        if context.original_args().cur_step_num == 2 and sys.argv[1] == "array":
            table[9] = 0
        if context.original_args().cur_step_num == 2 and sys.argv[1] == "mode":
            network.set_train(False)


network = nn.SequentialCell(nn.Dense(2, 2), nn.BatchNorm1d(2))
data = ms.dataset.GeneratorDataset(Samples(), ["x", "y"]).batch(4)
ms.Model(network, nn.MSELoss(), nn.SGD(network.trainable_params(), 0.1)).train(2, data, [Acting()])
"""


@pytest.mark.sample(1, group="elastic runs")
@pytest.mark.parametrize(("option", "code"), [("array", "elastic_callback_array"), ("mode", "elastic_callback_mode")])
def test_a_write_to_a_large_array_and_a_mode_that_the_short_last_batch_compiles_are_refused(tmp_path, option, code):
    (project := tmp_path / "project").mkdir()
    (project / "train.py").write_text(SCRIPT)
    with pytest.raises(LocalFailed, match=f"at step [0-2]: .*{pattern(code)}"):
        train_elastic(tmp_path, option, project=project)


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
