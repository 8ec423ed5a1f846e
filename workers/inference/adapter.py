"""Merging of a peft LoRA adapter into the weights of its base model."""

import re
from collections.abc import Mapping
from pathlib import Path

import numpy as np

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.inference.folder import ADAPTER_CONFIG, read_json
from workers.numerics.state import Array
from workers.recipes.finetune.options import read_number, require, require_choice
from workers.weights.huggingface.experts import Stack, find_stacks
from workers.weights.huggingface.lora import FACTORS
from workers.weights.pretrained.files import index_weights
from workers.weights.pretrained.tying import HEAD

UNSUPPORTED = ("use_dora", "use_rslora", "layer_replication", "alora_invocation_tokens")
"""Options that change the result. Muster's exports have none of them."""


class Adapter:
    """An adapter's configuration, and its tensors that are not merged yet."""

    def __init__(self, folder: Path) -> None:
        config = self._config = read_json(folder / ADAPTER_CONFIG)
        require_choice(f"{ADAPTER_CONFIG}: peft_type", config.get("peft_type"), ["LORA"])
        for name in UNSUPPORTED:
            expected = "no value; merge the adapter with peft, and give the merged model"
            require(not config.get(name), f"{ADAPTER_CONFIG}: {name}", config.get(name), expected)
        self._tensors = {name.removeprefix("base_model.model."): x for name, x in index_weights([folder]).items()}
        if config.get("ensure_weight_tying"):
            self._tensors.pop(HEAD, None)  # a copy of the embedding

    def merge(self, weights: Mapping[str, Array]) -> None:
        """Update the weights in place. Raises ProgramError if a tensor fits none of them."""
        for name, weight in weights.items():
            if name in self._tensors:  # it was trained in full
                weight[...] = self._take(name, weight.shape)
            if f"{(module := name.removesuffix('.weight'))}.{FACTORS[0]}" in self._tensors:
                down, up = self._take_factors(module, weight.shape)
                weight[...] += self._find_alpha(module) / len(down) * up @ down
        for stack in find_stacks({name: weight.shape for name, weight in weights.items()}):
            if stack.name.endswith(tuple(self._config.get("target_parameters") or ())):
                self._merge_experts(stack, weights)
        if self._tensors:
            raise ProgramError(Reason.of("generate_adapter", name=min(self._tensors)))

    def _merge_experts(self, stack: Stack, weights: Mapping[str, Array]) -> None:
        """Add the updates of all experts. See `stack_factors` for the layout."""
        names, inner = stack.list_modules(), f"{stack.parent}.base_layer"
        count, (height, width) = len(names) // stack.experts, stack.matrix_shape
        is_inner = count > 1 and f"{inner}.{FACTORS[0]}" in self._tensors
        down, up = self._take_factors(inner if is_inner else stack.parent, (count * height, width))
        downs, ups = down.reshape(stack.experts, -1, width), up.reshape(count, height, -1, stack.experts)
        scale, stacked = self._find_alpha(stack.name) / downs.shape[1], weights.get(stack.name)
        for index, name in enumerate(names):
            matrix = weights[f"{name}.weight"] if stacked is None else stacked.reshape(-1, height, width)[index]
            matrix += scale * ups[index % count, :, :, index // count] @ downs[index // count]

    def _find_alpha(self, name: str) -> float:
        patterns = self._config.get("alpha_pattern") or {}
        matches = (alpha for pattern, alpha in patterns.items() if re.fullmatch(rf"(.*\.)?({pattern})", name))
        return read_number(f"{ADAPTER_CONFIG}: lora_alpha", next(matches, self._config.get("lora_alpha")))

    def _take_factors(self, module: str, shape: tuple[int, ...]) -> tuple[Array, Array]:
        down, up = (f"{module}.{factor}" for factor in FACTORS)
        rank = self._tensors[down].shape[0] if down in self._tensors else 0
        return self._take(down, (rank, shape[-1])), self._take(up, (shape[0], rank))

    def _take(self, name: str, shape: tuple[int, ...]) -> Array:
        if (tensor := self._tensors.pop(name, None)) is None or tensor.shape != shape:
            raise ProgramError(Reason.of("generate_adapter", name=name))
        tensor.read_into(values := np.empty(shape, np.float32))
        return values
