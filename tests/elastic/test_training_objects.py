"""What a callback changes is named at once if the training could read it, at any step."""

import argparse
import multiprocessing
import operator
import os
import threading
from itertools import product
from types import SimpleNamespace

import numpy as np
import pytest

from workers.common.messages.reason import kind_of

ms = pytest.importorskip("mindspore")
pytestmark = pytest.mark.mindspore
OFFSET = 0.0
MEANS = []


class Network(ms.nn.Cell):
    factor = 1.0

    def __init__(self, script):
        super().__init__()
        self.script = script
        self.dense = ms.nn.Dense(2, 2)
        self.masks = {}
        self.last = None

    def construct(self, x):
        script = self.script
        self.last = x
        self.masks.setdefault(x.shape, 1.0)
        scale = script.state["penalty"] * script.state.get("boost", 1.0) * script.args.gamma * script.read_closure()
        scale *= sum(script.terms.values()) * script.stages[0] * len(script.frozen) * float(os.environ.get("GAIN", "1"))
        return self.dense(x) * scale * self.factor + OFFSET


class Samples:
    def __init__(self):
        self.large = np.zeros((5 << 10, 1 << 10), np.float32)
        self.medium = np.zeros(1 << 16, np.float32)
        self.files = [str(index) for index in range(1000)]
        self.banned = {}
        self.shift = multiprocessing.Value("i", 0)
        self.is_late = threading.Event()

    def __len__(self):
        return 4

    def __getitem__(self, index):
        index += self.shift.value + self.is_late.is_set()
        return self.large[index, :2] + self.medium[index] + int(self.files[index]) * (index not in self.banned)


def start(act, **held):
    """Return the objects of a script whose callback calls `act`, and their watch after the first forward pass."""
    from workers.compute.elastic.training_objects import TrainingObjects

    closed = [1.0]
    script = SimpleNamespace(
        state={"penalty": 1.0, "best": 0.0}, terms={"first": 1.0}, stages=[1.0], frozen={"a"}, closed=closed
    )
    script.args = argparse.Namespace(gamma=1.0, loss=0.0, monitor="loss", results={})
    script.read_closure = lambda: closed[0]
    samples = Samples()
    crop = ms.dataset.vision.CenterCrop(2)
    network = Network(script)
    data = ms.dataset.GeneratorDataset(samples, ["x"]).map(crop)
    model = ms.Model(network)
    training = TrainingObjects(SimpleNamespace(model=model, arguments={"train_dataset": data}))
    network(ms.ops.ones((1, 2)))
    reach = SimpleNamespace(**vars(script), network=network, samples=samples, crop=crop, view=samples.large[2:4])
    reach.model = model
    training.begin(SimpleNamespace(network=network, custom=[SimpleNamespace(act=act, reach=held or reach)]))
    network(ms.ops.ones((1, 2)))
    return reach, training


def watch(training, act, reach):
    with training.watching(is_between_epochs=False) as changed:
        act(reach)
    return changed


@pytest.fixture(autouse=True)
def _use_pynative_mode(monkeypatch):
    before = ms.get_context("mode")
    ms.set_context(mode=ms.PYNATIVE_MODE)
    monkeypatch.setattr(Network, "factor", 1.0)
    monkeypatch.setitem(globals(), "OFFSET", 0.0)
    monkeypatch.setenv("GAIN", "1")
    yield
    ms.set_context(mode=before)


def set_global(_):
    global OFFSET  # noqa: PLW0603 - as a script does
    OFFSET = 1.0


CHANGES = {
    "state['penalty']": lambda s: s.state.update(epoch=1, penalty=2.0),
    "state['boost']": lambda s: s.state.update(boost=2.0),
    "terms['second']": lambda s: s.terms.update(second=2.0),
    "terms['first']": lambda s: s.terms.update(first=2.0),
    "banned[3]": lambda s: s.samples.banned.update({3: True}),
    "shift.value": lambda s: setattr(s.samples.shift, "value", 1),
    "is_late.is_set": lambda s: s.samples.is_late.set(),
    "stages": lambda s: s.stages.insert(0, 2.0),
    "frozen": lambda s: s.frozen.add("b"),
    "closed": lambda s: s.closed.insert(0, 2.0),
    "args.gamma": lambda s: setattr(s.args, "gamma", 2.0),
    "factor": lambda s: setattr(Network, "factor", 2.0),
    "OFFSET": set_global,
    "GAIN": lambda s: os.environ.update(GAIN="2"),
    "size": lambda s: setattr(s.crop, "size", (1, 1)),
    "medium": lambda s: s.samples.medium.fill(1),
    "files": lambda s: s.samples.files.reverse(),
    "requires_grad": lambda s: setattr(s.network.dense.bias, "requires_grad", False),
    "model.train_network": lambda s: setattr(s.model, "_train_network", ms.nn.Identity()),
    "network.dense": lambda s: setattr(s.network, "dense", ms.nn.Identity()),
    "dense": lambda s: s.network.dense.register_forward_hook(lambda cell, inputs, output: -output),
}


@pytest.mark.parametrize("name", CHANGES)
def test_a_change_between_two_steps_is_named(name):
    reach, training = start(CHANGES[name])
    changed = watch(training, CHANGES[name], reach)
    assert changed[0].endswith(name)


def test_what_the_training_does_not_read_may_change_again_and_again():
    def evaluate(script):
        script.state["epoch"] = script.state.get("epoch", 0) + 1
        script.args.loss += 1
        script.args.results[script.state["epoch"]] = 0.5
        script.network.masks.pop((1, 2), None)
        script.crop(np.zeros((4, 4, 3), np.uint8))
        script.network(ms.ops.ones((script.state["epoch"] + 1, 2)))
        assert not ms.Tensor(script.samples.large).any()

    reach, training = start(evaluate)
    assert watch(training, evaluate, reach) == watch(training, evaluate, reach) == []


def record_output(cell, inputs, output):
    MEANS.append(output.mean())


def clear_output(cell, inputs, output):
    output[0] = 0


def set_factor(cell, inputs, output):
    Network.factor = 2.0


def test_an_unread_entry_and_an_observing_hook_are_each_named_once_in_a_warning():
    def observe(script):
        script.state["best"] += 1
        script.network.dense.register_forward_hook(record_output)

    reach, training = start(observe)
    assert watch(training, observe, reach) == []
    assert sorted(map(kind_of, training.take_notes())) == ["elastic_observing_hook", "elastic_unread_entry"]
    assert watch(training, observe, reach) == training.take_notes() == []
    for hook in (clear_output, set_factor):
        assert watch(training, lambda s, hook=hook: s.network.dense.register_forward_hook(hook), reach)


def test_a_value_that_the_network_writes_and_a_callback_reads_is_named_in_a_warning():
    def report(script):
        return script.network.last

    reach, training = start(report)
    assert watch(training, report, reach) == []
    assert [*map(kind_of, training.take_notes())] == ["elastic_partial_value"]


def test_only_an_iterator_that_outlives_the_callback_is_named_in_a_warning():
    data = ms.dataset.GeneratorDataset(lambda: iter(np.zeros((4, 1))), ["x"]).batch(2)
    reach, training = start(print)
    watch(training, lambda _: next(data.create_tuple_iterator(num_epochs=1)), reach)
    assert training.take_notes() == []
    watch(training, next, kept := data.create_tuple_iterator(num_epochs=1))
    kept.stop()
    assert [*map(kind_of, training.take_notes())] == ["elastic_kept_iterator"]


def test_a_large_array_and_its_views_are_read_only_in_callbacks():
    """Muster recognizes the error by NumPy's message, which differs between the kinds of writes."""
    from workers.compute.elastic.training_objects import is_protected_write

    reach, training = start(print)
    writes = (
        lambda row: row.fill(1),
        lambda row: operator.setitem(row, 0, 1),
        lambda row: operator.imul(row, 2),
        lambda row: np.copyto(row, 1),
        lambda row: row.put(0, 1),
        lambda row: row.sort(),
        np.random.default_rng(0).shuffle,
    )
    for array, write in product((reach.samples.large, reach.view), writes):
        with pytest.raises(ValueError, check=is_protected_write):
            watch(training, lambda _, array=array, write=write: write(array[1]), reach)
        assert array.flags.writeable
    assert not is_protected_write(ValueError("I/O operation on closed file"))


def test_data_that_no_callback_reaches_is_compared_only_between_epochs():
    reach, training = start(print, losses=[])
    assert watch(training, CHANGES["files"], reach) == []
    with training.watching(is_between_epochs=True) as changed:
        CHANGES["medium"](reach)
    assert changed == ["dataset.children[0].source.medium"]


def test_between_epochs_a_large_array_is_refused_only_if_its_values_change():
    reach, training = start(None)
    for limit, count in ((0, 0), (1, 1)):
        with training.watching(is_between_epochs=True) as changed:
            reach.view[reach.view < limit] = limit
        assert len(changed) == count
