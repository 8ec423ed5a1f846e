"""LoRA weights in an export: merged into the base weights while streaming, or split off as a peft adapter."""

import math
import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from functools import partial
from statistics import mode

import numpy as np

from workers.common.errors import ExportError
from workers.common.messages.reason import Json, Reason
from workers.common.storage.interface import Chunk
from workers.weights.dtypes import read_array
from workers.weights.formats import LazyTensor
from workers.weights.huggingface.experts import Stack, find_stacks, split_stack, stack_factors
from workers.weights.huggingface.multimodal import is_multimodal
from workers.weights.pretrained.tying import EMBEDDINGS, HEAD

Tensors = Mapping[str, LazyTensor]
Alpha = float | Mapping[str, float]
"""`lora_alpha` of all modules, or of each."""
LORA_NAME = re.compile(r"(.+?)\.lora_.*")
"""Deliberately broad: transformers would only warn about a misnamed LoRA weight, and then run the base model."""
FACTORS = ("lora_A.weight", "lora_B.weight")
SUFFIXES = ("weight", *FACTORS)


def find_modules(names: Iterable[str]) -> list[str]:
    """Return the modules that have LoRA weights."""
    return sorted({match[1] for name in names if (match := LORA_NAME.fullmatch(name))})


def check_shapes(shapes: Mapping[str, tuple[int, ...]]) -> Reason | None:
    """Return why the LoRA weights do not follow peft's names and shapes, or None if they do."""
    stacks = [stack for stack in find_stacks(shapes) if stack.name in shapes]
    shapes = {**shapes, **{f"{name}.weight": item.matrix_shape for item in stacks for name in item.list_modules()}}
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


def merge_adapter(tensors: Tensors, alpha: Alpha) -> Tensors:
    """Return the base tensors with the low-rank updates added."""
    merged = {name: tensor for name, tensor in tensors.items() if not LORA_NAME.fullmatch(name)}
    stacks = [stack for stack in _find_adapted_stacks(tensors) if stack.name in tensors]
    stacked = {module: stack.name for stack in stacks for module in stack.list_modules()}
    for module in find_modules(tensors):
        weight = tensors[stacked.get(module, f"{module}.weight")]
        if not weight.spec.dtype.startswith("float"):
            raise ExportError(Reason.of("export_lora_dtype", module=module, dtype=weight.spec.dtype))
        if module not in stacked:
            merged[f"{module}.weight"] = LazyTensor(weight.spec, partial(_add_update, weight, tensors, module, alpha))
    for stack in stacks:
        merged[stack.name] = LazyTensor(tensors[stack.name].spec, partial(_add_updates, stack, tensors, alpha))
    return merged


def extract_adapter(tensors: Tensors, alpha: Alpha, modules_to_save: Sequence[str] = ()) -> tuple[Tensors, Json]:
    """Return the adapter's tensors under peft's names, and the fields of its `LoraConfig`."""
    ranks = {module: tensors[f"{module}.lora_A.weight"].spec.shape[0] for module in find_modules(tensors)}
    largest = max(ranks.values())
    stacks = _find_adapted_stacks(tensors)
    modules = sorted(ranks.keys() - {module for stack in stacks for module in stack.list_modules()})
    alphas = {module: _get_alpha(alpha, module) for module in ranks}
    usual = mode(alphas.values())
    config: Json = {
        "peft_type": "LORA",
        "r": largest,
        "rank_pattern": {module: ranks[module] for module in modules if ranks[module] != largest},
        "lora_alpha": int(usual) if usual.is_integer() else usual,
        "target_modules": _shorten_targets(modules, tensors),
        "inference_mode": True,
    }
    if others := {module: alphas[module] for module in modules if alphas[module] != usual}:
        config["alpha_pattern"] = others
    if saved := map_saved_weights(tensors, modules_to_save):
        config |= {"modules_to_save": list(modules_to_save), "ensure_weight_tying": saved.get(HEAD) in EMBEDDINGS}
    adapter = {name: tensors[source] for name, source in saved.items()}
    adapter |= {f"{module}.{suffix}": tensors[f"{module}.{suffix}"] for module in modules for suffix in FACTORS}
    if stacks:
        factors, fields = _extract_experts(stacks, tensors, ranks, alpha)
        adapter |= factors
        config |= fields | {name: config.get(name, {}) | fields[name] for name in ("rank_pattern", "alpha_pattern")}
    return {f"base_model.model.{name}": tensor for name, tensor in adapter.items()}, config


def map_saved_weights(names: Iterable[str], modules: Sequence[str]) -> dict[str, str]:
    """Return the stored name of each weight of fully trained modules. peft also needs a tied head under its own."""
    prefixes = tuple(f"{module}." for module in modules)
    saved = {name: name for name in names if name.startswith(prefixes)}
    embedding = next((name for name in EMBEDDINGS if name in saved), None)
    if embedding and HEAD.startswith(prefixes):
        return {HEAD: embedding} | saved
    return saved


def _get_alpha(alpha: Alpha, module: str) -> float:
    return alpha[module] if isinstance(alpha, Mapping) else alpha


def _find_adapted_stacks(tensors: Tensors) -> list[Stack]:
    stacks = find_stacks({name: item.spec.shape for name, item in tensors.items()})
    adapted = set(find_modules(tensors))
    return sorted((item for item in stacks if adapted.intersection(item.list_modules())), key=lambda item: item.name)


def _shorten_targets(targets: list[str], names: Collection[str]) -> list[str]:
    """Return the last components of the module names, if they select the same modules."""
    # peft extends short names to experts. They also match a language model that was loaded without its multimodal
    # wrapper, and peft then loads none of the weights instead of failing.
    if is_multimodal(names) or any(".experts." in name for name in names):
        return targets
    short_names = {name.rpartition(".")[2] for name in targets}
    modules = {name.rpartition(".")[0] for name in names}
    selected = {module for module in modules if module.rpartition(".")[2] in short_names}
    return sorted(short_names) if selected == set(targets) else targets


def _extract_experts(
    stacks: Sequence[Stack], tensors: Tensors, ranks: Mapping[str, int], alpha: Alpha
) -> tuple[Tensors, Json]:
    """Return the factors of stacked experts, and the `LoraConfig` fields that keep each expert's scale."""
    targets = [stack.name for stack in stacks]
    factors: dict[str, LazyTensor] = {}
    stacked_ranks = {}
    alphas = {}
    for stack in stacks:
        down, up = stack_factors(stack, tensors)
        # peft wraps a module once per targeted parameter.
        is_inner = stack.parameter == "gate_up_proj" and f"{stack.parent}.down_proj" in targets
        module = f"{stack.parent}.base_layer" if is_inner else stack.parent
        factors |= {f"{module}.lora_A.weight": down, f"{module}.lora_B.weight": up}
        stacked_ranks[stack.name] = down.spec.shape[0] // stack.experts
        adapted = [name for name in stack.list_modules() if name in ranks]
        if len({_get_alpha(alpha, name) for name in adapted}) > 1:
            raise ExportError(Reason.of("export_uneven_experts", module=stack.parent))
        alphas[stack.name] = _get_alpha(alpha, adapted[0]) * stacked_ranks[stack.name] / ranks[adapted[0]]
    return factors, {"target_parameters": targets, "rank_pattern": stacked_ranks, "alpha_pattern": alphas}


def _add_updates(stack: Stack, tensors: Tensors, alpha: Alpha) -> Iterator[Chunk]:
    for module, matrix in zip(stack.list_modules(), split_stack(stack, tensors[stack.name]), strict=True):
        is_adapted = f"{module}.lora_A.weight" in tensors
        yield from _add_update(matrix, tensors, module, alpha) if is_adapted else matrix.read_chunks()


def _add_update(weight: LazyTensor, tensors: Tensors, module: str, alpha: Alpha) -> Iterator[Chunk]:
    """Yield weight + alpha / rank × up @ down, computing only the rows that each chunk overlaps."""
    down, up = (read_array(tensors[f"{module}.{suffix}"], "float64") for suffix in FACTORS)
    rank, width = down.shape
    left = up * (_get_alpha(alpha, module) / rank)
    position = 0
    for chunk in weight.read_chunks():
        values = np.frombuffer(chunk, weight.spec.dtype)
        row, column = divmod(position, width)
        position += values.size
        end_row = math.ceil(position / width)
        update = (left[row:end_row] @ down).ravel()[column : column + values.size]
        update += values
        yield update.astype(values.dtype).view(np.uint8).data
