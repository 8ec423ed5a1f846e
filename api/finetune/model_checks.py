"""Checks of a fine-tuning job's model, adapter and new tokens that download no weights."""

import json
import shutil
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from service.planning.configs import parse_config
from service.planning.transformer import Transformer
from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.recipes.finetune.models import merge_config, read_config, read_teacher_config
from workers.recipes.finetune.models.config import PREDICTION_LAYERS, Config
from workers.recipes.finetune.settings import Params, derive_teacher_params
from workers.text.teacher import compare_tokenizers, fetch_teacher
from workers.weights.huggingface.extension import compare_base, fetch_parts, read_trainable_adapter
from workers.weights.huggingface.token_rows import describe_own_rows, find_own_rows
from workers.weights.huggingface.tokens import TOKENIZER, describe_changed_text, write_tokenizer
from workers.weights.pretrained.files import index_weights
from workers.weights.pretrained.hub import ModelSource, PretrainedModel
from workers.weights.pretrained.tying import HEAD, check_tied_head, find_embedding

SHAPE_FIELDS = (
    *("vocab_size", "hidden_size", "intermediate_size", "num_attention_heads", "num_key_value_heads", "head_dim"),
    *("num_experts", "num_local_experts", "moe_intermediate_size", "shared_expert_intermediate_size"),
    *("linear_num_key_heads", "linear_num_value_heads", "linear_key_head_dim", "linear_value_head_dim"),
    *("linear_conv_kernel_dim", "n_routed_experts", "n_shared_experts", "first_k_dense_replace"),
    *("q_lora_rank", "kv_lora_rank", "qk_rope_head_dim", "qk_nope_head_dim", "v_head_dim"),
)
"""The fields of config.json that determine the shape of a weight."""
COUNT_FIELDS = ("num_hidden_layers", "attention_bias", "mlp_bias", "use_qk_norm")
"""With a lower value of these, a job omits weights. With a higher one, it lacks some."""
UNKNOWN_VOCAB_SIZE = (1 << 31) - 1


@dataclass(frozen=True, slots=True)
class CheckedModel:
    """What the checks of the data need. `tokenizer` is a folder."""

    revision: str | None
    tokenizer: Path
    vocab_size: int
    shape: Transformer | None
    """The sizes of the published model, or None if the planner cannot count them."""
    config: Config
    notes: tuple[Reason, ...] = ()


def check_model(params: Params, hub: ModelSource, scratch: Path) -> CheckedModel:
    """Check the model. A changed tokenizer is written to `scratch`. Raises ValueError or ProgramError."""
    model, adapter = fetch_parts(hub, params.model or "", params.revision, params.adapter, weights=False)
    given = read_config_file(model)
    _refuse_classifier(model.name, given)
    _, config = read_config(given, params)
    stored = {**given, **(given.get("text_config") or {})}
    is_extended = bool(adapter or params.add_tokens)
    if model.revision is None:
        stored |= _read_table_sizes(model.folder, config.tie_word_embeddings, params)
        if not is_extended:  # an extended model is untied if its head differs
            check_tied_head(model.folder, config.values, params.config)
    _check_overrides(stored, params.config)
    shape = read_shape(merge_config(given, params), config)
    notes = _check_context(config.values, params)
    if not is_extended:
        return CheckedModel(model.revision, model.folder, config.vocab_size, shape, config, notes)
    vocab_size, own_rows = _read_vocabulary(model, adapter) if adapter else (config.vocab_size, [])
    new_ids = write_tokenizer(scratch, model.folder, adapter.folder if adapter else None, params.add_tokens)
    shutil.copyfile(model.folder / "config.json", scratch / "config.json")  # it may name stop tokens
    notes += compare_base(model, adapter)
    notes += (
        *describe_own_rows(own_rows, new_ids, params.add_tokens),
        *describe_changed_text(scratch, params.add_tokens),
    )
    return CheckedModel(model.revision, scratch, max(vocab_size, new_ids.stop), shape, config, notes)


def check_teacher(params: Params, student: CheckedModel, hub: ModelSource) -> tuple[Transformer | None, list[Reason]]:
    """Return the teacher's sizes, and notes. The job also compares the weights. Raises ValueError or ProgramError."""
    name = str(params.teacher)
    model, adapter = fetch_teacher(hub, name, params.teacher_revision, weights=False)
    given = read_config_file(model)
    _, config = read_teacher_config(given, params)
    if not (adapter or params.config) and model.folder.samefile(student.tokenizer):
        raise ProgramError(Reason.of("teacher_is_student", teacher=name))
    with TemporaryDirectory(prefix="muster-tokenizer-") as scratch:
        write_tokenizer(Path(scratch), model.folder, adapter.folder if adapter else None)
        if not (Path(scratch) / TOKENIZER).is_file():
            raise ProgramError(Reason.of("text_no_tokenizer", folder=name))
        notes = compare_tokenizers(student.tokenizer, Path(scratch), name, has_template=bool(params.template))
    return read_shape(merge_config(given, derive_teacher_params(params)), config), notes


def _refuse_classifier(name: str, config: Mapping[str, Any]) -> None:
    """Name the example for an encoder or an image model. A config.json of timm has `architecture`, and no type."""
    kind = str(config.get("model_type") or config.get("architecture"))
    if "bert" in kind:
        raise ValueError(Reason.of("finetune_use_bert_example", model=name, type=repr(kind)))
    if "resnet" in kind:
        raise ValueError(Reason.of("finetune_use_resnet_example", model=name, type=repr(kind)))


def read_config_file(model: PretrainedModel) -> dict[str, Any]:
    """Return a model's config.json. Raises ValueError."""
    try:
        return {**json.loads((model.folder / "config.json").read_bytes())}
    except (OSError, ValueError, TypeError) as error:
        why = getattr(error, "strerror", error)
        raise ValueError(Reason.of("finetune_config", model=model.name, why=why)) from error


def read_shape(values: Mapping[str, Any], config: Config) -> Transformer | None:
    """Return the sizes of a model with these fields of config.json, or None if the planner cannot count them."""
    predictors = {PREDICTION_LAYERS: config.prediction_layers} if config.prediction_layers else {}
    try:
        return parse_config(values, predictors).model
    except ValueError:  # the count only serves an early warning, and the job estimates its memory itself
        return None


def _check_context(config: Mapping[str, Any], params: Params) -> tuple[Reason, ...]:
    """Return a note if the export would declare a shorter context than the model is pretrained on.

    The job does not raise it itself, because YaRN's parameters can depend on it.
    """
    context = config.get("max_position_embeddings")
    if params.is_pretraining and isinstance(context, int) and params.length > context:
        return (Reason.of("pretrain_beyond_context", length=params.length, context=context),)
    return ()


def _read_table_sizes(folder: Path, is_tied: bool, params: Params) -> dict[str, Any]:
    """Return the fields that the stored tables determine, because an override may correct a wrong config.json."""
    tensors = index_weights([folder])
    if not params.config:
        return {}
    shape = tensors[find_embedding(tensors)].shape
    sizes: dict[str, Any] = dict(zip(("vocab_size", "hidden_size"), shape, strict=False))
    lacks_head = not is_tied and HEAD not in tensors
    if lacks_head and "tie_word_embeddings" in params.config:
        raise ValueError(Reason.of("finetune_shape_override", name="tie_word_embeddings", value=False, stored=True))
    return sizes


def _check_overrides(stored: Mapping[str, Any], overrides: Mapping[str, Any]) -> None:
    """Refuse an override for which the model has no weights."""
    for name, value in overrides.items():
        if value is None or not isinstance(stored.get(name), int):
            continue
        is_reshaped = name in SHAPE_FIELDS and value != stored[name]
        is_enlarged = name in COUNT_FIELDS and isinstance(value, int) and value > stored[name]
        if is_reshaped or is_enlarged:
            raise ValueError(Reason.of("finetune_shape_override", name=name, value=value, stored=stored[name]))


def _read_vocabulary(model: PretrainedModel, adapter: PretrainedModel) -> tuple[int, list[int]]:
    """Check the adapter's tensors, and return the size of its tables and its own rows. For a download, the job does."""
    if model.revision or adapter.revision:
        return UNKNOWN_VOCAB_SIZE, []
    found = read_trainable_adapter(adapter.folder, model.folder)
    return found.vocab_size, find_own_rows(found, adapter.folder, model.folder)
