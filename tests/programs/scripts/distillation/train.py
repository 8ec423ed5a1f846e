"""Trains a teacher, then a student, and saves both with MindSpore's own function as a reference for the export."""

import mindspore as ms
import numpy as np
from mindspore import nn
from mindspore.dataset import NumpySlicesDataset

inputs = np.random.default_rng(0).standard_normal((21, 5)).astype(np.float32)
targets = inputs[:, :3]
for name, hidden in (("teacher", 11), ("student", 3)):
    network = nn.SequentialCell(nn.Dense(5, hidden), nn.BatchNorm1d(hidden), nn.Dense(hidden, 3))
    data = NumpySlicesDataset((inputs, targets), ["x", "y"], shuffle=False).batch(7)
    ms.Model(network, nn.MSELoss(), nn.Adam(network.trainable_params(), 0.02)).train(2, data)
    targets = network.set_train(False)(ms.Tensor(inputs)).asnumpy()
    ms.save_checkpoint(network, f"{name}.safetensors", format="safetensors")
