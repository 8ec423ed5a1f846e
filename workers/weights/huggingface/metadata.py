"""The files of an exported Hugging Face model other than its weights, such as its config and tokenizer.

Ranks store them with the job, because the API server may not have the base model.
"""

import json
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from numbers import Real
from pathlib import Path
from typing import Any, Literal

import msgspec

from workers.common.errors import ProgramError, StorageError
from workers.common.jobfolder import stored_recipe
from workers.common.jobfolder.bundle import BundleError, check_name
from workers.common.messages.reason import Json, Reason
from workers.common.storage.checkpoints import lineage
from workers.common.storage.checkpoints.index import TensorSpec
from workers.common.storage.interface import Storage
from workers.weights.huggingface import prediction
from workers.weights.huggingface.copies import select_copies, store_copies
from workers.weights.huggingface.declaration import HuggingFace
from workers.weights.huggingface.lora import Alpha, find_modules, map_saved_weights
from workers.weights.huggingface.multimodal import COPIED_PREFIXES, is_multimodal
from workers.weights.huggingface.rounding import sample_initial_weights
from workers.weights.pretrained.files import has_safetensors, index_weights
from workers.weights.pretrained.snapshots import CODE_PATTERNS, LICENSE_PATTERNS
from workers.weights.pretrained.tying import HEAD, check_tied_head

ModelFormat = Literal["hf", "peft"]
TEXT = "text_config"
TIED = "tie_word_embeddings"
TOKENIZER_FILES = (
    "added_tokens.json",
    "merges.txt",
    "sentencepiece.bpe.model",
    "special_tokens_map.json",
    "spiece.model",
    "tiktoken.model",
    "tokenizer.json",
    "tokenizer.model",
    "tokenizer_config.json",
    "vocab.json",
    "vocab.txt",
)
COPIED_FILES = (
    *TOKENIZER_FILES,
    "chat_template.jinja",
    "generation_config.json",
    "preprocessor_config.json",
    "processor_config.json",
    "video_preprocessor_config.json",
    "additional_chat_templates/*.jinja",
    *LICENSE_PATTERNS,
    *CODE_PATTERNS,
)
"""An allowlist, because a shard index or an adapter configuration of the base would change what loads."""
REBUILT_TOKENIZERS = {"GPT2Tokenizer": "right", "LlamaTokenizer": "left"}
"""Classes for which transformers 5 ignores the pre-tokenizer that training used, with their default padding sides."""


@dataclass(frozen=True, slots=True)
class ModelMetadata:
    """A resolved `HuggingFace` declaration. The storage keeps these fields, so new ones need defaults."""

    base: str
    """Empty for a model that is trained from scratch."""
    revision: str | None
    config: Json
    data_digest: str | None
    lora_alpha: float | dict[str, float] | None
    """None if the model has no LoRA weights."""
    changes: tuple[str, ...]
    """The weights and settings that differ from the base and that an adapter cannot hold."""
    files: dict[str, bytes] = field(default_factory=dict)
    modules_to_save: tuple[str, ...] = ()
    copied: dict[str, TensorSpec] = field(default_factory=dict)
    """The base's tensors that a model export includes unchanged, such as a vision encoder."""
    initial: dict[str, bytes] = field(default_factory=dict)
    """Samples of the trained weights before training, which show what rounding removes."""
    lora_dropout: float = 0.0
    shared_tables: dict[str, str] = field(default_factory=dict)
    """Further names under which a model export repeats its embedding or output head, with the name of that weight."""
    chat: Json = field(default_factory=dict)
    """The `system` and `chat_template_kwargs` of training, where they were set."""

    def list_formats(self) -> list[ModelFormat]:
        """Return the formats in which the model can be exported."""
        return ["hf"] if self.lora_alpha is None or self.changes else ["hf", "peft"]


@dataclass(frozen=True, slots=True)
class PendingMetadata:
    """Validated metadata, and the base's files to add. Only a rank that stores them reads them."""

    metadata: ModelMetadata
    folder: Path | None
    """The base's folder, or without a base the tokenizer's."""
    is_correction: bool = False
    """Whether an earlier release may have stored another configuration for this job."""
    changed: Collection[str] = ()
    """The weights that training may change."""

    def store(self, storage: Storage, job: str) -> None:
        """Store the metadata with the job, unless another rank has done so."""
        stored = load_metadata(storage, job) if self.is_correction else None
        if stored and stored.config != self.metadata.config:
            storage.delete(_get_key(job))
        if storage.size(_get_key(job)) is None:
            complete = self.metadata if self.folder is None else self._add_files(storage, job, self.folder)
            storage.put(_get_key(job), msgspec.msgpack.encode(complete))

    def _add_files(self, storage: Storage, job: str, folder: Path) -> ModelMetadata:
        store_copies(storage, job, folder, self.metadata.copied)
        patterns = COPIED_FILES if self.metadata.base else TOKENIZER_FILES
        paths = [path for pattern in patterns for path in folder.glob(pattern) if path.is_file()]
        files = {path.relative_to(folder).as_posix(): path.read_bytes() for path in paths}
        initial = sample_initial_weights(folder, self.changed)
        return replace(self.metadata, files=files | self.metadata.files, initial=initial)


def resolve_metadata(declared: HuggingFace, names: Collection[str], changed: Collection[str]) -> PendingMetadata:
    """Validate a declaration, given the names of all weights and of those that differ from the base."""
    modules = find_modules(names)
    if modules and declared.lora_alpha is None:
        raise ProgramError(Reason.of("export_lora_alpha", module=modules[0]))
    alpha = _resolve_alpha(declared.lora_alpha, modules)
    digest = None if declared.data_digest is None else str(declared.data_digest)
    if declared.base is None:
        return _resolve_without_base(declared, names, digest, alpha)
    if declared.tokenizer is not None:
        raise ProgramError(Reason.of("export_two_tokenizers"))
    folder, base, revision = declared.locate_base()
    original = _read_json(folder / "config.json")
    config = _override_config(original, _convert_overrides(declared))
    if TEXT in original and is_multimodal(names):
        config = _align_text_config(original, config, is_tied=HEAD not in names)
        check_tied_head(folder, config, declared.config)
    else:
        check_tied_head(folder, original, declared.config)
    changes = [f"config.{key}" for key, value in config.items() if original.get(key) != value]
    saved_modules = tuple(declared.modules_to_save)
    saved = _check_saved_modules(names, saved_modules)
    changes += sorted(name for name in changed if not find_modules([name]) and name not in saved)
    files = _build_generation_config(folder, config, declared.stop_tokens)
    files |= _build_tokenizer_files(folder, declared.chat_template, has_base=True)
    metadata = ModelMetadata(str(base), revision, config, digest, alpha, tuple(changes), files, saved_modules)
    metadata = replace(metadata, lora_dropout=_check_dropout(declared.lora_dropout), chat=_select_chat(declared))
    return PendingMetadata(_complete_model(metadata, declared, names), folder, changed=tuple(changed))


def _complete_model(metadata: ModelMetadata, declared: HuggingFace, names: Collection[str]) -> ModelMetadata:
    """Add the tensors that a model export needs besides the program's weights, `names`, and count its MTP layers."""
    config = metadata.config
    may_predict = prediction.may_have_layers(config, names)
    if not (may_predict or is_multimodal(names)):
        return metadata
    folder = None if declared.base is None else declared.locate_base()[0]
    stored = index_weights([folder]) if folder and has_safetensors(folder) else {}
    if is_multimodal(names):
        return replace(metadata, copied=select_copies(stored, COPIED_PREFIXES, names))
    layers = prediction.select_layers(config, declared.config, [*names, *stored])
    tables = prediction.map_shared_tables(layers, names)
    copied = select_copies(stored, tuple(layers), {*names, *tables})
    return replace(metadata, config=prediction.set_count(config, len(layers)), copied=copied, shared_tables=tables)


def _resolve_without_base(
    declared: HuggingFace, names: Collection[str], digest: str | None, alpha: float | dict[str, float] | None
) -> PendingMetadata:
    config = _convert_overrides(declared)
    if "model_type" not in config:
        raise ProgramError(Reason.of("export_no_model_type"))
    folder = declared.locate_tokenizer()
    files = _build_generation_config(None, config, declared.stop_tokens)
    if folder is not None:
        if not any((folder / name).is_file() for name in TOKENIZER_FILES):
            raise ProgramError(Reason.of("text_no_tokenizer", folder=str(folder)))
        files |= _build_tokenizer_files(folder, declared.chat_template, has_base=False)
    metadata = ModelMetadata("", None, config, digest, alpha, ("config",), files, chat=_select_chat(declared))
    return PendingMetadata(_complete_model(metadata, declared, names), folder)


def _select_chat(declared: HuggingFace) -> Json:
    chat = {"system": declared.system, "chat_template_kwargs": dict(declared.chat_template_kwargs or {})}
    return {name: value for name, value in chat.items() if value}


def _resolve_alpha(alpha: Alpha | None, modules: Sequence[str]) -> float | dict[str, float] | None:
    if not modules:
        return None
    if not isinstance(alpha, Mapping):
        return float(alpha or 0)
    if missing := [module for module in modules if module not in alpha]:
        raise ProgramError(Reason.of("export_lora_alpha", module=missing[0]))
    return {module: float(alpha[module]) for module in modules}


def _check_dropout(dropout: object) -> float:
    if not (isinstance(dropout, Real) and 0 <= float(dropout) < 1):
        raise ProgramError(Reason.of("export_lora_dropout", value=repr(dropout)))
    return float(dropout)


def _check_saved_modules(names: Collection[str], modules: Sequence[str]) -> Collection[str]:
    """Return the weights of the modules. Raise ProgramError for one that has none, which peft could not load."""
    saved = map_saved_weights(names, modules)
    for module in modules:
        if not any(name.startswith(f"{module}.") for name in saved):
            raise ProgramError(Reason.of("export_saved_module", module=repr(module)))
    return saved


def drop_unused_theta(declared: HuggingFace, code: Path) -> HuggingFace:
    """Remove an override of `rope_theta` that a stored copy of the first fine-tuning program does not train with."""
    if "rope_theta" not in declared.config or declared.base is None:
        return declared
    if not stored_recipe.ignores_theta_override(code):
        return declared
    config = _read_json(declared.locate_base()[0] / "config.json") | dict(declared.config)
    if (config.get("rope_scaling") or config.get("rope_parameters") or {}).get("rope_theta") is None:
        return declared
    return replace(declared, config={name: value for name, value in declared.config.items() if name != "rope_theta"})


def load_metadata(storage: Storage, job: str) -> ModelMetadata | None:
    """Return the job's metadata, or None if its program declares none or has not started."""
    data = storage.read(_get_key(job))
    if data is None:
        return None
    try:
        metadata = msgspec.msgpack.decode(data, type=ModelMetadata)
        for name in metadata.files:
            check_name(name)
    except (msgspec.DecodeError, BundleError) as error:
        raise StorageError(Reason.of("refused_read", key=_get_key(job), why=error)) from error
    return metadata


def is_causal_lm(config: Json) -> bool:
    """Return whether a configuration describes a decoder that generates text."""
    return any(name.endswith("ForCausalLM") for name in config.get("architectures") or ())


def encode_json(value: Any) -> bytes:
    """Return the content of a JSON file."""
    return f"{json.dumps(value, indent=2)}\n".encode()


def _get_key(job: str) -> str:
    return f"{lineage.folder(job)}/huggingface.msgpack"


def _read_json(path: Path, default: Json | None = None) -> Json:
    if default is not None and not path.exists():
        return default
    try:
        return msgspec.convert(json.loads(path.read_bytes()), Json)
    except (OSError, ValueError, msgspec.ValidationError) as error:
        raise ProgramError(Reason.of("export_base_file", path=path, why=error)) from error


def _convert_overrides(declared: HuggingFace) -> Json:
    try:
        overrides: Json = json.loads(encode_json(dict(declared.config)))
    except (TypeError, ValueError) as error:
        raise ProgramError(Reason.of("export_config", why=error)) from error
    return overrides


def _align_text_config(original: Json, config: Json, *, is_tied: bool) -> Json:
    """Make a multimodal configuration consistent. Each class of transformers reads the tying at its own level."""
    changed = {key: value for key, value in config[TEXT].items() if original[TEXT].get(key) != value}
    levels = config, _override_config(config[TEXT], changed)
    outer, text = (level if bool(level.get(TIED)) == is_tied else level | {TIED: is_tied} for level in levels)
    return outer | {TEXT: text}


def _override_config(original: Json, overrides: Json) -> Json:
    config = original | overrides
    # transformers repeats these settings in other fields, which must agree.
    if "num_hidden_layers" in overrides and config.get("layer_types"):
        config["layer_types"] = config["layer_types"][: config["num_hidden_layers"]]
    rope = config.get("rope_parameters")
    if "rope_theta" in overrides and rope:
        theta = {"rope_theta": config["rope_theta"]}
        full = rope.get("full_attention")
        config["rope_parameters"] = rope | ({"full_attention": full | theta} if full else theta)
    return config


def _build_tokenizer_files(folder: Path, chat_template: str | None, has_base: bool) -> dict[str, bytes]:
    config = _read_json(folder / "tokenizer_config.json", {})
    files = {}
    padding_side = REBUILT_TOKENIZERS.get(str(config.get("tokenizer_class")).removesuffix("Fast"))
    if not has_base:  # the model has not learned the template, and its type must not select the tokenizer's class
        config.pop("chat_template", None)
        padding_side = padding_side or "right"
    is_self_contained = config.get("eos_token") or not has_base
    if padding_side and is_self_contained and (folder / "tokenizer.json").exists():
        defaults = {"padding_side": padding_side, "model_input_names": ["input_ids", "attention_mask"]}
        config = defaults | config | {"tokenizer_class": "PreTrainedTokenizerFast"}
    if chat_template is not None:
        files["chat_template.jinja"] = chat_template.encode()
        config["chat_template"] = chat_template  # earlier versions of transformers read only this
    if config:
        files["tokenizer_config.json"] = encode_json(config)
    return files


def _build_generation_config(folder: Path | None, config: Json, stop_tokens: Sequence[int]) -> dict[str, bytes]:
    added = [int(token) for token in stop_tokens]
    if not (added or is_causal_lm(config)):
        return {}
    text = config.get(TEXT) or {}
    derived = {
        key: text.get(key) if config.get(key) is None else config[key]
        for key in ("bos_token_id", "eos_token_id", "pad_token_id")
    }
    generation = derived if folder is None else _read_json(folder / "generation_config.json", derived)
    eos = generation.get("eos_token_id", derived["eos_token_id"])
    known = [eos] if isinstance(eos, int) else list(eos or ())
    if set(added) - set(known):
        generation["eos_token_id"] = list(dict.fromkeys(known + added))
        generation.pop("_from_model_config", None)  # it lets transformers derive the file from config.json again
    return {"generation_config.json": encode_json(generation)}
