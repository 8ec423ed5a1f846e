"""Detection of a model that declares tied embeddings but stores a different output head.

Merging an adapter that trained the embedding or the head produces such a model.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.weights.pretrained.files import index_weights
from workers.weights.pretrained.tensors import STORAGE_TYPES, StoredTensor

HEAD = "lm_head.weight"
EMBEDDINGS = ("model.embed_tokens.weight", "model.language_model.embed_tokens.weight")
CHUNK_ROWS = 256
TIED_BY_DEFAULT = ("gemma3_text",)
"""Model types whose published config.json omits `tie_word_embeddings`."""


def check_tied_head(folder: Path, config: Mapping[str, Any], overrides: Mapping[str, Any]) -> None:
    """Raise ProgramError if tying would discard a stored output head, unless `overrides` decide on the tying."""
    is_tied = config.get("tie_word_embeddings", config.get("model_type") in TIED_BY_DEFAULT)
    if not is_tied or "tie_word_embeddings" in overrides:
        return
    tensors = index_weights([folder]) if any(folder.glob("[!.]*.safetensors")) else {}
    head, embedding = tensors.get(HEAD), next(filter(None, map(tensors.get, EMBEDDINGS)), None)
    if head and embedding and not _are_equal(head, embedding):
        raise ProgramError(Reason.of("weights_tied_head", path=folder))


def _are_equal(first: StoredTensor, second: StoredTensor) -> bool:
    if first.shape != second.shape or not {first.dtype, second.dtype} <= STORAGE_TYPES.keys():
        return False
    for start in range(0, first.shape[0], CHUNK_ROWS):
        chunks = np.empty((2, min(CHUNK_ROWS, first.shape[0] - start), *first.shape[1:]), np.float32)
        first.read_into(chunks[0], offset=start)
        second.read_into(chunks[1], offset=start)
        if not np.array_equal(chunks[0], chunks[1]):
            return False
    return True
