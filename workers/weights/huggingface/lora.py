"""LoRA weights in an export: merged into the base weights while streaming, or split off as a peft adapter."""

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial

import numpy as np
from numpy.typing import NDArray

from workers.common.errors import ExportError
from workers.common.messages.reason import Reason
from workers.common.storage.interface import Chunk
from workers.common.storage.lineage import Json
from workers.weights.formats import LazyTensor

Tensors = Mapping[str, LazyTensor]
LORA_NAME = re.compile(r"(.+?)\.lora_.*")
"""Deliberately broad: transformers would only warn about a misnamed LoRA weight, and then run the base model."""
HEAD, EMBEDDING = "lm_head.weight", "model.embed_tokens.weight"
SUFFIXES = ("weight", "lora_A.weight", "lora_B.weight")


def find_modules(names: Iterable[str]) -> list[str]:
    """Return the modules that have LoRA weights."""
    return sorted({match[1] for name in names if (match := LORA_NAME.fullmatch(name))})


def check_shapes(shapes: Mapping[str, tuple[int, ...]]) -> Reason | None:
    """Return why the LoRA weights do not follow peft's names and shapes, or None if they do."""
    extra = {name for name in shapes if LORA_NAME.fullmatch(name)}
    modules = find_modules(extra)
    misnamed = find_modules(extra - {f"{module}.{suffix}" for module in modules for suffix in SUFFIXES})
    for module in modules:
        weight, down, up = (shapes.get(f"{module}.{suffix}", ()) for suffix in SUFFIXES)
        fits = len(down) == len(up) == 2 and up[1] == down[0] and weight == (up[0], down[1])
        if module in misnamed or not fits:
            found = ", ".join(f"{name} {shape}" for name, shape in shapes.items() if name.startswith(f"{module}."))
            return Reason.of("export_lora_shapes", module=module, found=found)
    return None


def merge_adapter(tensors: Tensors, alpha: float) -> Tensors:
    """Return the base tensors with the low-rank updates added."""
    merged = dict(tensors)
    for module in find_modules(tensors):
        weight, down, up = (merged.pop(f"{module}.{suffix}") for suffix in SUFFIXES)
        for tensor in (weight, down, up):
            if not tensor.spec.dtype.startswith("float"):
                raise ExportError(Reason.of("export_lora_dtype", module=module, dtype=tensor.spec.dtype))
        merged[f"{module}.weight"] = LazyTensor(weight.spec, partial(_add_update, weight, down, up, alpha))
    return merged


def extract_adapter(tensors: Tensors, alpha: float, modules_to_save: Sequence[str] = ()) -> tuple[Tensors, Json]:
    """Return the adapter's tensors under peft's names, and the fields of its `LoraConfig`."""
    ranks = {module: tensors[f"{module}.lora_A.weight"].spec.shape[0] for module in find_modules(tensors)}
    largest, short_names = max(ranks.values()), {module.rpartition(".")[2] for module in ranks}
    modules = {name.rpartition(".")[0] for name in tensors}
    selected = {module for module in modules if module.rpartition(".")[2] in short_names}
    config = {
        "peft_type": "LORA",
        "r": largest,
        "rank_pattern": {module: rank for module, rank in ranks.items() if rank != largest},
        "lora_alpha": int(alpha) if alpha.is_integer() else alpha,
        "target_modules": sorted(short_names if selected == ranks.keys() else ranks),
        "inference_mode": True,
    }
    if saved := map_saved_weights(tensors, modules_to_save):
        config |= {"modules_to_save": list(modules_to_save), "ensure_weight_tying": saved.get(HEAD) == EMBEDDING}
    sources = saved | {name: name for name in tensors if LORA_NAME.fullmatch(name)}
    return {f"base_model.model.{name}": tensors[source] for name, source in sources.items()}, config


def map_saved_weights(names: Iterable[str], modules: Sequence[str]) -> dict[str, str]:
    """Return the stored name of each weight of fully trained modules. peft also needs a tied head under its own."""
    prefixes = tuple(f"{module}." for module in modules)
    saved = {name: name for name in names if name.startswith(prefixes)}
    return {HEAD: EMBEDDING} | saved if EMBEDDING in saved and HEAD.startswith(prefixes) else saved


def _add_update(weight: LazyTensor, down: LazyTensor, up: LazyTensor, alpha: float) -> Iterator[Chunk]:
    """Yield weight + alpha / rank × up @ down, computing only the rows that each chunk overlaps."""
    rank, width = down.spec.shape
    left, right, position = _read_matrix(up) * (alpha / rank), _read_matrix(down), 0
    for chunk in weight.read_chunks():
        values = np.frombuffer(chunk, weight.spec.dtype)
        row, column = divmod(position, width)
        position += values.size
        update = (left[row : -(-position // width)] @ right).ravel()[column : column + values.size]
        update += values
        yield update.astype(values.dtype).view(np.uint8).data


def _read_matrix(tensor: LazyTensor) -> NDArray[np.float64]:
    data = b"".join(map(bytes, tensor.read_chunks()))
    return np.frombuffer(data, tensor.spec.dtype).reshape(tensor.spec.shape).astype(np.float64)
