"""Dataset sink mode of plain MindSpore, through the emulator's device queue."""

from contextlib import closing

import numpy as np
import pytest

from tests.cann.node import create_node
from tests.cann.traces import record
from tests.cann.worker import Worker

BATCHES = 6
EPOCHS = 2


def train(is_graph, is_sink):
    """Return the bytes of the final weights, and the number of batches that the device took from its queue."""
    import mindspore as ms

    rng = np.random.default_rng(0)
    rows = [rng.normal(size=(2 * BATCHES, width)).astype(np.float32) for width in (3, 2)]
    data = ms.dataset.GeneratorDataset(list(zip(*rows, strict=True)), ["x", "y"], shuffle=False).batch(2)
    network = ms.nn.Dense(3, 2, weight_init="ones", bias_init="zeros")
    model = ms.train.Model(network, ms.nn.MSELoss(), ms.nn.Momentum(network.trainable_params(), 0.1, 0.9))
    ms.set_context(mode=ms.GRAPH_MODE if is_graph else ms.PYNATIVE_MODE)
    with record() as trace:
        model.train(EPOCHS, data, dataset_sink_mode=is_sink)
    return [weight.asnumpy().tobytes() for weight in network.trainable_params()], trace.kernels["dequeue"]


@pytest.mark.mindspore
def test_sink_mode_gives_the_weights_of_training_without_it(tmp_path):
    # Graph mode and the dataset's threads would outlast the test in the shared process.
    with closing(Worker(create_node(tmp_path, 1))) as worker:
        for is_graph in False, True:
            expected, _ = worker.call(train, is_graph, False)
            assert worker.call(train, is_graph, True) == (expected, EPOCHS * BATCHES)
