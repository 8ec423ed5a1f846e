"""Derivation of a branch's spec from a pretraining job, and the choice of the checkpoint that it starts from.

The spec describes the whole run from step 0, so it gives the same weights without `start_from`. That holds only if the
learning rates and samples before the checkpoint are the parent's, which is checked here. All functions are pure.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from fractions import Fraction
from itertools import chain, islice
from typing import Self

import numpy as np
from pydantic import Field

from api.finetune.kept_checkpoints import update_kept_steps
from api.finetune.pretrain_request import add_s3_secrets, count_step_tokens
from api.finetune.report import Refusal, refusing
from api.finetune.request import Overrides
from api.finetune.resuming import create_schedule
from api.pretrain_options import (
    Sources,
    Weights,
    format_count,
    locate_sources,
    parse_schedule_length,
    parse_tokens,
    parse_weights,
)
from workers.common.jobfolder import stored_recipe
from workers.common.jobfolder.jobfile import changed
from workers.common.messages.reason import Json, Reason, abridge
from workers.common.spec.coercion import MAX_NUMBER, CheckpointStep, Name, Timeout, derive_job_name
from workers.common.spec.errors import CROSS_FIELD
from workers.common.spec.model import JobSpec, Priority, Section
from workers.common.spec.validation import SpecDraft
from workers.common.storage.checkpoints.lineage import Checkpoint
from workers.numerics.blending import Quotas, create_blend, find_change
from workers.numerics.policies.lr_schedule import (
    DECAYING,
    RemainingSchedule,
    Schedule,
    count_cooldown_steps,
    count_warmup_steps,
)
from workers.recipes.finetune.parsing import read_params
from workers.recipes.finetune.settings import Params

MAX_LISTED_STEPS = 5
MAX_PLAIN_COOLDOWN = 100_000
CHECKED_PARAMS = frozenset(
    {"sources", "weights", "phases", "end_token", "check_tokens", "eval_prompts", "validation_files", "keeps_held_out"}
    | {"learning_rate", "min_learning_rate", "cooldown_floor"}
    | {"warmup", "schedule", "cooldown", "decay_steps", "schedule_steps"}
)
"""The params whose effect on the steps before the checkpoint is checked, or that have none."""
NUMERIC_FIELDS = ("precision", "compress", "execution", "threads", "on_anomaly", "anomaly", "bundle", "python")
"""Fields of the spec that may change the weights, and that a resumed job is free to change."""


class BranchRequest(Section):
    """The changes that a branch makes to a pretraining job. At least one is required."""

    step: CheckpointStep | None = None
    """The step of a kept checkpoint, or `best`. Default: the latest one before which the changes have no effect."""
    cooldown: int | float | str | None = None
    """The length of the cooldown: tokens such as `1B`, a number of steps, or a fraction of all steps. Without `tokens`,
    it starts at the checkpoint."""
    tokens: int | float | str | None = None
    """The new token budget, counted from step 0, such as `20B`. The cooldown keeps its share of the run."""
    weights: dict[str, float] | str | None = None
    """The mixture from the checkpoint on, also as `web=0.3,code=0.7`. It replaces the job's later phases."""
    sources: dict[str, str | list[str]] | list[str] | None = None
    """New token datasets, as for `POST /v1/pretrain`. `weights` must name them."""
    validation_files: str | list[str] | None = None
    """Further token files to evaluate on, as for `POST /v1/pretrain`. A name that the job has gets these instead."""
    name: Name | None = None
    team: Name | None = None
    priority: Priority | None = None
    max_runtime: Timeout | None = None
    overrides: Overrides = Field(default_factory=list)
    """KEY=VALUE changes to the job's spec, as with `--set`."""


@dataclass(frozen=True, slots=True)
class BranchPoint:
    """What a checkpoint records about the steps before it."""

    step: int
    updates: int
    """The position in the learning rate schedule, which skipped, overflowed and rolled-back steps do not advance."""
    phases: Mapping[str, Quotas]
    """The mixture's weights so far, by their first step."""
    is_discarded: bool = False
    """Whether the job has since rolled back to an earlier checkpoint."""


@dataclass(frozen=True, slots=True)
class Parent:
    """A pretraining job and its kept checkpoints, oldest first."""

    id: str
    spec: JobSpec
    steps: int
    params: Params
    points: Sequence[BranchPoint]

    @classmethod
    def of(cls, job: str, spec: JobSpec, steps_total: int, checkpoints: Sequence[Checkpoint]) -> Self | Reason:
        """Describe a job, or return why it has no branches."""
        try:
            params = read_params(spec.params)
        except ValueError:  # any other program
            return Reason.of("branch_not_pretraining", job=job)
        if not params.is_pretraining:
            return Reason.of("branch_not_pretraining", job=job)
        if not checkpoints:
            return Reason.of("branch_no_checkpoint", job=job)
        if any("mixture" not in each.manifest["head"] for each in checkpoints):  # an edited program
            return Reason.of("branch_not_pretraining", job=job)
        dropped = checkpoints[-1].manifest["head"].get("history", {}).get("dropped", ())
        return cls(job, spec, spec.steps or steps_total, params, [_read_point(each, dropped) for each in checkpoints])

    @property
    def batch(self) -> int:
        """The global batch size."""
        return self.spec.micro_batch_count * self.spec.shard_batch

    @property
    def step_tokens(self) -> int:
        """The tokens of one step."""
        return count_step_tokens(self.spec, self.params.length)

    @property
    def schedule(self) -> Schedule:
        """The learning rates."""
        return create_schedule(self.steps, self.params)


@dataclass(frozen=True, slots=True)
class Changes:
    """A request in steps. `spec` is the parent's with the overrides, and does not depend on the checkpoint."""

    spec: Json
    steps: int | None
    cooldown: float | None
    weights: Weights | None
    floor: float | None
    """The minimum learning rate, if an override sets it."""

    @property
    def has_new_length(self) -> bool:
        """Whether the request gives a budget or a cooldown."""
        return self.steps is not None or self.cooldown is not None


@dataclass(frozen=True, slots=True)
class Branch:
    """A branch's spec, and notes that say where it starts and what becomes of the parent's schedule."""

    spec: Json
    notes: Sequence[Reason]


def plan_branch(parent: Parent, request: BranchRequest, step: int | None) -> Branch:
    """Return the branch from the checkpoint of `step`, or else from the latest one that suits it. Raises Refusal."""
    changes = _read_changes(parent, request)
    candidates = _order_candidates(parent) if step is None else [each for each in parent.points if each.step == step]
    refusals: dict[int, Reason] = {}
    for point in candidates:
        spec = derive_spec(parent, changes, point)
        if not isinstance(spec, Reason):
            notes = _explain_branch(parent, changes, point, spec, is_chosen=step is None)
            return Branch(
                {"name": _derive_name(parent, changes, point)} | update_kept_steps(parent.spec, spec), [*notes]
            )
        refusals[point.step] = spec
    why = refusals[min(refusals)] if refusals else Reason.of("branch_step_not_kept", job=parent.id, step=step)
    raise Refusal(_add_remedy(parent, changes, why, has_others=step is not None), "step")


def derive_spec(parent: Parent, changes: Changes, point: BranchPoint) -> Json | Reason:
    """Return the spec of the branch from one checkpoint, or why it cannot start there. Raises Refusal."""
    steps = _count_steps(parent, changes, point)
    if steps <= point.step:
        return Reason.of("branch_no_steps", step=point.step, steps=steps)
    given = _derive_schedule(parent, changes, point, steps) | _derive_mixture(parent, changes, point, steps)
    given = {name: value for name, value in (changes.spec["params"] | given).items() if value is not None}
    with refusing("params"):
        if why := _find_sample_change(parent, read_params(given), point):
            return why
        for params in _list_floor_forms(parent, changes, given):
            schedule = create_schedule(steps, read_params(params))
            why = _find_rate_change(parent.schedule, schedule, point)
            if why is None:
                break
    why = why or _check_later_rates(changes, schedule, point, steps)
    start = {"job": parent.id, "step": point.step}
    return why or changes.spec | {"steps": steps, "params": params, "start_from": start}


def check_stored_recipe(parent: str, spec: Json, code: bytes) -> None:
    """Refuse a cooldown or validation files that the recipe in the branch's bundle lacks. Raises Refusal."""
    for name, refusal in (
        ("cooldown_floor", "branch_floor_unsupported"),
        ("validation_files", "branch_validation_old"),
    ):
        if (value := spec["params"].get(name)) is None:
            continue
        with refusing("bundle"):
            is_known = stored_recipe.has_option(code, name)
        if not is_known:
            raise Refusal(Reason.of(refusal, job=parent, value=value), "params")


def omit_token_check(spec: Json, code: bytes) -> Json:
    """Remove `check_tokens` if the bundle's recipe lacks it. Only the submission refuses such a branch's sources."""
    if "check_tokens" not in spec["params"]:
        return spec
    with refusing("bundle"):
        is_known = stored_recipe.has_option(code, "check_tokens")
    params = {name: value for name, value in spec["params"].items() if is_known or name != "check_tokens"}
    return spec | {"params": params}


def _read_point(checkpoint: Checkpoint, dropped: Sequence[Sequence[int]]) -> BranchPoint:
    head = checkpoint.manifest["head"]
    step = checkpoint.step
    is_discarded = any(kept < step < bad for bad, kept in dropped)
    return BranchPoint(step, head["step_counts"]["applied"], head["mixture"]["phases"], is_discarded)


def _read_changes(parent: Parent, request: BranchRequest) -> Changes:
    options = request.cooldown, request.tokens, request.weights, request.sources, request.validation_files
    if not request.overrides and all(option is None for option in options):
        raise Refusal(Reason.of("branch_no_change", job=parent.id), CROSS_FIELD)
    spec = _apply_overrides(parent, request)
    steps = None if spec["steps"] == parent.steps else spec["steps"]
    cooldown = None
    if request.tokens is not None:
        with refusing("tokens"):
            steps = -(-parse_tokens("tokens", request.tokens) // parent.step_tokens)
    if request.cooldown is not None:
        with refusing("cooldown"):
            cooldown = _read_cooldown(parent, request.cooldown)
            read_params(spec["params"] | {"cooldown": cooldown})
    sources, weights = _read_mixture(request)
    known = [*spec["params"]["sources"], *sources]
    if unknown := [name for name in weights or () if name not in known]:
        raise Refusal(Reason.of("branch_source_unknown", name=unknown[0], names=abridge(known)), "weights")
    floor = read_params(spec["params"]).min_learning_rate if _overrides_floor(request) else None
    spec = _add_validation_files(parent, _add_sources(spec, sources), request.validation_files)
    return Changes(spec, steps, cooldown, weights, floor)


def _overrides_floor(request: BranchRequest) -> bool:
    return any(override.partition("=")[0].strip() == "params.min_learning_rate" for override in request.overrides)


def _read_cooldown(parent: Parent, value: float | str) -> float:
    """Return steps or a fraction. A huge number without a unit is refused, since it probably counts tokens."""
    cooldown = parse_schedule_length("cooldown", value, parent.step_tokens)
    has_unit = str(value).strip()[-1].isalpha()
    if not has_unit and cooldown > max(parent.steps, MAX_PLAIN_COOLDOWN):
        raise ValueError(Reason.of("branch_cooldown_unit", value=value))
    return cooldown


def _apply_overrides(parent: Parent, request: BranchRequest) -> Json:
    """Return the parent's spec with the overrides. Defaults that depend on its length or its ranks are resolved."""
    _check_overrides(request)
    schedule = parent.schedule
    params = parent.spec.params | {"warmup": schedule.warmup_steps}
    if parent.params.schedule in DECAYING:
        params["decay_steps"] = schedule.decay_steps or schedule.steps
    if _overrides_floor(request):
        params.pop("cooldown_floor", None)
    spec = parent.spec.model_dump(mode="json", exclude={"name", "start_from", "replay_of", "epochs"})
    spec |= {"params": params, "steps": parent.steps, "shards": parent.spec.micro_batch_count}
    with refusing("overrides"):
        spec = changed(spec, request.overrides)
    spec |= request.model_dump(include={"name", "team", "priority", "max_runtime"}, exclude_none=True)
    # Admission reports the other invalid fields. The derivation needs these two.
    draft = SpecDraft.of({"name": parent.spec.name} | spec)
    fields = draft.fields
    if fields.steps is None:
        raise Refusal(Reason.of("branch_steps_invalid", value=repr(spec.get("steps"))), "overrides")
    with refusing("params"):
        overridden = read_params(fields.params)
    if not overridden.is_pretraining:
        raise Refusal(Reason.of("branch_not_pretraining", job=parent.id), "params")
    _check_step_size(parent, draft, overridden)
    return spec | {"steps": fields.steps}


def _check_step_size(parent: Parent, draft: SpecDraft, params: Params) -> None:
    """Refuse another batch size or sequence length, in the terms of `muster pretrain`."""
    sizes = {"length": (parent.params.length, params.length)}
    if draft.knows("shards", "shard_batch"):
        sizes["micro-batch-size"] = parent.spec.shard_batch, draft.fields.shard_batch
        sizes["global-batch-size"] = parent.batch, draft.fields.micro_batch_count * draft.fields.shard_batch
    for name, (theirs, mine) in sizes.items():
        if theirs != mine:
            raise Refusal(
                Reason.of("branch_step_size", name=name, theirs=theirs, mine=mine, job=parent.id), "overrides"
            )


def _check_overrides(request: BranchRequest) -> None:
    """Refuse an override that an option would replace."""
    options = {"start_from": "step", "epochs": "tokens", "params.schedule_steps": "cooldown"}
    given = {"steps": "tokens", "params.cooldown": "cooldown"}
    options |= {key: name for key, name in given.items() if getattr(request, name) is not None}
    for override in request.overrides:
        key = override.partition("=")[0].strip()
        if option := options.get(key) or options.get(key.partition(".")[0]):
            raise Refusal(Reason.of("branch_override", field=key, name=option), "overrides")


def _read_mixture(request: BranchRequest) -> tuple[Sources, Weights | None]:
    mixture: Json = {"sources": {}, "weights": request.weights}
    if request.sources is not None:
        with refusing("sources"):
            mixture = locate_sources(mixture | {"sources": request.sources}, None)
    with refusing("weights"):
        weights = None if mixture["weights"] is None else parse_weights("weights", mixture["weights"])
    for name in mixture["sources"]:
        if name not in (weights or ()):
            raise Refusal(Reason.of("branch_source_unweighted", name=name), "weights")
    return mixture["sources"], weights


def _add_sources(spec: Json, sources: Sources) -> Json:
    spec = spec | {"params": spec["params"] | {"sources": spec["params"]["sources"] | sources}}
    return add_s3_secrets(spec, chain.from_iterable(sources.values()))


def _add_validation_files(parent: Parent, spec: Json, given: str | list[str] | None) -> Json:
    """Return the spec with further validation sets. The sources keep holding out what they have, and their samples."""
    with refusing("validation_files"):
        sets = read_params(spec["params"]).validation_sets
        sets |= read_params(spec["params"] | {"validation_files": given or None}).validation_sets
    if sets == parent.params.validation_sets:
        return spec
    files = [f"{name}={location}" for name, locations in sets.items() for location in locations]
    params = {"validation_files": files or None, "keeps_held_out": bool(parent.params.held_out_samples) or None}
    return add_s3_secrets(spec | {"params": spec["params"] | params}, chain(*sets.values()))


def _order_candidates(parent: Parent) -> list[BranchPoint]:
    """Return the checkpoints in the order of preference, which is the latest first.

    Those that a rollback has discarded come last. So do those in the cooldown of a finished job, since another mixture
    would then apply only to the last steps.
    """
    is_finished = parent.points[-1].step >= parent.steps
    start = parent.schedule.cooldown_start if is_finished else MAX_NUMBER
    return sorted(parent.points, key=lambda point: (point.is_discarded, point.updates > start, -point.step))


def _count_steps(parent: Parent, changes: Changes, point: BranchPoint) -> int:
    if changes.steps is not None:
        steps = changes.steps
    elif changes.cooldown is None:
        steps = parent.steps
    elif changes.cooldown < 1:
        steps = math.ceil(point.step / (1 - Fraction(str(changes.cooldown))))
    else:
        steps = point.step + int(changes.cooldown)
    if steps >= MAX_NUMBER:
        raise Refusal(Reason.of("resume_too_many_steps"), "cooldown" if changes.steps is None else "tokens")
    return steps


def _derive_schedule(parent: Parent, changes: Changes, point: BranchPoint, steps: int) -> Json:
    """Return the params of the schedule, in steps. One of a new length ends with the branch, despite dropped steps."""
    params = read_params(changes.spec["params"])
    length = params.schedule_steps or steps
    cooldown = params.cooldown if changes.cooldown is None else changes.cooldown
    if changes.has_new_length:
        length = steps - (point.step - point.updates)
    if changes.steps is None and changes.cooldown is not None:
        cooldown = steps - point.step
    elif changes.cooldown is None and cooldown == parent.params.cooldown:  # it keeps its share of the run
        cooldown = -(-parent.schedule.cooldown_steps * length // parent.schedule.steps)
    warmup = count_warmup_steps(length, params.warmup)
    return {
        "warmup": warmup,
        "cooldown": count_cooldown_steps(length, warmup, cooldown) if cooldown < 1 else int(cooldown),
        "schedule_steps": None if length == steps else length,
    }


def _list_floor_forms(parent: Parent, changes: Changes, params: Json) -> Iterator[Json]:
    """Yield the params as they are, and then forms in which a new minimum rate changes only the cooldown.

    The minimum is also where wsd's warmup starts, and where a decay ends. Recipes of 0.4.0 lack the last form.
    """
    yield params
    if changes.floor is None or not params["cooldown"]:
        return
    if read_params(params).schedule == "wsd":
        yield params | {"schedule": "constant"}  # the same schedule, but with a warmup from 0
    yield params | {"min_learning_rate": parent.params.min_learning_rate, "cooldown_floor": changes.floor}


def _derive_mixture(parent: Parent, changes: Changes, point: BranchPoint, steps: int) -> Json:
    """Return the params of the mixture. New weights replace the later phases."""
    params = changes.spec["params"]
    phases = {step: weights for step, weights in read_params(params).phases.items() if step < steps}
    if changes.weights is not None:
        replaced = [item for item in parent.params.phases.items() if item[0] >= point.step]
        phases = dict(item for item in phases.items() if item not in replaced) | {point.step: changes.weights}
    weights = params.get("weights")
    if weights is None and params["sources"].keys() != parent.params.sources.keys():
        weights = dict(point.phases["0"])  # the default would include the new source from step 0
    return {"weights": weights, "phases": {str(step): phases[step] for step in sorted(phases)} or None}


def _find_sample_change(parent: Parent, params: Params, point: BranchPoint) -> Reason | None:
    """Return why the branch's samples before the checkpoint are not the parent's. Raises ProgramError.

    Admission checks the seed, and the options that cut the sources into samples.
    """
    for name in sorted({name for weights in point.phases.values() for name in weights}):
        if list(params.sources.get(name, ())) != list(parent.params.sources.get(name, ())):
            return Reason.of("branch_source_changed", name=name, step=point.step)
    weights = params.weights
    if weights is None and parent.params.weights is not None:
        return Reason.of("branch_weights_removed")
    blend = create_blend(dict.fromkeys(params.sources, 1), weights or point.phases["0"], params.phases, parent.batch)
    return find_change(point.phases, blend, parent.batch, point.step)


def _find_rate_change(theirs: Schedule, mine: Schedule, point: BranchPoint) -> Reason | None:
    """Return an update before the checkpoint whose rate differs. The optimizer stores the rates as float32."""
    likely = (point.updates - 1, 1, theirs.warmup_steps - 1, mine.warmup_steps - 1)  # so that most refusals are quick
    for update in chain(filter(range(point.updates).__contains__, likely), range(point.updates)):
        old, new = (schedule.compute_rate(update) for schedule in (theirs, mine))
        if old != new and np.float32(old) != np.float32(new):
            rates = {"theirs": f"{old:.7g}", "mine": f"{new:.7g}"}
            return Reason.of("branch_rate_changed", step=point.step, update=update + 1, **rates)
    return None


def _check_later_rates(changes: Changes, schedule: Schedule, point: BranchPoint, steps: int) -> Reason | None:
    """Return why the rates after the checkpoint do not suit the request. A new length must add no step at rate 0."""
    if changes.has_new_length and schedule.cooldown_steps < schedule.cooldown:
        return Reason.of("branch_in_warmup", warmup=schedule.warmup_steps)
    remaining = RemainingSchedule(schedule.zero_from, steps, point.step, point.updates)
    adds_zero_rates = changes.has_new_length and remaining.zero_count
    has_futile_cooldown = changes.cooldown and _has_decayed(schedule, point)
    if remaining.is_exhausted or adds_zero_rates or has_futile_cooldown:
        return Reason.of("branch_decay_ended", name=schedule.decay, step=schedule.decay_steps or schedule.end)
    rate = schedule.compute_rate(schedule.cooldown_start)
    if schedule.cooldown_steps and np.float32(rate) < np.float32(schedule.final_rate):
        return Reason.of("branch_floor_too_high", rate=f"{rate:.7g}", value=f"{schedule.final_rate:g}")
    return None


def _has_decayed(schedule: Schedule, point: BranchPoint) -> bool:
    """Return whether the decay leaves the cooldown nothing to lower, except for rates that skipped steps left over."""
    if schedule.decay_steps is None or schedule.final_rate < schedule.floor:
        return False
    unused = schedule.decay_steps - schedule.cooldown_start
    return unused <= point.step - point.updates and unused < schedule.cooldown_steps


def _add_remedy(parent: Parent, changes: Changes, why: Reason, *, has_others: bool) -> Reason:
    """List the latest checkpoints that would work. `has_others` is false if all have been tried."""
    points = reversed(parent.points) if has_others else ()
    usable = (point.step for point in points if not isinstance(derive_spec(parent, changes, point), Reason))
    if steps := sorted(islice(usable, MAX_LISTED_STEPS)):
        return Reason.of("branch_other_steps", why=why, steps=", ".join(map(str, steps)))
    return Reason.of("branch_no_other_step", why=why, job=parent.id)


def _derive_name(parent: Parent, changes: Changes, point: BranchPoint) -> str:
    is_cooldown = changes.cooldown is not None and changes.steps is None
    return derive_job_name(parent.spec.name, f"-{'cooldown' if is_cooldown else 'branch'}-{point.step}")


def _explain_branch(
    parent: Parent, changes: Changes, point: BranchPoint, spec: Json, *, is_chosen: bool
) -> Iterator[Reason]:
    steps = spec["steps"]
    params = read_params(spec["params"])
    tokens, total = (format_count(count * parent.step_tokens) for count in (point.step, steps))
    start = Reason.of("branch_start", job=parent.id, step=point.step, tokens=tokens, steps=steps, total=total)
    is_latest = point is parent.points[-1]
    yield Reason.of("branch_not_latest", start=start) if is_chosen and not is_latest else start
    if steps < (trained := parent.points[-1].step):
        yield Reason.of("branch_shorter", total=total, tokens=format_count(trained * parent.step_tokens))
    yield from _explain_rates(changes, steps, params)
    yield from _explain_phases(parent, changes, point, params)
    yield from _explain_history(parent, point, params)
    if names := [*_list_numeric_changes(parent, spec, params)]:
        yield Reason.of("branch_other_settings", names=", ".join(names), step=point.step)


def _explain_rates(changes: Changes, steps: int, params: Params) -> Iterator[Reason]:
    """Say where the learning rate ends, and which params a new minimum has changed."""
    schedule = create_schedule(steps, params)
    if schedule.cooldown_steps:
        yield Reason.of("branch_cooldown", count=schedule.cooldown_steps, value=f"{schedule.final_rate:g}")
    requested = read_params(changes.spec["params"])
    for name in ("schedule", "cooldown_floor"):
        if (value := getattr(params, name)) != getattr(requested, name):
            yield Reason.of("branch_floor_derived", name=name, value=value)


def _explain_phases(parent: Parent, changes: Changes, point: BranchPoint, params: Params) -> Iterator[Reason]:
    """Say what becomes of the parent's phases from the checkpoint on."""
    later = [step for step in parent.params.phases if step >= point.step]
    kept = [step for step in later if step in params.phases and changes.weights is None]
    dropped = [step for step in later if step not in kept]
    if kept:
        yield Reason.of("branch_phases_kept", steps=", ".join(map(str, kept)))
    if dropped:
        yield Reason.of("branch_phases_dropped", steps=", ".join(map(str, dropped)))


def _explain_history(parent: Parent, point: BranchPoint, params: Params) -> Iterator[Reason]:
    """Say what the branch does not take over from the parent's anomalies and evaluations."""
    if point.is_discarded:
        yield Reason.of("branch_discarded", step=point.step)
    if params.schedule_steps and point.updates < point.step:
        yield Reason.of("branch_dropped_steps", count=point.step - point.updates)
    if parent.spec.on_anomaly == "rollback":
        yield Reason.of("branch_rollback", step=point.step)
    if parent.spec.keeps_best:
        yield Reason.of("branch_keep_best")


def _list_numeric_changes(parent: Parent, spec: Json, params: Params) -> Iterator[str]:
    """Yield the overridden settings with which a run from step 0 would reach other weights at the checkpoint."""
    for name, value in vars(parent.params).items():
        if name not in CHECKED_PARAMS and value != getattr(params, name):
            yield f"params.{name}"
    fields = SpecDraft.of({"name": parent.spec.name} | spec).fields
    yield from (name for name in NUMERIC_FIELDS if getattr(fields, name) != getattr(parent.spec, name))
    if fields.resources.device != parent.spec.resources.device:
        yield "resources"
