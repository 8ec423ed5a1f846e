"""Assembly of the program from the job's model family, objective and options."""

import json
from collections.abc import Collection
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any

from . import pretraining
from .components import create_optimizer, select_chat_settings
from .models import expand_overrides, read_config, read_teacher_config
from .models.backend import Backend
from .models.backends import select_backend
from .models.backends.kernels import can_select_tokens, count_joint_tokens
from .models.config import PREDICTION_LAYERS, Config, select_prediction_weight
from .models.family import Family
from .models.flops import count_flops_per_token
from .models.load_balancing import add_load_balancing
from .models.prediction import PredictionLoss
from .models.scope import Scope
from .objectives import select_objective
from .objectives.joining import PADDING
from .objectives.objective import Model, Objective
from .option_groups.training import LARGE_STEP_RATE_FACTOR
from .options import require
from .parsing import read_params, require_context
from .settings import Params, derive_teacher_params

if TYPE_CHECKING:
    from muster import Context


@dataclass(frozen=True)
class Setup:
    """What depends on the objective."""

    root: Scope
    training: dict[str, Any]
    """Arguments of `ctx.Program`."""
    export: dict[str, Any] | None
    """Arguments of `ctx.HuggingFace`."""
    has_large_steps: bool = False


def build(ctx: "Context") -> Any:
    """Return a program that pretrains or fine-tunes a model, in full or with LoRA."""
    params = drop_unusable_kernels(ctx, read_params(ctx.params))
    objective = None if params.is_pretraining else select_objective(params)
    base = fetch_base(ctx, params)
    if params.adapter and ctx.params.get("lora_dropout") is None:
        params = replace(params, lora_dropout=base.extension.dropout)
    backend = select_backend(ctx, params)
    if objective:
        setup = prepare_finetuning(backend, params, base, objective)
    else:
        setup = prepare_pretraining(backend, params, base)
    if setup.has_large_steps and ctx.params.get("learning_rate") is None:  # for the loss of more, smaller steps
        params = replace(params, learning_rate=LARGE_STEP_RATE_FACTOR * params.learning_rate)
    config = setup.root.config
    if params.kernels:
        declare_invariances(ctx, config, params)
    backend.reduce_activations(setup.training["network"])
    return ctx.Program(
        **add_load_balancing(backend, config.experts, params, setup.training),
        optimizer=partial(create_optimizer, ctx, params),
        clip_norm=params.clip_norm or None,
        weights=base.folder if params.is_pretrained else None,
        new_parameters=["*.lora_*"] if params.lora else [],
        export=declare_export(ctx, params, setup),
    )


def drop_unusable_kernels(ctx: "Context", params: Params) -> Params:
    """Return the params without the kernels if a clone has another device or precision."""
    # Such a job may run on a host of 0.5.0, which lacks the attribute.
    return params if getattr(ctx, "_can_select_kernels", False) else replace(params, kernels=0)


def declare_invariances(ctx: "Context", config: Config, params: Params) -> None:
    """Tell Muster what cannot change the results of the CPU kernels."""
    ctx._declare_cpu_independent()
    if can_select_tokens(config, params):
        ctx._allow_token_selection(list_tokens)
    if tokens := count_joint_tokens(config, params):
        ctx._allow_joint_passes(PADDING, tokens)


def list_tokens(ids: Any, positions: Any, targets: Any) -> list[Any]:
    """Return a micro-batch's ids, positions and flags of labeled tokens, with one row for each sequence."""
    labels = targets[:, 0] if targets.ndim > ids.ndim else targets  # see objectives/policy.py
    return [column.reshape(-1, ids.shape[-1]) for column in (ids, positions, labels != PADDING[-1])]


def fetch_base(ctx: "Context", params: Params) -> Any:
    """Return the initial model, without weights if it is trained from scratch, or None if there is only `config`."""
    if not params.model:
        return None
    if params.from_scratch:
        return ctx.pretrained(params.model, params.revision, weights=False)
    # A host of an earlier release has neither argument, but can run any other job.
    additions: dict[str, Any] = {"adapter": params.adapter, "add_tokens": params.add_tokens}
    return ctx.pretrained(params.model, params.revision, **(additions if any(additions.values()) else {}))


def read_base_config(base: Any) -> dict[str, Any]:
    """Return the config.json of the initial model."""
    return json.loads((base.folder / "config.json").read_bytes()) if base else {}


def prepare_finetuning(backend: Backend, params: Params, base: Any, objective: Objective) -> Setup:
    """Read the text, and create the model."""
    ctx = backend.ctx
    given = read_base_config(base)
    family, config = read_config(given, params)
    options = objective.select_text_options(config.vocab_size, ctx.batch) | params.split_options
    folder = base.folder if base else None
    load_text = ctx._pack_text if "pack_length" in options or params.split_options else ctx.text_dataset
    data = load_text(params.data, folder, validation_files=params.validation_data or (), **options)
    if params.is_on_policy:
        require_context(params, config.values, data.counts.length)
    root = Scope(backend, config, params, base.list_tensors() if base else (), getattr(base, "extension", None))
    model = create_model(family, root)
    if params.teacher:
        teacher, stop_tokens = create_teacher(backend, params, base)
        model = replace(model, teacher=teacher)
        # The student learns to end a completion as the teacher does.
        data = replace(data, stop_tokens=tuple(sorted({*data.stop_tokens, *stop_tokens})))
    training = objective.create_training(ctx, data, model)
    has_large_steps = getattr(data, "_has_large_steps", False)
    if not base:
        return Setup(root, training, None, has_large_steps)
    export = {"chat_template": data.chat_template, "stop_tokens": data.stop_tokens, "data_digest": data.digest}
    return Setup(root, training, export | {"base": base, "config": expand_overrides(given, params)}, has_large_steps)


def create_teacher(backend: Backend, params: Params, base: Any) -> tuple[Model, Collection[int]]:
    """Return the teacher and its stop tokens."""
    changes = {"has_config": bool(params.config), "has_template": bool(params.template)}
    teacher = backend.ctx._load_teacher(str(params.teacher), params.teacher_revision, base.folder, **changes)
    files = teacher.model
    family, config = read_teacher_config(read_base_config(files), params)
    config = replace(config, tie_word_embeddings=teacher.is_tied)
    extension = getattr(files, "extension", None)
    root = Scope(backend, config, derive_teacher_params(params, bool(extension)), files.list_tensors(), extension)
    return create_model(family, root.as_teacher(files.folder)), teacher.stop_tokens


def prepare_pretraining(backend: Backend, params: Params, base: Any) -> Setup:
    """Open the sources, and create a model whose vocabulary holds their tokens."""
    ctx = backend.ctx
    given = read_base_config(base)
    vocab_size = pretraining.read_vocab_size(given, params)
    tokenizer = ctx.pretrained(params.tokenizer, weights=False) if params.tokenizer else base
    sources = pretraining.open_sources(ctx, params, vocab_size)
    vocabulary = ctx.match_tokenizer(sources, tokenizer, vocab_size, **pretraining.select_strictness(ctx, params))
    pretraining.require_tokenizer(params, tokenizer, vocabulary)
    if params.is_pretrained:
        family, config = read_config(given, params)
        root = Scope(backend, config, params, base.list_tensors(), getattr(base, "extension", None))
        require_prediction_weights(root)
        export = {"base": base, "config": expand_overrides(given, params), "stop_tokens": vocabulary.end_tokens}
    else:
        family, config, values = pretraining.describe_new_model(given, params, vocabulary)
        root = Scope(backend, config, params)
        export = {"base": None, "config": values, "tokenizer": vocabulary.folder}
    if vocab_size is None:  # a source without a manifest had no limit for its tokens
        sources = pretraining.open_sources(ctx, params, config.vocab_size)
    training = pretraining.create_training(ctx, params, sources, create_model(family, root))
    if config.prediction_layers:
        training["loss"] = PredictionLoss(backend, training["loss"], select_prediction_weight(params))
    return Setup(root, training | {"flops_per_token": count_flops_per_token(config, params)}, export)


def require_prediction_weights(root: Scope) -> None:
    """Raise ValueError if config.json names prediction layers that the files lack, as after `save_pretrained`."""
    count = root.config.prediction_layers
    last = root.config.num_hidden_layers + count - 1
    is_stored = not count or f"{root.trunk}.layers.{last}.eh_proj.weight" in root.stored
    expected = f"0, because the model's files lack the layers that {PREDICTION_LAYERS} in config.json names"
    require(is_stored, "params.mtp_loss_weight", root.params.mtp_loss_weight, expected)


def declare_export(ctx: "Context", params: Params, setup: Setup) -> Any:
    """Return `Program.export`."""
    if setup.export is None:
        return None
    prompts = params.eval_prompts
    is_asset = prompts and not prompts.startswith("/")
    records_dropout = hasattr(ctx.HuggingFace, "lora_dropout")  # a host of 0.4.0 does not, but can train the job
    dropout: dict[str, Any] = {"lora_dropout": params.lora_dropout} if records_dropout else {}
    return ctx.HuggingFace(
        **setup.export,
        **dropout,
        **select_chat_settings(params),
        lora_alpha=setup.root.extension.alphas if params.adapter else (params.lora_alpha or None),
        modules_to_save=setup.root.list_saved_modules(),
        eval_prompts=ctx.asset(str(prompts)) if is_asset else prompts,
    )


def create_model(family: Family, root: Scope) -> Model:
    """Create the embedding and the output head. The objective creates the layers."""
    table = root.create_table(f"{root.trunk}.embed_tokens")
    head = table if root.config.tie_word_embeddings else root.create_table("lm_head")
    create_network = partial(family.create_network, root, table)
    select_decoding = partial(root.backend.select_decoding, root.config, root.params)
    return Model(
        create_network, head, lambda: create_model(family, root.as_reference()), select_decoding, root.backend.functions
    )
