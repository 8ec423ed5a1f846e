"""Validation of a job's `params`, and the defaults that depend on other options."""

from collections.abc import Collection, Mapping
from typing import Any

from .option_groups.model import PROJECTIONS
from .option_groups.training import (
    DISTILL_LEARNING_RATE,
    DISTILL_LORA_LEARNING_RATE,
    GRPO_LEARNING_RATE,
    GRPO_LORA_LEARNING_RATE,
    LEARNING_RATE,
    LORA_LEARNING_RATE,
    SCRATCH_LEARNING_RATE,
    WSD_COOLDOWN,
)
from .options import (
    FINETUNE,
    PRETRAIN,
    drop_nulls,
    list_options,
    read_number,
    read_strings,
    require,
    require_choice,
    require_integer,
)
from .settings import COUNTERPARTS, ON_POLICY, OWN_OPTIONS, PLAIN_FIELDS, Params

MAX_VALIDATION_PROMPTS = 64


def read_params(given: Mapping[str, Any]) -> Params:
    """Return the job's parameters with their defaults. Raises ValueError for an unknown name or an invalid value."""
    values = drop_nulls(given)
    command = PRETRAIN if values.get("objective") == PRETRAIN else FINETUNE
    options = list_options(Params, command)
    for name in values:
        require_choice("a key of params", name, [*PLAIN_FIELDS[command], *(option.name for option in options)])
    model = values.get("model")
    config = values.get("config", {})
    require(isinstance(model, str) if model else config, "params.model", model, "a model id or folder")
    require(isinstance(config, Mapping), "params.config", config, "a mapping of config.json fields")
    require_choice("params.stack_experts", values.get("stack_experts", False), (True, False))
    if "reward_weights" in values:
        values["reward_weights"] = _format_numbers(values["reward_weights"])
    values |= {item.name: item.read(values[item.name]) for item in options if item.name in values}
    values = _apply_pretraining(values) if command == PRETRAIN else _apply_finetuning(values)
    defaults = {item.name: item.default for item in options}
    return Params(**_apply_schedule(_apply_lora(values), defaults))


def _apply_finetuning(values: dict[str, Any]) -> dict[str, Any]:
    model = values.get("model")
    for name in ("eval_prompts", "adapter", "add_tokens"):
        require(model or name not in values, "params.model", model, f"a model, because params.{name} is set")
    require_integer("params.pack_length", values.get("pack_length", 0), 0)
    require_choice("params.padding_free", values.get("padding_free", False), (True, False))
    data = read_strings("params.data", values.get("data"))
    return _apply_objective(_apply_validation(values | {"data": data}))


def _apply_pretraining(values: dict[str, Any]) -> dict[str, Any]:
    """Read the mixture, and add the learning rate of a model that starts from random weights."""
    values = values | _read_mixture(values)
    require_integer("params.schedule_steps", values.get("schedule_steps", 1))
    require_choice("params.keeps_held_out", values.get("keeps_held_out", False), (True, False))
    if values.get("model") and not values.get("from_scratch"):
        tokenizer = values.get("tokenizer")
        require(not tokenizer, "params.tokenizer", tokenizer, "no value, because a pretrained model has its own")
        is_scaled = values.get("depth_scaled_init")
        require(not is_scaled, "params.depth_scaled_init", is_scaled, "no value, because the weights are pretrained")
        return values | {"depth_scaled_init": False}
    for name in ("lora", "adapter", "frozen_layers"):
        value = values.get(name)
        require(not value, f"params.{name}", value, "no value, because a model from scratch must train all weights")
    return {"learning_rate": SCRATCH_LEARNING_RATE} | values


def _read_mixture(values: Mapping[str, Any]) -> dict[str, Any]:
    given = values.get("sources")
    is_named = isinstance(given, Mapping) and given and all(name and isinstance(name, str) for name in given)
    require(is_named, "params.sources", given, "a mapping from each source's name to its locations")
    sources = {name: read_strings(f"params.sources.{name}", files) for name, files in values["sources"].items()}
    weights = _read_weights("params.weights", values["weights"], sources) if "weights" in values else None
    changes = values.get("phases", {})
    require(isinstance(changes, Mapping), "params.phases", changes, "a mapping from steps to weights")
    phases = {}
    for step, each in changes.items():  # JSON stores the steps as strings
        require(str(step).isdecimal() and int(step) > 0, "a key of params.phases", step, "a step of at least 1")
        phases[int(step)] = _read_weights(f"params.phases.{step}", each, sources)
    return {"sources": sources, "weights": weights, "phases": dict(sorted(phases.items()))}


def _read_weights(name: str, given: Any, sources: Collection[str]) -> dict[str, float]:
    require(isinstance(given, Mapping), name, given, "a mapping from the names of sources to numbers")
    for source in given:
        if source not in sources:  # listing the choices for each of thousands of sources would take seconds
            require_choice(f"a key of {name}", source, list(sources))
    weights = {source: read_number(f"{name}.{source}", weight) for source, weight in given.items()}
    require(any(weights.values()), name, given, "at least one positive weight")
    return weights


def _apply_schedule(given: dict[str, Any], defaults: dict[str, Any]) -> dict[str, Any]:
    """Add the command's defaults, and the cooldown of wsd."""
    values = defaults | given
    peak = values["learning_rate"]
    for name in ("min_learning_rate", "cooldown_floor"):
        if name in values:
            values[name] = read_number(f"params.{name}", values[name])
            require(values[name] <= peak, f"params.{name}", values[name], f"at most the learning rate, {peak}")
    schedule = values["schedule"]
    decays = schedule in ("cosine", "linear")
    require(
        decays or "decay_steps" not in given,
        "params.schedule",
        schedule,
        "cosine or linear, because params.decay_steps is set",
    )
    return values | {"cooldown": given.get("cooldown", WSD_COOLDOWN if schedule == "wsd" else 0.0)}


def _apply_validation(values: dict[str, Any]) -> dict[str, Any]:
    """Hold out nothing if there is a validation file or split."""
    name = next(filter(values.get, ("validation_data", "eval_split")), None)
    if not name:
        return values
    fraction = values.get("validation")
    require(not fraction, "params.validation", fraction, f"no value, because params.{name} is set")
    return values | {"validation": 0.0}


def _apply_objective(values: dict[str, Any]) -> dict[str, Any]:
    """Refuse the options of other objectives, and add the defaults of those that differ from supervised fine-tuning."""
    objective = values.get("objective", Params.objective)
    for name in values:
        _require_owner(objective, name)
    uses_lora = values.get("lora") or values.get("adapter")
    if objective == "dpo":
        return {"learning_rate": (LORA_LEARNING_RATE if uses_lora else LEARNING_RATE) / 10} | values
    if objective == "distill":  # no completions are compared, so a step gains more from further prompts
        require(
            values.get("teacher"),
            "params.teacher",
            values.get("teacher"),
            "the model id or folder of a teacher; give it with --teacher",
        )
        rate = DISTILL_LORA_LEARNING_RATE if uses_lora else DISTILL_LEARNING_RATE
        values = {"learning_rate": rate, "group_size": 1} | values
    if objective in ON_POLICY:
        _check_rollouts(values)
        values = {"max_validation": None if "validation" in values else MAX_VALIDATION_PROMPTS} | values
    if objective == "grpo":  # as in TRL
        _check_rewards(values)
        rate = GRPO_LORA_LEARNING_RATE if uses_lora else GRPO_LEARNING_RATE
        return {"learning_rate": rate, "warmup": 0.0, "schedule": "linear"} | values
    return values


def _require_owner(objective: str, name: str) -> None:
    """Refuse an option of other objectives, and name this objective's counterpart."""
    owners = [owner for owner, names in OWN_OPTIONS.items() if name in names]
    listed = " or ".join(map(repr, owners))
    if other := COUNTERPARTS.get(objective, {}).get(name):
        flag = f"--{other.replace('_', '-')}"
        expected = f"{listed}, because params.{name} is set; with {objective!r}, use {flag} (params.{other}) instead"
    else:
        expected = f"{listed}, because params.{name} is set; with {objective!r}, omit that option"
    require(not owners or objective in owners, "params.objective", objective, expected)


def require_context(params: Params, config: Mapping[str, Any], longest: int) -> None:
    """Raise ValueError unless the longest prompt and a whole completion fit the model's context."""
    context = config.get("max_position_embeddings")
    if not isinstance(context, int):
        return
    expected = f"less than the model's context of {context} tokens, to drop long prompts; the longest has {longest}"
    require(longest < context, "params.length", params.length, expected)
    fits = longest + params.max_completion_length <= context
    expected = (
        f"at most the model's context of {context} tokens minus the longest prompt's {longest}; "
        "lower it, or lower params.length to drop long prompts"
    )
    require(fits, "params.max_completion_length", params.max_completion_length, expected)


def _check_rollouts(values: Mapping[str, Any]) -> None:
    size = values.get("group_size", Params.group_size)
    rows = values.get("rollout_batch_size", size)
    require(rows % size == 0, "params.rollout_batch_size", rows, f"a multiple of the group size, {size}")


def _check_rewards(values: Mapping[str, Any]) -> None:
    rewards = values.get("reward")
    require(rewards, "params.reward", rewards, "a function such as rewards.py:correct, or exact, math or format")
    count = len(values["reward"])
    weights = values.get("reward_weights", ("1",) * count)
    require(
        len(weights) == count, "params.reward_weights", ",".join(weights), f"one number for each of {count} rewards"
    )
    size = values.get("group_size", Params.group_size)
    require(size > 1, "params.group_size", size, "at least 2, because GRPO compares the completions of a prompt")


def _apply_lora(values: dict[str, Any]) -> dict[str, Any]:
    """Add the defaults that depend on the LoRA rank."""
    if values.get("adapter"):
        for name in ("lora", "lora_alpha", "lora_targets", "frozen_layers"):
            value = values.get(name)
            require(not value, f"params.{name}", value, "no value, because the continued adapter determines it")
        return {"learning_rate": LORA_LEARNING_RATE} | values
    rank = values.get("lora")
    if not rank:
        for name in sorted(name for name in values if name.startswith("lora_") and values[name]):
            require(rank, "params.lora", rank, f"a LoRA rank, because params.{name} is set")
        return values
    if "all-linear" in values.get("lora_targets", ()):
        values = values | {"lora_targets": PROJECTIONS}
    return {"learning_rate": LORA_LEARNING_RATE, "lora_alpha": 2.0 * rank} | values


def _format_numbers(value: Any) -> Any:
    """Return the numbers of YAML or JSON as the strings of a list option."""
    items = value if isinstance(value, list | tuple) else [value]
    return [str(item) if type(item) in (int, float) else item for item in items]
