"""Assembly of the program from the job's model family, objective and options."""

import json
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from .models import expand_overrides, read_config
from .models.family import Family
from .models.load_balancing import add_load_balancing
from .models.long_context import reduce_activations
from .models.scope import Scope
from .objectives import select_objective
from .objectives.objective import Model
from .settings import Params, create_optimizer, read_params

if TYPE_CHECKING:
    from muster import Context


def build(ctx: "Context") -> Any:
    """Return a program that fine-tunes a model, in full or with LoRA."""
    params = read_params(ctx.params)
    objective = select_objective(params)
    base = fetch_base(ctx, params)
    extension = getattr(base, "extension", None)
    continued = extension if params.adapter else None
    if continued and ctx.params.get("lora_dropout") is None:
        params = replace(params, lora_dropout=continued.dropout)
    folder = base.folder if base else None
    base_config = json.loads((folder / "config.json").read_bytes()) if folder else {}
    family, config = read_config(base_config, params)
    options = objective.select_text_options(config.vocab_size, ctx.batch)
    data = ctx.text_dataset(params.data, folder, validation_files=params.validation_data or (), **options)
    root = Scope(ctx, config, params, base.list_tensors() if base else (), extension)
    training = objective.create_training(ctx, data, create_model(family, root))

    export = None
    if base:
        prompts = params.eval_prompts
        is_asset = prompts and not prompts.startswith("/")
        export = ctx.HuggingFace(
            base,
            config=expand_overrides(base_config, params),
            lora_alpha=continued.alphas if continued else (params.lora_alpha or None),
            chat_template=data.chat_template,
            stop_tokens=data.stop_tokens,
            data_digest=data.digest,
            modules_to_save=root.list_saved_modules(),
            eval_prompts=ctx.asset(str(prompts)) if is_asset else prompts,
        )
    reduce_activations(ctx, training["network"])
    return ctx.Program(
        **add_load_balancing(ctx, config.experts, training),
        optimizer=partial(create_optimizer, ctx, params),
        clip_norm=params.clip_norm or None,
        weights=folder,
        new_parameters=["*.lora_*"] if params.lora else [],
        export=export,
    )


def fetch_base(ctx: "Context", params: Params) -> Any:
    """Return the initial model, or None to train from scratch."""
    if not params.model:
        return None
    # A host of an earlier release has neither argument, but can run any other job.
    additions: dict[str, Any] = {"adapter": params.adapter, "add_tokens": params.add_tokens}
    return ctx.pretrained(params.model, params.revision, **(additions if any(additions.values()) else {}))


def create_model(family: Family, root: Scope) -> Model:
    """Create the embedding and the output head. The objective creates the layers."""
    table = root.create_table(f"{root.trunk}.embed_tokens")
    head = table if root.config.tie_word_embeddings else root.create_table("lm_head")
    return Model(partial(family.create_network, root, table), head, lambda: create_model(family, root.as_reference()))
