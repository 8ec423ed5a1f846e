"""A base model with an adapter to continue or with new tokens, as one model folder in a node's cache.

The folder has the changed configuration, tokenizer and tensors, and a shard index that refers to the base's files for
the rest. Ranks read their slices from it as from any model, so the initial weights are the same in every layout.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from workers.common.errors import ProgramError
from workers.common.messages.reason import Json, Reason
from workers.common.storage.checkpoints.index import TensorSpec
from workers.numerics.state import Array
from workers.weights.dtypes import cast_tensor
from workers.weights.formats import LazyTensor, encode_safetensors
from workers.weights.huggingface.adapter import VISION, Adapter, read_adapter
from workers.weights.huggingface.adapter_config import read_adapter_config, read_json
from workers.weights.huggingface.experts import find_stacks
from workers.weights.huggingface.lora import FACTORS
from workers.weights.huggingface.metadata import TEXT, TIED, encode_json
from workers.weights.huggingface.token_rows import RECORD, describe_own_rows, encode_rows, find_own_rows
from workers.weights.huggingface.tokens import describe_changed_text, list_model_files, write_tokenizer
from workers.weights.pretrained.files import index_weights
from workers.weights.pretrained.fp8 import SCALES_SUFFIX, ScaledTensor
from workers.weights.pretrained.hub import ModelSource, PretrainedModel
from workers.weights.pretrained.snapshots import ADAPTER_CONFIG, ADAPTER_WEIGHTS
from workers.weights.pretrained.tensors import FileTensor
from workers.weights.pretrained.tying import HEAD, find_embedding, is_head_tied
from workers.weights.reading import write_files

CACHE_VERSION = 2
"""Increment when the same input would give different files."""
CHANGED_WEIGHTS = "changed.safetensors"
SUMMARY = "extension.json"
NOTES = "notes.json"
UNTRAINABLE = ("embed_tokens", "lm_head", ".mlp.gate")
"""Modules whose LoRA factors can be merged for generation, but not trained."""
OpenCache = Callable[[str, Sequence[Path], Mapping[str, Any], Callable[[Path], object]], Path]


@dataclass(frozen=True, slots=True)
class Extension:
    """What a program must know to train an extended model, and to export it as an adapter of the base."""

    ranks: dict[str, int] = field(default_factory=dict)
    """The LoRA rank of each module M, whose factors are the tensors M.lora_A.weight and M.lora_B.weight."""
    alphas: dict[str, float] = field(default_factory=dict)
    """Each module's scale times its rank. An export therefore expresses rsLoRA as an equivalent `lora_alpha`."""
    dropout: float = 0.0
    saved_modules: tuple[str, ...] = ()
    """The modules whose whole weights differ from the base's, or will."""
    trained_modules: tuple[str, ...] = ()
    """Those of them that are trained."""


@dataclass(frozen=True, slots=True)
class ExtendedModel(PretrainedModel):
    """`name` and `revision` are those of the base."""

    extension: Extension
    notes: tuple[Reason, ...]


def fetch_parts(
    source: ModelSource, model: str | Path, revision: str | None, adapter: str | Path | None, *, weights: bool = True
) -> tuple[PretrainedModel, PretrainedModel | None]:
    """Return a base model and an adapter. Without `revision`, a base that the adapter names has the adapter's."""
    if not adapter:
        return source.fetch(model, revision, weights=weights), None
    adapter_model = source.fetch(adapter, weights=weights, accepts_adapter=True)
    if not (adapter_model.folder / ADAPTER_CONFIG).is_file():
        raise ProgramError(Reason.of("adapter_no_config", adapter=adapter_model.name))
    config = read_adapter_config(adapter_model.folder)
    if config.base_model_name_or_path == str(model) and not Path(model).is_absolute():
        revision = revision or config.revision
    return source.fetch(model, revision, weights=weights), adapter_model


def extend_model(
    source: ModelSource,
    open_cache: OpenCache,
    model: str | Path,
    revision: str | None,
    adapter: str | Path | None,
    tokens: Sequence[str],
) -> ExtendedModel:
    """See Context.pretrained. Raises ProgramError."""
    base, adapter_model = fetch_parts(source, model, revision, adapter)
    adapter_folder = adapter_model.folder if adapter_model else None
    inputs = [*list_model_files(base.folder, adapter_folder).values(), base.folder / "config.json"]
    if adapter_folder:
        inputs += [adapter_folder / ADAPTER_CONFIG, adapter_folder / ADAPTER_WEIGHTS, *adapter_folder.glob(RECORD)]
    # Hashing the base's weights would read all of them on every node.
    shards = sorted(set(_locate_tensors(index_weights([base.folder])).values()))
    stamps = [(path, path.stat().st_size, path.stat().st_mtime_ns) for path in shards]
    key = {"version": CACHE_VERSION, "names": [path.name for path in inputs], "base": stamps, "tokens": list(tokens)}
    folder = open_cache("model", inputs, key, partial(_write_model, base.folder, adapter_folder, tokens))
    extension = msgspec.json.decode((folder / SUMMARY).read_bytes(), type=Extension)
    stored = msgspec.json.decode((folder / NOTES).read_bytes(), type=list[tuple[str, Json]])
    notes = *compare_base(base, adapter_model), *(Reason(*note) for note in stored)
    return ExtendedModel(folder, base.name, base.revision, extension, notes)


def compare_base(base: PretrainedModel, adapter: PretrainedModel | None) -> tuple[Reason, ...]:
    """Return a note if an adapter names another base. It may be a copy, or a sibling whose weights also fit."""
    named = read_adapter_config(adapter.folder).base_model_name_or_path if adapter else ""
    is_same = named in ("", base.name) or Path(named) == base.folder
    return () if is_same else (Reason.of("adapter_other_base", named=named, model=base.name),)


def read_trainable_adapter(folder: Path, base: Path) -> Adapter:
    """Return an adapter whose training can be continued. Raises ProgramError."""
    adapter = read_adapter(folder, base)
    for name in (*adapter.updates, *adapter.weights):
        if name.startswith(VISION) or name.endswith(UNTRAINABLE):
            raise ProgramError(Reason.of("adapter_untrainable", name=name))
    for stack in find_stacks({name: tensor.shape for name, tensor in index_weights([base]).items()}):
        modules = [module for module in stack.list_modules() if module in adapter.updates]
        projections = {module.rpartition(".")[2] for module in modules}
        settings = {(len(adapter.updates[module].down), adapter.updates[module].scale) for module in modules}
        if len(settings) > 1 or len(modules) != len(projections) * stack.experts:
            raise ProgramError(Reason.of("adapter_uneven_experts", module=stack.parent))
    return adapter


def _describe_tables(config: Mapping[str, Any], vocab_size: int, is_tied: bool) -> dict[str, Any]:
    """Return a config.json with another vocabulary size and tying."""
    fields = {"vocab_size": vocab_size, TIED: is_tied}
    if isinstance(config.get(TEXT), dict):
        return {**config, TIED: is_tied, TEXT: config[TEXT] | fields}
    return {**config, **fields}


def _write_model(base: Path, adapter_folder: Path | None, tokens: Sequence[str], folder: Path) -> None:
    adapter = read_trainable_adapter(adapter_folder, base) if adapter_folder else None
    config = read_json(base / "config.json")
    is_tied = adapter.is_tied if adapter else is_head_tied(base, config)
    replaced = adapter.weights if adapter else {}
    original = index_weights([base])
    stored = original | replaced
    embedding = find_embedding(stored)
    changed = {name: _open_stored(tensor) for name, tensor in replaced.items()}
    own_rows = find_own_rows(adapter, adapter_folder, base) if adapter and adapter_folder else []
    if new_ids := write_tokenizer(folder, base, adapter_folder, tokens):
        tables = [embedding] if is_tied else [embedding, HEAD]
        changed |= {name: _add_rows(stored[name], new_ids, set(own_rows)) for name in tables}
    extension = _summarize(adapter, [*changed], has_new_tokens=bool(new_ids), tied=embedding if is_tied else None)
    updates = adapter.updates if adapter else {}
    for module, update in updates.items():
        factors = map(_open_array, (update.down, update.up))
        changed |= {f"{module}.{name}": factor for name, factor in zip(FACTORS, factors, strict=True)}
    shards = {name: str(path.absolute()) for name, path in _locate_tensors(original).items()}
    # This hides the scales of FP8 weights that are replaced.
    shards |= {scales: CHANGED_WEIGHTS for name in changed if (scales := name + SCALES_SUFFIX) in shards}
    # If the head is tied, this also hides a copy of the old embedding that the base may store as its head.
    shards |= dict.fromkeys([*changed, HEAD] if is_tied else changed, CHANGED_WEIGHTS)
    vocab_size = max(stored[embedding].shape[0], new_ids.stop)
    notes = [*describe_own_rows(own_rows, new_ids, tokens), *describe_changed_text(folder, tokens)]
    files = {
        NOTES: [encode_json([(note, note.parts) for note in notes])],
        "config.json": [encode_json(_describe_tables(config, vocab_size, is_tied))],
        "model.safetensors.index.json": [encode_json({"weight_map": shards})],
        SUMMARY: [msgspec.json.encode(extension)],
    }
    write_files(folder, {**files, CHANGED_WEIGHTS: encode_safetensors(changed, {})})


def _locate_tensors(tensors: Mapping[str, FileTensor]) -> dict[str, Path]:
    """Return the file of each tensor, and of the scales of each FP8 tensor."""
    scaled = {name + SCALES_SUFFIX: item.scales for name, item in tensors.items() if isinstance(item, ScaledTensor)}
    return {name: tensor.path for name, tensor in {**tensors, **scaled}.items()}


def _summarize(adapter: Adapter | None, weights: list[str], *, has_new_tokens: bool, tied: str | None) -> Extension:
    """Describe the whole `weights` that differ from the base's. `tied` names the embedding if the head shares it."""
    trained = {*adapter.trained_modules} if adapter else set()
    others = {name for name in weights if not name.startswith(tuple(f"{module}." for module in trained))}
    saved = trained | {name.removesuffix(".weight") for name in others}  # these can only be the tables
    if tied in weights:
        saved.add(HEAD.removesuffix(".weight"))
    modules = tuple(sorted(saved)), tuple(sorted(saved if has_new_tokens else trained))
    if adapter is None:
        return Extension({}, {}, 0.0, *modules)
    ranks = {module: len(update.down) for module, update in adapter.updates.items()}
    alphas = {module: round(update.scale * ranks[module], 10) for module, update in adapter.updates.items()}
    return Extension(ranks, alphas, adapter.config.lora_dropout, *modules)


def _add_rows(table: FileTensor, new_ids: range, kept: Collection[int]) -> LazyTensor:
    """Return a table with rows for the new tokens, which take its spare rows first."""
    shape = max(table.shape[0], new_ids.stop), table.shape[1]
    rows = LazyTensor(TensorSpec("float32", shape), partial(encode_rows, table, new_ids, kept))
    return cast_tensor(rows, table.dtype)


def _open_stored(tensor: FileTensor) -> LazyTensor:
    return LazyTensor(TensorSpec(tensor.dtype, tensor.shape), tensor.read_chunks)


def _open_array(values: Array) -> LazyTensor:
    return LazyTensor(TensorSpec("float32", values.shape), lambda: iter([values.tobytes()]))
