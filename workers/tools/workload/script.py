"""The acceptance run's script: data parallelism with MindSpore's own collectives, as under `msrun`.

Each rank trains on its share of the dataset, and prints its final loss on the whole dataset.
"""

import mindspore as ms
import reference
from mindspore import Tensor, communication, dataset, nn, train
from network import build_network, build_optimizer


class Sum(nn.Cell):
    """Adds the outputs of several cells."""

    def __init__(self, cells: list[nn.Cell]) -> None:
        super().__init__()
        self.parts = nn.CellList(cells)

    def construct(self, x: Tensor) -> Tensor:
        """Return the sum."""
        total = self.parts[0](x)
        for number in range(1, len(self.parts)):
            total = total + self.parts[number](x)
        return total


ms.set_context(mode=ms.GRAPH_MODE)
communication.init()
ms.set_auto_parallel_context(parallel_mode="data_parallel", gradients_mean=True)
rank = communication.get_rank()
ranks = communication.get_group_size()
inputs, targets = reference.make_dataset()
network = build_network(reference.WIDTH, Sum)
loss = nn.MSELoss()
batches = [(inputs[rank::ranks], targets[rank::ranks])] * reference.STEPS
model = train.Model(network, loss, build_optimizer(network.trainable_params()))
model.train(1, dataset.GeneratorDataset(batches, ["inputs", "targets"], shuffle=False), dataset_sink_mode=False)
final = float(loss(network(Tensor(inputs)), Tensor(targets)))
print(f"final: {rank} {ms.get_current_device().device_target} {final!r}")  # noqa: T201 - read from the job's log
