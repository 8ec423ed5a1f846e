"""Detection of a model that declares tied embeddings but stores a different output head.

Merging an adapter that trained the embedding or the head produces such a model.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.weights.pretrained.files import has_safetensors, index_weights
from workers.weights.pretrained.tensors import STORAGE_TYPES, FileTensor

HEAD = "lm_head.weight"
EMBEDDINGS = ("model.embed_tokens.weight", "model.language_model.embed_tokens.weight")
CHUNK_ROWS = 256
TIED_BY_DEFAULT = ("gemma3_text",)
"""Model types whose published config.json omits `tie_word_embeddings`."""


def check_tied_head(folder: Path, config: Mapping[str, Any], overrides: Mapping[str, Any]) -> None:
    """Raise ProgramError if tying would discard a stored output head, unless `overrides` decide on the tying."""
    if not _declares_tying(config) or "tie_word_embeddings" in overrides:
        return
    tensors = index_weights([folder]) if has_safetensors(folder) else {}
    head = tensors.get(HEAD)
    embedding = next(filter(None, map(tensors.get, EMBEDDINGS)), None)
    if head and embedding and not are_equal(head, embedding):
        raise ProgramError(Reason.of("weights_tied_head", path=folder))


def is_head_tied(folder: Path, config: Mapping[str, Any]) -> bool:
    """Return whether transformers ties a model's output head, which it does not if the stored one differs."""
    tensors = index_weights([folder])
    is_declared = _declares_tying({**(config.get("text_config") or {}), **config})
    if HEAD not in tensors and not is_declared:
        raise ProgramError(Reason.of("model_missing_weight", name=HEAD, path=folder))
    if not is_declared:
        return False
    return HEAD not in tensors or are_equal(tensors[HEAD], tensors[find_embedding(tensors)])


def find_embedding(tensors: Mapping[str, FileTensor]) -> str:
    """Return the name of a language model's embedding. Raises ProgramError if there is none."""
    for name in EMBEDDINGS:
        if name in tensors:
            return name
    path = next((tensor.path.parent for tensor in tensors.values()), "")
    raise ProgramError(Reason.of("model_missing_weight", name=EMBEDDINGS[0], path=path))


def _declares_tying(config: Mapping[str, Any]) -> bool:
    return bool(config.get("tie_word_embeddings", config.get("model_type") in TIED_BY_DEFAULT))


def are_equal(first: FileTensor, second: FileTensor) -> bool:
    """Return whether two stored matrices have the same values."""
    if first.shape != second.shape or not {first.dtype, second.dtype} <= STORAGE_TYPES.keys():
        return False
    for start in range(0, first.shape[0], CHUNK_ROWS):
        chunks = np.empty((2, min(CHUNK_ROWS, first.shape[0] - start), *first.shape[1:]), np.float32)
        first.read_into(chunks[0], offset=start)
        second.read_into(chunks[1], offset=start)
        if not np.array_equal(chunks[0], chunks[1]):
            return False
    return True
