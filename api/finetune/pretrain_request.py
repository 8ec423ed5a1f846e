"""Conversion of a pretraining request to an ordinary job spec, with defaults that suit a run of weeks.

The spec counts steps. Token counts are converted last, because overrides may change the tokens per step.
"""

import math
from collections.abc import Iterable
from itertools import chain
from pathlib import PurePath
from typing import TYPE_CHECKING, Any, ClassVar

from pydantic import Field

from api.finetune.kept_checkpoints import explain_count, select_kept_steps
from api.finetune.report import Refusal, refusing
from api.finetune.request import (
    ModelName,
    RecipeRequest,
    apply_options,
    create_options_model,
    derive_name,
    explain_batch_size,
    fit_to_ranks,
    read_fields,
    select_uploads,
)
from api.finetune_options import DURATION_OPTIONS, FILE_OPTIONS, SPEC_DEFAULTS, explain_foreign_field
from api.pretrain_options import (
    format_count,
    locate_sources,
    parse_phases,
    parse_schedule_length,
    parse_tokens,
    parse_weights,
)
from workers.common.jobfolder.aliases import GLOBAL_BATCH
from workers.common.jobfolder.jobfile import changed
from workers.common.messages.reason import Json, Reason
from workers.common.spec.coercion import MAX_NUMBER
from workers.common.spec.model import AnomalyLimits, JobFields
from workers.common.spec.secret_names import parse_names
from workers.common.storage.config import is_s3
from workers.numerics.blending import check_weighted_names
from workers.recipes.finetune.options import PRETRAIN
from workers.recipes.finetune.parsing import read_params
from workers.recipes.finetune.settings import Params
from workers.tokens.locations import PUBLIC_VARIABLE

Weights = dict[str, float | str] | str
BATCH_FACTOR = 0.58
BATCH_EXPONENT = 0.571
"""The best batch for a budget of D tokens has about 0.58 D^0.571 tokens (Step Law, arXiv:2503.04715)."""
MAX_BATCH_TOKENS = 1 << 22
MAX_BATCH_SEQUENCES = 1 << 16
S3_SECRETS = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")
EVALUATIONS = 100
MIN_EVALUATION_STEPS = 100
CHECKPOINT_SECONDS = 600
RETRY_BUDGETS = {"NODE_LOST": None}
"""The other kinds keep their defaults, because a number here would count over the job's whole life."""
STEPS_PER_BAD_STEP = 100
"""The default `anomaly.budget` is 1 % of the steps. Skipping as many leaves out only the very end of the cooldown."""
MAX_BAD_STEPS = 1000
"""Each bad step stays in the history that ranks scan in every step, and that checkpoints store."""
CONVERTED_OPTIONS = ("tokens", "keep_every", "s3_endpoint", "s3_region", "secrets")

if TYPE_CHECKING:

    class Options(RecipeRequest):
        """The generated fields that code reads by name."""

        tokens: int | float | str | None = None
        steps: int | None = None
        keep_every: int | None = None
        s3_endpoint: str | None = None
        s3_region: str | None = None
        secrets: str | list[str] | None = None

else:
    Options = create_options_model(PRETRAIN)


class PretrainRequest(Options):
    """A pretraining job. The options and their defaults are those of `muster pretrain`."""

    command: ClassVar[str] = PRETRAIN
    model: ModelName | None = None
    """A Hugging Face model id, or the absolute path of a model folder on every node."""
    config: dict[str, Any] = Field(default_factory=dict)
    """Without `model`, the config.json of a new model. Otherwise, overrides of the model's."""
    sources: dict[str, str | list[str]] | list[str]
    """Each token dataset's absolute paths or `s3://` URLs by its name, or a list of `[NAME=]LOCATION`, or Megatron's
    list of weights and prefixes."""
    weights: Weights | None = None
    """Each source's weight by its name, also as `web=0.7,code=0.3`. Default: the sizes."""
    phases: dict[str, Weights] | list[str] = Field(default_factory=list)
    """Later weights by their start, such as `8B` tokens or `5000steps`, or a list of `START:WEIGHTS`."""
    data: dict[str, str] = Field(default_factory=dict)
    """The SHA-256 of the uploaded file that `eval_prompts` names, by its name."""


def build_pretraining_spec(request: PretrainRequest) -> Json:
    """Return the job spec without its bundle and the choices of `auto`. Raises ValueError for an invalid option."""
    spec = apply_options(request, _create_base(request), CONVERTED_OPTIONS)
    params = _read_params(spec)
    length = params.length
    spec = add_s3_secrets(spec, chain(*params.token_files.values()))
    if not request.has_batch_size:
        spec |= {GLOBAL_BATCH: _choose_batch_size(_read_budget(request, spec), spec.get("steps"), length)}
    spec = fit_to_ranks(request, spec)
    fields = read_fields(spec)
    if fields is None:  # submission reports the invalid field
        return spec | {"steps": spec.get("steps", 1)}
    spec = _convert_tokens(request, spec, count_step_tokens(fields, length))
    return _add_anomaly_policy(_add_intervals(spec))


def explain_pretraining(request: PretrainRequest, spec: Json) -> list[Reason]:
    """Return notes on the job's length, its default batch size and the number of its checkpoints."""
    fields = read_fields(spec)
    if fields is None or fields.steps is None:
        return []
    params = _read_params(spec)
    size = count_step_tokens(fields, params.length)
    sizes = {"batch": size // params.length, "length": params.length, "steps": fields.steps}
    notes = [Reason.of("pretrain_steps", tokens=format_count(fields.steps * size), **sizes)]
    if not request.has_batch_size:
        default = _choose_batch_size(_read_budget(request, spec), fields.steps, params.length)
        notes += explain_batch_size(request, spec, default) or [Reason.of("pretrain_batch_chosen", batch=default)]
    if fields.start_from is None:  # otherwise submission does, since it knows the first step
        notes += explain_count(fields.model_copy(update={"params": spec["params"]}))
    return notes


def count_step_tokens(spec: JobFields, length: int) -> int:
    """Return the tokens of one step."""
    return spec.micro_batch_count * spec.shard_batch * length


def _create_base(request: PretrainRequest) -> Json:
    """Return the spec to which the shared options and the overrides apply."""
    if not request.model and not request.config:
        raise Refusal(Reason.of("pretrain_model_missing"), "model")
    with refusing("sources"):
        mixture = locate_sources({"sources": request.sources, "weights": request.weights}, None)
    with refusing("weights"):
        weights = None if mixture["weights"] is None else parse_weights("weights", mixture["weights"])
    options = {name: value for name, value in request.select_params().items() if name not in DURATION_OPTIONS}
    fields = {"model": request.model, "config": request.config, "sources": mixture["sources"], "weights": weights}
    model = PurePath(request.model or "").name or str(request.config.get("model_type", "model"))
    checkpoint = {} if request.keep_every is None else {"keep_every": request.keep_every}
    return {
        **SPEC_DEFAULTS,
        "name": derive_name(model, PRETRAIN),
        "params": {"objective": PRETRAIN, **{name: value for name, value in fields.items() if value}, **options},
        "epochs": None,
        "data": select_uploads(request.data, [options[name] for name in FILE_OPTIONS if name in options]) or None,
        "checkpoint": {"every_seconds": CHECKPOINT_SECONDS} | checkpoint,
        "budgets": RETRY_BUDGETS,
        "secrets": parse_names(request.secrets) or None,
        "environment": build_s3_variables(request.s3_endpoint, request.s3_region) or None,
    }


def build_s3_variables(endpoint: str | None, region: str | None) -> dict[str, str]:
    """Return the job's variables for the S3 options that were given."""
    variables = {"AWS_ENDPOINT_URL": endpoint, "AWS_REGION": region}
    return {name: value for name, value in variables.items() if value}


def add_s3_secrets(spec: Json, locations: Iterable[str]) -> Json:
    """Return the spec with the secrets that its s3:// locations need, unless its variables give access."""
    uses_s3 = any(map(is_s3, locations))
    variables = spec.get("environment") or {}
    if not uses_s3 or not isinstance(variables, dict) or PUBLIC_VARIABLE in variables:
        return spec
    missing = [name for name in S3_SECRETS if name not in variables]
    return spec | {"secrets": parse_names([*parse_names(spec.get("secrets")), *missing])}


def _read_params(spec: Json) -> Params:
    params = spec.get("params")
    objective = params.get("objective") if isinstance(params, dict) else None
    if objective != PRETRAIN:
        raise Refusal(explain_foreign_field(PRETRAIN, f"objective {objective}"), "params")
    _check_source_names(spec["params"])
    with refusing("params"):
        return read_params(spec["params"])


def _check_source_names(params: Json) -> None:
    """Refuse a misspelled source with a suggestion, in a translated message. The recipe reports invalid types."""
    sources, phases = map(params.get, ("sources", "phases"))
    by_field = {"weights": [params.get("weights")], "phases": phases.values() if isinstance(phases, dict) else ()}
    for field, mixtures in by_field.items():
        for weights in mixtures:
            if isinstance(weights, dict) and isinstance(sources, dict):
                with refusing(field):
                    check_weighted_names(map(str, weights), {*map(str, sources)})


def _read_budget(request: PretrainRequest, spec: Json) -> int | None:
    """Return the token budget, or None if the request gives steps."""
    has_steps = request.steps is not None or request.has_override("steps")
    if "epochs" in spec or has_steps == (request.tokens is not None):
        raise Refusal(Reason.of("pretrain_budget"), "tokens")
    with refusing("tokens"):
        return None if has_steps else parse_tokens("tokens", request.tokens)


def _choose_batch_size(tokens: int | None, steps: object, length: int) -> int:
    """Return a power of two of sequences. It depends on the budget, and never on the ranks."""
    if tokens is not None:
        best = BATCH_FACTOR * tokens**BATCH_EXPONENT
    else:  # the budget is steps × batch
        count = steps if isinstance(steps, int) and 0 < steps < MAX_NUMBER else 1
        best = (BATCH_FACTOR * count**BATCH_EXPONENT) ** (1 / (1 - BATCH_EXPONENT))
    sequences = min(min(best, MAX_BATCH_TOKENS) / length, MAX_BATCH_SEQUENCES)
    return 1 << round(math.log2(max(sequences, SPEC_DEFAULTS[GLOBAL_BATCH])))


def _convert_tokens(request: PretrainRequest, spec: Json, step_tokens: int) -> Json:
    """Add the budget, the phases, the warmup and the cooldown, in steps. Overrides take precedence."""
    if tokens := _read_budget(request, spec):
        spec = spec | {"steps": -(-tokens // step_tokens)}
        if spec["steps"] >= MAX_NUMBER:
            why = Reason.of("pretrain_budget_too_long", value=request.tokens, steps=spec["steps"], most=MAX_NUMBER)
            raise Refusal(why, "tokens")
    params: Json = {}
    for name, value in request.model_dump(include=set(DURATION_OPTIONS), exclude_none=True).items():
        with refusing(name):
            params[name] = parse_schedule_length(name, value, step_tokens)
    with refusing("phases"):
        phases = {str(step): weights for step, weights in parse_phases(request.phases, step_tokens).items()}
    if phases:
        params["phases"] = phases
    overrides = [item for item in request.overrides if item.lstrip().startswith("params.")]
    return changed(spec | {"params": spec["params"] | params}, overrides)


def _add_intervals(spec: Json) -> Json:
    """Add the default interval of evaluations, and the steps of the kept checkpoints."""
    params = _read_params(spec)
    fields = read_fields(spec)
    if fields is None or fields.steps is None or not isinstance(spec.get("checkpoint"), dict):
        return spec
    steps = params.schedule_steps or fields.steps
    if params.validation_samples or params.validation_files:
        rounded = int(float(f"{steps / EVALUATIONS:.1g}"))
        spec = spec | {"evaluate_every": spec.get("evaluate_every", max(rounded, MIN_EVALUATION_STEPS))}
    else:
        spec = spec | {"eval_on_start": False}
    is_turned_off = "keep_every" in spec["checkpoint"] and not fields.checkpoint.keep_every
    is_given = is_turned_off or "keep_at" in spec["checkpoint"]
    kept = [] if is_given else select_kept_steps(fields.model_copy(update={"params": spec["params"]}))
    return spec | {"checkpoint": spec["checkpoint"] | {"keep_at": kept}} if kept else spec


def _add_anomaly_policy(spec: Json) -> Json:
    """Skip bad steps by default, with a budget that grows with the run. Relaxed determinism allows only `fail`."""
    fields = read_fields(spec)
    if fields is None or fields.steps is None or fields.determinism == "relaxed":
        return spec
    action = spec.get("on_anomaly", "skip")
    limits = spec.get("anomaly", {})
    if action not in ("skip", "rollback"):
        return spec
    budget = min(fields.steps // STEPS_PER_BAD_STEP, MAX_BAD_STEPS)
    if budget > AnomalyLimits().budget and isinstance(limits, dict):
        spec = spec | {"anomaly": {"budget": budget} | limits}
    return spec | {"on_anomaly": action}
