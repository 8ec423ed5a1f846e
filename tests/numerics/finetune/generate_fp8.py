"""Writes fp8.safetensors: FP8 tensors, their scales, and as `NAME.expected` what transformers dequantizes them to.

Run it with `.venv-torch/bin/python`.
"""

from pathlib import Path

import torch
from safetensors.torch import save_file
from transformers.integrations.finegrained_fp8 import Fp8Dequantize

BLOCK = 4, 8
TENSORS = {
    "every code": ((16, 16), torch.float32),
    "partial blocks": ((18, 21), torch.float32),
    "one block": ((3, 5), torch.float16),
    "stack": ((3, 6, 11), torch.bfloat16),
}
"""The shape of each tensor, and the dtype of its scales."""


def pad_blocks(values: torch.Tensor, block: tuple[int, int]) -> torch.Tensor:
    """Fill partial blocks with zeros, as DeepSeek defines them. transformers dequantizes only whole blocks."""
    rows, columns = values.shape[-2:]
    return torch.nn.functional.pad(values.float(), (0, -columns % block[1], 0, -rows % block[0]))


def dequantize(codes: torch.Tensor, scales: torch.Tensor, block: tuple[int, int]) -> torch.Tensor:
    values = Fp8Dequantize(None)._dequantize_one(pad_blocks(codes, block), scales, torch.bfloat16)
    return values[..., : codes.shape[-2], : codes.shape[-1]].contiguous()


if __name__ == "__main__":
    torch.manual_seed(0)
    tensors = {}
    for name, (shape, dtype) in TENSORS.items():
        codes = torch.randperm(torch.Size(shape).numel()).to(torch.uint8).reshape(shape).view(torch.float8_e4m3fn)
        scales = torch.rand(pad_blocks(codes, BLOCK)[..., :: BLOCK[0], :: BLOCK[1]].shape).to(dtype) / 100
        scales.view(-1)[-1] = 1.09375 / 64  # some products are ties
        tensors |= {name: codes, f"{name}_scale_inv": scales, f"{name}.expected": dequantize(codes, scales, BLOCK)}
    save_file(tensors, Path(__file__).with_name("fp8.safetensors"))
