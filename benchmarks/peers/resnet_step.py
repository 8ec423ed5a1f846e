"""Baseline steps of benchmarks/programs/resnet18 in PyTorch, in fp32 with channels last."""

import time

import numpy as np
import torch
from torch import nn

from benchmarks.peers.torch_process import Json, serve_calls

CLASSES = 10


def convolve(inputs: int, outputs: int, size: int, stride: int) -> list[nn.Module]:
    """Return a convolution and its normalization."""
    return [nn.Conv2d(inputs, outputs, size, stride, size // 2, bias=False), nn.BatchNorm2d(outputs)]


class Residual(nn.Module):  # type: ignore[misc]
    """The basic block."""

    def __init__(self, inputs: int, outputs: int, stride: int) -> None:
        super().__init__()
        first = convolve(inputs, outputs, 3, stride)
        self.main = nn.Sequential(*first, nn.ReLU(inplace=True), *convolve(outputs, outputs, 3, 1))
        self.skip = nn.Identity() if inputs == outputs else nn.Sequential(*convolve(inputs, outputs, 1, stride))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """Add both branches."""
        return self.main(x).add_(self.skip(x)).relu_()


def create_network() -> nn.Module:
    """Return the network with the program's initial weights."""
    layers = [*convolve(3, 64, 3, 1), nn.ReLU(inplace=True)]
    for inputs, outputs in (64, 64), (64, 128), (128, 256), (256, 512):
        layers += [Residual(inputs, outputs, outputs // inputs), Residual(outputs, outputs, 1)]
    network = nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(512, CLASSES, bias=False))
    rng = np.random.default_rng(1)
    for weight in network.parameters():
        if weight.ndim > 1:
            weight.data = torch.from_numpy(rng.standard_normal(weight.shape, np.float32) / weight[0].numel() ** 0.5)
    return network.to(memory_format=torch.channels_last)


def train_resnet(steps: int, batch_size: int) -> Json:
    """Return the CPU seconds and the loss of each step."""
    network = create_network()
    optimizer = torch.optim.SGD(network.parameters(), 0.001, 0.9, fused=True)
    rng = np.random.default_rng(0)
    images = torch.from_numpy(rng.standard_normal((steps * batch_size, 3, 32, 32), np.float32))
    labels = torch.from_numpy(rng.integers(0, CLASSES, len(images), np.int32)).long()
    seconds = []
    losses = []
    for x, y in zip(images.split(batch_size), labels.split(batch_size), strict=True):
        began = time.process_time()
        optimizer.zero_grad()
        loss = nn.functional.cross_entropy(network(x.contiguous(memory_format=torch.channels_last)), y)
        loss.backward()
        optimizer.step()
        seconds.append(time.process_time() - began)
        losses.append(loss.item())
    return {"seconds": seconds, "losses": losses}


if __name__ == "__main__":
    serve_calls(train_resnet)
