"""Reading of a peft LoRA adapter as changes to its base model, for generation and for continued training.

The settings determine which tensors the adapter must have. A missing tensor or any further one is refused, because peft
would only warn, and then run another model than the one that was trained.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.numerics.state import Array
from workers.weights.huggingface.adapter_config import AdapterConfig, read_adapter_config, read_json
from workers.weights.huggingface.experts import Stack, find_stacks
from workers.weights.huggingface.lora import FACTORS
from workers.weights.huggingface.multimodal import COPIED_PREFIXES, LANGUAGE_MODEL, is_multimodal
from workers.weights.huggingface.prediction import find_layers
from workers.weights.pretrained.files import index_weights
from workers.weights.pretrained.snapshots import ADAPTER_WEIGHTS
from workers.weights.pretrained.tensors import STORAGE_TYPES, FileTensor
from workers.weights.pretrained.tying import HEAD, are_equal, find_embedding, is_head_tied

PREFIX = "base_model.model."
EMBEDDING_FACTORS = ("lora_embedding_A", "lora_embedding_B")
VISION, PREDICTION_HEAD = COPIED_PREFIXES


@dataclass(frozen=True, slots=True)
class Update:
    """The change scale × up @ down to one matrix."""

    down: Array
    up: Array
    scale: float


@dataclass(frozen=True, slots=True)
class Adapter:
    """An adapter under the base's names, in which each expert is a module of its own."""

    config: AdapterConfig
    updates: dict[str, Update]
    """By module."""
    weights: dict[str, FileTensor]
    """The whole weights that replace the base's, or give it an output head of its own."""
    trained_modules: tuple[str, ...]
    """The modules that peft trains in full."""
    vocab_size: int
    is_tied: bool
    """Whether the output head is the embedding."""

    def add_updates(self, weights: Mapping[str, Array]) -> None:
        """Merge the LoRA factors into a language model's weights, in place. Text never reaches a vision encoder."""
        matrices = {name.removesuffix(".weight"): weight for name, weight in weights.items()}
        for stack in find_stacks({name: weight.shape for name, weight in weights.items()}):
            if stack.name in weights:
                views = weights[stack.name].reshape(-1, *stack.matrix_shape)
                matrices.update(zip(stack.list_modules(), views, strict=True))
        for module, update in self.updates.items():
            if not module.startswith(VISION):
                matrices[module] += update.scale * update.up @ update.down


def read_adapter(folder: Path, base: Path) -> Adapter:
    """Return the adapter in a folder. Raises ProgramError for a setting or a tensor that is not implemented."""
    config = read_adapter_config(folder)
    reader = _Reader(config, index_weights([folder / ADAPTER_WEIGHTS]), index_weights([base]))
    return reader.read(is_head_tied(base, read_json(base / "config.json")))


class _Reader:
    """Takes the tensors that the settings call for, until none may be left."""

    def __init__(self, config: AdapterConfig, tensors: dict[str, FileTensor], base: dict[str, FileTensor]) -> None:
        self._config = config
        self._tensors = tensors
        unloaded = PREDICTION_HEAD, *find_layers(base)  # transformers builds no module for multi-token prediction
        self._base = {name: tensor for name, tensor in base.items() if not name.startswith(unloaded)}
        self._embedding = find_embedding(base)
        # AutoModelForCausalLM loads only the language model of a multimodal base, and renames its weights.
        has_wrapper = any(name.startswith((PREFIX + LANGUAGE_MODEL, PREFIX + VISION)) for name in tensors)
        self._is_text_only = is_multimodal(base) and not has_wrapper
        if self._is_text_only:
            self._base = {name: tensor for name, tensor in self._base.items() if not name.startswith(VISION)}

    def read(self, is_base_tied: bool) -> Adapter:
        """Return the adapter."""
        embedding, head = self._take_tables(is_base_tied)
        tables = {self._embedding: embedding, HEAD: head}
        saved = {name: module for name in self._base | tables if (module := self._find_saved_module(name))}
        weights = {name: self._take(name, self._base[name].shape) for name in saved if name not in tables}
        updates = dict(self._take_updates({name: tensor.shape for name, tensor in (self._base | tables).items()}))
        if self._tensors:
            raise ProgramError(Reason.of("adapter_tensor_unused", name=min(self._tensors)))
        is_tied = embedding == head and not any(name.removesuffix(".weight") in updates for name in tables)
        if embedding != self._base[self._embedding]:
            weights[self._embedding] = embedding
        if not is_tied and (is_base_tied or head != self._base[HEAD]):
            weights[HEAD] = head
        return Adapter(self._config, updates, weights, tuple(sorted({*saved.values()})), head.shape[0], is_tied)

    def _take_tables(self, is_base_tied: bool) -> tuple[FileTensor, FileTensor]:
        """Return the embedding and the output head. peft trains a copy of each that is in `modules_to_save`."""
        names = self._embedding, HEAD
        originals = [self._take_original(name) for name in names]
        if is_base_tied:
            bases = [originals[1] or originals[0] or self._base[self._embedding]] * 2
        else:
            bases = [original or self._base[name] for name, original in zip(names, originals, strict=True)]
        copies = [self._take_copy(name) for name in names]
        embedding, head = (copy or base for copy, base in zip(copies, bases, strict=True))
        if is_base_tied and self._config.ensure_weight_tying and any(copies):
            embedding = self._select_tied_copy(copies[0] or originals[0], copies[1] or originals[1])
            head = embedding
        if embedding.shape != head.shape:  # only one of them was resized
            name = HEAD if head.shape == self._base[self._embedding].shape else self._embedding
            raise ProgramError(Reason.of("generate_adapter", name=self._get_key(name)))
        return embedding, head

    def _take_original(self, name: str) -> FileTensor | None:
        """Return the base's table, which peft saves too if it was resized or has LoRA factors."""
        module = name.removesuffix(".weight")
        if self._find_saved_module(name):
            return self._take_table(f"{module}.original_module.weight")
        if self._config.targets_module(self._rename(module)):
            return self._take_table(f"{module}.base_layer.weight")
        return self._take_table(name) or self._take_table(f"{module}.original_module.weight")

    def _take_copy(self, name: str) -> FileTensor | None:
        """Return the trained copy of a table. Beside an original, peft stores it under a second name too."""
        key = self._get_key(name.replace(".weight", ".modules_to_save.weight"))
        copy = self._take_table(name) if self._find_saved_module(name) else None
        if copy is None and self._find_saved_module(name):
            raise ProgramError(Reason.of("generate_adapter", name=self._get_key(name)))
        if copy and key in self._tensors and are_equal(copy, self._tensors[key]):
            del self._tensors[key]
        return copy

    def _select_tied_copy(self, embedding: FileTensor | None, head: FileTensor | None) -> FileTensor:
        """Return the one table that `ensure_weight_tying` trains, and stores under both names."""
        if embedding is None:
            raise ProgramError(Reason.of("generate_adapter", name=self._get_key(self._embedding)))
        if head and not are_equal(embedding, head):
            raise ProgramError(Reason.of("adapter_tensor_unused", name=self._get_key(HEAD)))
        for inner in ("original_module", "modules_to_save"):
            self._take_table(f"lm_head.{inner}.weight")
        return embedding

    def _take_table(self, name: str) -> FileTensor | None:
        """Return a table with any number of rows, if the adapter has it."""
        tensor = self._tensors.get(self._get_key(name))
        return tensor and self._take(name, (*(tensor.shape[:1] or [1]), self._base[self._embedding].shape[1]))

    def _take_updates(self, shapes: dict[str, tuple[int, ...]]) -> Iterator[tuple[str, Update]]:
        matrices = {name.removesuffix(".weight"): shapes[name] for name in shapes if len(shapes[name]) == 2}
        # With transformers 4, each expert was a module. Since then, peft targets the stacks.
        has_expert_modules = any(".experts.0." in name for name in self._tensors)
        for stack in find_stacks(shapes):
            if has_expert_modules:
                matrices |= dict.fromkeys(stack.list_modules(), stack.matrix_shape)
            elif self._config.targets_parameter(self._rename(stack.name)):
                yield from self._take_stack(stack)
        for module, shape in matrices.items():
            if ".experts." in module and not has_expert_modules:
                continue
            parameter = self._rename(f"{module}.weight")
            if self._config.targets_parameter(parameter):
                yield module, self._take_update(module, parameter, shape)
            elif self._config.targets_module(self._rename(module)):
                yield module, self._take_update(module, self._rename(module), shape)

    def _take_update(self, module: str, target: str, shape: tuple[int, ...], experts: int = 1) -> Update:
        """Return the factors that are stored under `module`, with the rank and the scale of `target`."""
        rank = experts * self._config.find_rank(target)
        scale = self._config.find_scale(target)
        if f"{module}.weight" == self._embedding:  # its inputs are its rows
            first, second = self._read_factors(module, EMBEDDING_FACTORS, (rank, shape[0]), (shape[1], rank))
            return Update(second.T, first.T, scale)
        down, up = self._read_factors(module, FACTORS, (rank, shape[1]), (shape[0], rank))
        return Update(down, up, scale)

    def _take_stack(self, stack: Stack) -> Iterator[tuple[str, Update]]:
        """Yield the update of each expert. See `stack_factors` for the layout."""
        modules = stack.list_modules()
        count = len(modules) // stack.experts
        height, width = stack.matrix_shape
        is_inner = count > 1 and self._config.targets_parameter(self._rename(f"{stack.parent}.down_proj"))
        wrapper = f"{stack.parent}.base_layer" if is_inner else stack.parent
        whole = self._take_update(wrapper, self._rename(stack.name), (count * height, width), stack.experts)
        downs = whole.down.reshape(stack.experts, -1, width)
        ups = whole.up.reshape(count, height, -1, stack.experts)
        for slot, used in enumerate(_assign_ranks(ups)):
            if not used.any():
                continue
            for expert in range(stack.experts):
                update = Update(downs[expert, used], ups[slot, :, :, expert][:, used], whole.scale)
                yield modules[expert * count + slot], update

    def _read_factors(self, module: str, names: tuple[str, str], *shapes: tuple[int, int]) -> list[Array]:
        factors = [np.empty(shape, np.float32) for shape in shapes]
        for name, factor in zip(names, factors, strict=True):
            self._take(f"{module}.{name}", factor.shape).read_into(factor)
        return factors

    def _take(self, name: str, shape: tuple[int, ...]) -> FileTensor:
        key = self._get_key(name)
        tensor = self._tensors.pop(key, None)
        if tensor is None:
            raise ProgramError(Reason.of("generate_adapter", name=key))
        is_float = tensor.dtype in STORAGE_TYPES and "float" in tensor.dtype
        if tensor.shape != shape or not is_float:
            found = f"{tensor.dtype} {tensor.shape}"
            raise ProgramError(Reason.of("adapter_tensor_shape", name=key, found=found, expected=str(shape)))
        return tensor

    def _find_saved_module(self, name: str) -> str | None:
        """Return the module in `modules_to_save` that contains a weight, under the base's name."""
        own = self._rename(name)
        module = self._config.find_saved_module(own)
        return module and name.removesuffix(own.removeprefix(module))

    def _rename(self, name: str) -> str:
        """Return the adapter's name for one of the base."""
        return name.replace(LANGUAGE_MODEL, "model.", 1) if self._is_text_only else name

    def _get_key(self, name: str) -> str:
        return PREFIX + self._rename(name)


def _assign_ranks(ups: Array) -> Array:
    """Return a mask of the ranks that each projection of a stack uses. This undoes a block-diagonal B.

    Projections that share a factor each train their own copy of it, so their export has twice the rank.
    """
    used: Array = ups.any(axis=(1, 3))
    is_block_diagonal = (used.sum(0) == 1).all() and len({*used.sum(1)} - {0}) == 1
    return used if is_block_diagonal else np.ones_like(used)
