"""Conversion of safetensors to a MindSpore checkpoint. Process arguments: SOURCE TARGET.

It runs as a subprocess because the API server must not import MindSpore.
"""

import sys
from pathlib import Path

import mindspore as ms

from workers.storage.tensors import unpack


def convert(source: Path, target: Path) -> None:
    """Write the tensors of a safetensors file as a MindSpore checkpoint."""
    tensors = sorted(unpack(source.read_bytes()).items())
    ms.save_checkpoint([{"name": name, "data": ms.Tensor(value)} for name, value in tensors], str(target))


if __name__ == "__main__":
    convert(Path(sys.argv[1]), Path(sys.argv[2]))
