"""Conversion between one matrix per expert and the stacked tensors of transformers and peft.

Programs name the adapters of experts one by one. peft loads those names for only some model types, and silently
drops them for others, so an exported adapter targets the stacked parameters.
"""

import re
from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import partial

import numpy as np

from workers.common.errors import ExportError
from workers.common.messages.reason import Reason
from workers.common.storage.checkpoints.index import TensorSpec
from workers.common.storage.interface import Chunk
from workers.weights.dtypes import read_array
from workers.weights.formats import LazyTensor

PROJECTIONS = {"gate_up_proj": ("gate_proj", "up_proj"), "down_proj": ("down_proj",)}
"""The matrices that each expert has in a stacked parameter, in order."""
STACKED_NAME = re.compile(r"(.+\.experts)\.(gate_up_proj|down_proj)")
EXPERT_WEIGHT = re.compile(r"(.+\.experts)\.(\d+)\.(gate_proj|down_proj)\.weight")


@dataclass(frozen=True, slots=True)
class Stack:
    """A parameter that holds one or two projections of all experts of a layer."""

    parent: str
    parameter: str
    experts: int
    matrix_shape: tuple[int, ...]

    @property
    def name(self) -> str:
        """The parameter's full name."""
        return f"{self.parent}.{self.parameter}"

    def list_modules(self) -> list[str]:
        """Return the per-expert name of each matrix, in the stored order."""
        names = PROJECTIONS[self.parameter]
        return [f"{self.parent}.{expert}.{name}" for expert in range(self.experts) for name in names]


def find_stacks(shapes: Mapping[str, tuple[int, ...]]) -> list[Stack]:
    """Return the stacked parameters that transformers has for these weights, however they are stored."""
    stacks = []
    matrices: defaultdict[tuple[str, str], list[tuple[int, ...]]] = defaultdict(list)
    for name, shape in shapes.items():
        match = STACKED_NAME.fullmatch(name)
        if match and len(shape) == 3:
            stacks.append(Stack(match[1], match[2], shape[0], (shape[1] // len(PROJECTIONS[match[2]]), shape[2])))
        elif match := EXPERT_WEIGHT.fullmatch(name):
            matrices[match[1], match[3].replace("gate", "gate_up")].append(shape)
    return stacks + [Stack(*key, len(found), found[0]) for key, found in matrices.items()]


def split_stack(stack: Stack, tensor: LazyTensor) -> Iterator[LazyTensor]:
    """Yield the matrices of a stacked tensor, holding one at a time in memory."""
    spec = TensorSpec(tensor.spec.dtype, stack.matrix_shape)
    pending = bytearray()
    for chunk in tensor.read_chunks():
        pending += chunk
        while len(pending) >= spec.nbytes:
            yield LazyTensor(spec, [bytes(pending[: spec.nbytes])].__iter__)
            del pending[: spec.nbytes]


def stack_factors(stack: Stack, tensors: Mapping[str, LazyTensor]) -> tuple[LazyTensor, LazyTensor]:
    """Return peft's A and B for a stack. Adapters of both its projections become one of twice the rank."""
    modules = stack.list_modules()
    count = len(PROJECTIONS[stack.parameter])
    adapted = {index: name for index, name in enumerate(modules) if f"{name}.lora_A.weight" in tensors}
    slots = sorted({index % count for index in adapted})
    downs, ups = ([tensors[f"{name}.lora_{factor}.weight"] for name in adapted.values()] for factor in "AB")
    if len(adapted) != len(slots) * stack.experts or len({item.spec for item in downs}) > 1:
        raise ExportError(Reason.of("export_uneven_experts", module=stack.parent))
    height, width = stack.matrix_shape
    total_rank = len(downs) * downs[0].spec.shape[0]
    return (
        LazyTensor(TensorSpec("float32", (total_rank, width)), partial(_concatenate_downs, downs)),
        LazyTensor(TensorSpec("float32", (count * height, total_rank)), partial(_interleave_ups, stack, slots, ups)),
    )


def _concatenate_downs(downs: list[LazyTensor]) -> Iterator[Chunk]:
    return (read_array(item, "float32").tobytes() for item in downs)


def _interleave_ups(stack: Stack, slots: list[int], ups: list[LazyTensor]) -> Iterator[Chunk]:
    """Yield B with the axes (output, rank, expert). It is block-diagonal, so that the projections stay independent."""
    height, rank = ups[0].spec.shape
    whole = np.zeros((len(PROJECTIONS[stack.parameter]), height, len(slots), rank, stack.experts), np.float32)
    for index, item in enumerate(ups):
        expert, block = divmod(index, len(slots))
        whole[slots[block], :, block, :, expert] = read_array(item, "float32")
    yield whole.tobytes()
