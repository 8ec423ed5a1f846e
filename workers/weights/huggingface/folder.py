"""Streaming assembly of a model or adapter folder from a checkpoint and the job's model metadata."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial

from workers.common.errors import ExportError, StorageError
from workers.common.messages.reason import Json, Reason
from workers.common.redaction import redact_spec
from workers.common.storage.artifacts.replays import list_reports, summarize_verification
from workers.common.storage.checkpoints.index import TensorSpec
from workers.common.storage.checkpoints.lineage import Checkpoint
from workers.common.storage.interface import Chunk, Storage
from workers.numerics.averaging import DECAY_KEY
from workers.weights.dtypes import ExportDtype, cast_weights
from workers.weights.formats import LazyTensor, encode_safetensors
from workers.weights.huggingface.copies import open_copies
from workers.weights.huggingface.lora import Tensors, extract_adapter, merge_adapter
from workers.weights.huggingface.metadata import ModelFormat, ModelMetadata, encode_json, is_causal_lm, load_metadata
from workers.weights.huggingface.multimodal import is_multimodal
from workers.weights.huggingface.rounding import estimate_kept_fraction
from workers.weights.huggingface.serving import adapt_config, check_adapter, check_model
from workers.weights.huggingface.special_tokens import align_special_tokens
from workers.weights.pretrained.fp8 import drop_quantization
from workers.weights.reading import explain_errors, hash_weights, list_weight_names, measure_weights, read_weights

FILE_NAMES = {"hf": ("config.json", "model.safetensors"), "peft": ("adapter_config.json", "adapter_model.safetensors")}
"""An adapter folder has no config.json, so that transformers fails without peft instead of ignoring the adapter."""
MAX_NAMED = 3
MIN_KEPT_FRACTION = 0.8
UNROUNDED = (".linear_attn.A_log", ".linear_attn.norm.weight", ".e_score_correction_bias")
"""Suffixes of the weights that published Qwen3.5, DeepSeek and GLM checkpoints keep in float32."""
BUILT_IN = ("deepseek_v3",)
"""Model types that are published with their own code, but that transformers implements too."""


def encode_folder(  # noqa: PLR0913 - a keyword-only option
    storage: Storage,
    checkpoint: Checkpoint,
    spec: Json,
    format: ModelFormat,
    dtype: ExportDtype | None = None,
    warnings: Sequence[str] = (),
    *,
    get_hash: Callable[[], str] | None = None,
) -> dict[str, Iterable[Chunk]]:
    """Return the chunks of each file by name. Raises ExportError if the job does not support the format.

    `get_hash` returns the checkpoint's `weights_sha256`. By default, the last file computes it.
    """
    job = checkpoint.manifest["job"]
    metadata = load_metadata(storage, job)
    if metadata is None:
        raise ExportError(Reason.of("export_undeclared", job=job))
    weights = read_weights(storage, checkpoint)
    convert = _build_adapter if format == "peft" else _build_model
    tensors, config = convert(weights.open_cell(weights.index.networks[weights.index.main]), metadata)
    if format == "hf":
        config = _set_dtype(adapt_config(_drop_remote_code(drop_quantization(config))), cast_weights(tensors, dtype))
        tables = {name: tensors[source] for name, source in metadata.shared_tables.items()}
        tensors = {**open_copies(storage, job, metadata.copied), **tables, **tensors}
    config_name, weights_name = FILE_NAMES[format]
    small = metadata.files | {config_name: encode_json(config)}
    if not metadata.base:  # not when the files are stored, so that it also applies to jobs of earlier releases
        small |= align_special_tokens(metadata.files, config)
    files: dict[str, Iterable[Chunk]] = {name: [data] for name, data in small.items()}
    kept = {name: tensor for name, tensor in tensors.items() if name.endswith(UNROUNDED)}
    files[weights_name] = explain_errors(encode_safetensors({**cast_weights(tensors, dtype), **kept}, {"format": "pt"}))
    get_hash = get_hash or partial(hash_weights, storage, checkpoint)
    return files | {"muster.json": _encode_record(storage, checkpoint, spec, metadata, warnings, get_hash)}


def check_serving(metadata: ModelMetadata | None, checkpoint: Checkpoint, format: ModelFormat) -> list[Reason]:
    """Return warnings if vLLM would refuse an export, or serve another model than was trained."""
    if metadata is None:
        return []
    warnings = check_adapter(metadata, list_weight_names(checkpoint)) if format == "peft" else []
    if metadata.chat:
        warnings.append(Reason.of("export_chat_settings", names=", ".join(metadata.chat)))
    return warnings + check_model(metadata.config)


def check_rounding(storage: Storage, checkpoint: Checkpoint, format: ModelFormat | None) -> list[Reason]:
    """Return a warning if bfloat16 removes much of the change from the job's base model."""
    metadata = load_metadata(storage, checkpoint.manifest["job"])
    if metadata is None:
        return []
    weights = read_weights(storage, checkpoint)
    trained = weights.open_cell(weights.index.networks[weights.index.main])
    exported = _build_model(trained, metadata)[0] if format == "hf" else trained
    rounded = {name: tensor for name, tensor in exported.items() if not name.endswith(UNROUNDED)}
    try:
        kept = estimate_kept_fraction(trained, rounded, metadata.initial)
    except StorageError as error:
        raise StorageError(Reason.of("heard_unreadable_weights", why=error)) from error
    return [Reason.of("export_rounding", percent=round(100 * max(kept, 0)))] if kept < MIN_KEPT_FRACTION else []


def measure_folder(storage: Storage, checkpoint: Checkpoint) -> int:
    """Return an upper bound on the bytes of tensor data in a folder."""
    metadata = load_metadata(storage, checkpoint.manifest["job"])
    size = measure_weights(checkpoint)
    if metadata is None:
        return size
    if metadata.shared_tables:
        table = TensorSpec("float32", (metadata.config["vocab_size"], metadata.config["hidden_size"]))
        size += len(metadata.shared_tables) * table.nbytes
    return size + sum(spec.nbytes for spec in metadata.copied.values())


def _encode_record(
    storage: Storage,
    checkpoint: Checkpoint,
    spec: Json,
    metadata: ModelMetadata,
    warnings: Sequence[str],
    get_hash: Callable[[], str],
) -> Iterator[Chunk]:
    """Yield the record lazily, because its hash reads all weights, which would delay the start of a download."""
    verification = summarize_verification(list_reports(storage, checkpoint.manifest["job"]), checkpoint.step)
    record = {
        "job": checkpoint.manifest["job"],
        "step": checkpoint.step,
        "step_counts": checkpoint.manifest["head"].get("step_counts"),
        DECAY_KEY: checkpoint.manifest["head"].get(DECAY_KEY),
        "base": {"name": metadata.base, "revision": metadata.revision},
        "data_digest": metadata.data_digest,
        **metadata.chat,
        "weights_sha256": get_hash(),
        "verification": {name: verification[name] for name in ("outcome", "ranges")},  # its text may name nodes
        "warnings": list(warnings),
        "spec": redact_spec(spec),
    }
    yield encode_json(record)


def _build_model(tensors: Tensors, metadata: ModelMetadata) -> tuple[Tensors, Json]:
    if metadata.lora_alpha is not None:
        tensors = merge_adapter(tensors, metadata.lora_alpha)
    # PyTorch's batch normalization has a counter that MindSpore's lacks. It has no effect when momentum is set.
    zero = LazyTensor(TensorSpec("int64", ()), lambda: iter([bytes(8)]))
    norms = [name.removesuffix(".running_var") for name in tensors if name.endswith(".running_var")]
    counters = {f"{name}.num_batches_tracked": zero for name in norms}
    return {**counters, **tensors}, metadata.config


def _drop_remote_code(config: Json) -> Json:
    """Let transformers use its own classes. A model from scratch lacks the files that `auto_map` names."""
    is_built_in = config.get("model_type") in BUILT_IN
    return {name: value for name, value in config.items() if not (is_built_in and name == "auto_map")}


def _set_dtype(config: Json, tensors: Tensors) -> Json:
    """Declare the weights' dtype, to which transformers casts. The base's bfloat16 would round away small updates."""
    dtype = max((item.spec.dtype for item in tensors.values() if "float" in item.spec.dtype), default="float32")
    fields = {"dtype": dtype, "torch_dtype": dtype}
    nested = [key for key in ("text_config", "vision_config") if config.get(key) and is_multimodal(tensors)]
    return config | fields | {key: config[key] | fields for key in nested}


def _build_adapter(tensors: Tensors, metadata: ModelMetadata) -> tuple[Tensors, Json]:
    if metadata.lora_alpha is None:
        raise ExportError(Reason.of("export_no_adapter"))
    if metadata.changes:
        raise ExportError(Reason.of("export_incomplete_adapter", names=", ".join(metadata.changes[:MAX_NAMED])))
    adapter, config = extract_adapter(tensors, metadata.lora_alpha, metadata.modules_to_save)
    if metadata.lora_dropout:
        config["lora_dropout"] = metadata.lora_dropout
    base = {"base_model_name_or_path": metadata.base, "revision": metadata.revision}
    classes = metadata.config.get("architectures")
    if classes and is_multimodal(tensors):
        # Without this, peft's auto classes load the language model alone, whose weights have other names.
        config["auto_mapping"] = {"base_model_class": classes[0], "parent_library": "transformers"}
    return adapter, config | base | {"task_type": "CAUSAL_LM" if is_causal_lm(metadata.config) else None}
