"""Trains a tiny network and prints its weights' digest. `sizes` is found only through PYTHONPATH=src."""

import hashlib
import subprocess
import sys

import mindspore as ms
import numpy as np
from mindspore import dataset, nn
from sizes import WIDTH


def main():
    subprocess.run([sys.executable, "-Pc", "import sizes, pkg"], check=True)
    ms.set_seed(1)
    inputs = np.random.RandomState(0).randn(15, WIDTH).astype(np.float32)
    data = dataset.NumpySlicesDataset((inputs, inputs[:, :3]), ["x", "y"], shuffle=False).batch(5)
    net = nn.Dense(WIDTH, 3)
    ms.Model(net, nn.MSELoss(), nn.SGD(net.trainable_params(), 0.1)).train(2, data)
    print("RESULT", sys.argv[1:], hashlib.sha256(net.weight.asnumpy().tobytes()).hexdigest())
