"""Callbacks get the same random numbers on any rank, and cannot change a step through a mode or for a short time."""

import json

import numpy as np
import pytest

from tests.elastic.runs import read_files, read_final_weights, run_with_crash, train_elastic, train_plain
from tests.support.messages import pattern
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
    counts = [len(set(column)) for column in zip(*draws[:9], strict=True)]
    assert counts.pop(2) == 1  # MindSpore's shuffles follow the script's seed
    assert min(counts) > 7


LOOP_SCRIPT = """
import sys

import mindspore as ms
import numpy as np
from mindspore import nn

ms.set_seed(1)
table = np.random.rand(20, 4).astype("float32")
resize = ms.dataset.vision.Resize(2)


class Samples:
    reads = 0
    cache = [None] * 300

    def __len__(self):
        return len(table)

    def __getitem__(self, index):
        self.reads += 1
        if self.cache[index] is None:
            self.cache[index] = table[index, :2], table[index, 2:]
        return self.cache[index]


def log(*values):
    with open("log.txt", "a") as file:
        print(*values, file=file)


class Resuming(ms.Callback):
    def on_train_begin(self, context):
        context.original_args().cur_step_num = 100

    def on_train_epoch_begin(self, context):
        if context.original_args().cur_epoch_num == 3:
            context.request_stop()

    def on_train_epoch_end(self, context):
        params = context.original_args()
        resize(np.zeros((4, 4, 3), np.uint8))
        log(ms.get_context("mode"))
        ms.set_context(mode=ms.GRAPH_MODE)
        if "exiting" in sys.argv:
            sys.exit(0)
        log(params.cur_epoch_num, params.cur_step_num, params.train_dataset_element[0].asnumpy().shape)
        log([row.tolist() for row, _ in held_out.create_tuple_iterator(num_epochs=1, output_numpy=True)])


class Mixing(ms.Callback):
    def on_train_step_begin(self, context):
        params = context.original_args()
        if params.cur_step_num == 103:
            params.train_dataset_element[0] *= 2


data, held_out = ms.dataset.GeneratorDataset(Samples(), ["x", "y"], shuffle=False).split([0.8, 0.2])
data = data.batch(4).repeat(None if "endless" in sys.argv else 1)
network = nn.Dense(2, 2)
callbacks = [Resuming(), Mixing()] if "mixing" in sys.argv else [Resuming()]
ms.Model(network, nn.MSELoss(), nn.SGD(network.trainable_params(), 0.1)).train(4, data, callbacks)
if "--out" in sys.argv:
    with open(sys.argv[-1], "w") as file:
        file.write("{}")
"""


@pytest.fixture
def loop_project(tmp_path):
    (project := tmp_path / "project").mkdir()
    (project / "train.py").write_text(LOOP_SCRIPT)
    return project


def test_an_exit_in_a_callback_is_refused_with_its_line(tmp_path, loop_project):
    line = LOOP_SCRIPT.splitlines().index("            sys.exit(0)") + 1
    with pytest.raises(LocalFailed, match=pattern("elastic_callback_exit", where=f"train.py, line {line}")):
        train_elastic(tmp_path, "exiting", project=loop_project)


def test_a_held_out_split_a_step_offset_and_a_stop_at_an_epochs_start_are_as_in_plain_mindspore(tmp_path, loop_project):
    train_plain(tmp_path / "plain", project=loop_project)
    train_elastic(tmp_path, project=loop_project)
    assert read_files(tmp_path)["log.txt"] == (tmp_path / "plain/log.txt").read_bytes()


@pytest.mark.parametrize(
    ("option", "code", "step"), [("mixing", "elastic_callback_batch", 3), ("endless", "elastic_endless_repeat", 4)]
)
def test_an_edited_batch_and_an_epoch_that_only_a_callback_ends_are_refused(tmp_path, loop_project, option, code, step):
    with pytest.raises(LocalFailed, match=pattern(code, step=str(step))):
        train_elastic(tmp_path, option, project=loop_project)
