"""Checks of a recipe job's options, model and data that need neither MindSpore nor a weight download."""

import math
from collections.abc import Mapping
from dataclasses import asdict, replace
from pathlib import Path
from tempfile import TemporaryDirectory

from api.finetune.memory import describe_size
from api.finetune.model_checks import CheckedModel, check_model, check_teacher
from api.finetune.pretrain_checks import check_pretraining
from api.finetune.report import MAX_MICRO_BATCH_TOKENS, MAX_RECORDS, Message, Refusal, Report, Span, refusing
from api.finetune.request import count_model_copies
from api.finetune.reward_checks import check_answers, check_reasoning, check_reward, create_reward_test
from api.finetune.source_checks import SourceAccess
from workers.common.jobfolder.dataset_layout import is_dataset_id, parse_split
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason
from workers.common.spec.model import JobFields
from workers.common.wire.hub_access import HubAccess
from workers.data.rollouts import check_groups, choose_batch_size
from workers.numerics.policies.lr_schedule import check_warmup
from workers.numerics.sampling import Sampling
from workers.recipes.finetune.objectives import select_objective
from workers.recipes.finetune.parsing import read_params, require_context
from workers.recipes.finetune.settings import Params
from workers.text.dataset import Preview, TextOptions, preview
from workers.text.prompts import describe_prompts, read_evaluation_prompts
from workers.text.sources import DownloadTooLarge, SourceResolver, find_folder
from workers.text.templates import is_template_file
from workers.text.tokenizer import Tokenizer
from workers.weights.pretrained.hub import ModelSource

MAX_DATASET_BYTES = 256 << 20
"""A larger selection of a hub dataset is checked only by the job, because the user is waiting."""


def run_preflight(
    spec: JobFields,
    files: Mapping[str, Path],
    hub: HubAccess,
    max_records: int | None,
    access: SourceAccess | None = None,
    is_legacy: bool = False,
) -> Report:
    """Check a job, and render its first sample or plan its mixture. Only text in `files` is read. Raises Refusal.

    `is_legacy` is as for `TextOptions`.
    """
    with refusing("params"):
        params = _read_params(spec)
        if not params.is_pretraining:
            select_objective(params)  # it may refuse an option
    for name in sorted(params.split_options.keys() - {"dataset_config"}):
        with refusing(name):
            parse_split(params.split_options[name])
    notes = _check_prompts(files[params.eval_prompts]) if params.eval_prompts and params.eval_prompts in files else []
    if params.is_on_policy:
        notes += _check_rollouts(spec, params, files)
    access = access or SourceAccess()
    source = ModelSource(hub, pins=access.inherited)
    if params.is_pretraining:
        with TemporaryDirectory(prefix="muster-tokenizer-") as scratch:
            report = check_pretraining(spec, params, source, access, Path(scratch))
    else:
        report = _check_finetuning(spec, params, files, source, max_records, is_legacy)
    return report.model_copy(update={"notes": [*report.notes, *map(Message.of, notes)]})


def _check_rollouts(spec: JobFields, params: Params, files: Mapping[str, Path]) -> list[Reason]:
    batch = spec.micro_batch_count * spec.shard_batch
    if reason := check_groups(batch, params.group_size):
        raise Refusal(reason, "global_batch_size")
    with refusing("reward"):
        for reward in params.reward:
            check_reward(reward, files, has_own_python=bool(spec.python))
    notes = [Reason.of(Code.REWARDS_NOT_RUN)] if params.reward else []
    count = math.ceil(batch / _find_rollout_batch_size(spec, params))
    copies = count_model_copies(spec)
    return [*notes, Reason.of("rollouts_few_batches", count=count, copies=copies)] if count < copies else notes


def _find_rollout_batch_size(spec: JobFields, params: Params) -> int:
    batch = spec.micro_batch_count * spec.shard_batch
    return min(batch, params.rollout_batch_size or choose_batch_size(batch, params.group_size))


def _check_prompts(path: Path) -> list[Reason]:
    with refusing("eval_prompts"):
        notes = describe_prompts(read_evaluation_prompts(path))
    return [Reason.of("text_in_record", where="eval_prompts", why=note) for note in notes]


def _check_finetuning(
    spec: JobFields,
    params: Params,
    files: Mapping[str, Path],
    hub: ModelSource,
    max_records: int | None,
    is_legacy: bool,
) -> Report:
    if not params.model:
        return Report()
    with TemporaryDirectory(prefix="muster-tokenizer-") as scratch:
        with refusing("model"):
            model = check_model(params, hub, Path(scratch))
        with refusing("teacher"):
            teacher, teacher_notes = check_teacher(params, model, hub) if params.teacher else (None, [])
        report = _check_data(spec, params, model, files, hub, max_records, is_legacy)
    notes = [*map(Message.of, (*model.notes, *teacher_notes)), *report.notes]
    shape = model.shape
    if shape and params.is_on_policy:
        length = report.counts.get("length", 0) + params.max_completion_length
        shape = replace(shape, length=length, rollout_batch_size=_find_rollout_batch_size(spec, params))
    return report.model_copy(update={"notes": notes, **describe_size(spec, params, shape, teacher)})


def _find_max_micro_batch_size(params: Params, model: CheckedModel, found: Preview | None = None) -> int:
    """Return how many of the longest samples have at most MAX_MICRO_BATCH_TOKENS.

    A dry run reads more records than the service, so the data counts only if both read all of it.
    """
    if model.config.experts:  # the load-balancing loss depends on the samples that share a micro-batch
        return 1
    length = params.length
    if found and found.is_complete and found.counts.records + found.counts.skipped < MAX_RECORDS:
        length = found.counts.length
    elif found and found.prompts:  # both have read these, and `length` is usually far above all prompts
        length = max(len(each.ids) for each in found.prompts)
    length += params.max_completion_length if params.is_on_policy else 0
    sequences = 2 if select_objective(params).select_text_options(model.vocab_size, 1).get("pairs") else 1
    return max(1, MAX_MICRO_BATCH_TOKENS // (sequences * length))


def _find_source(name: str, files: Mapping[str, Path]) -> Path | str | None:
    """Return an uploaded file or folder, a hub id, or None for what only the nodes can read."""
    return files.get(name) or find_folder(name, files) or (name if is_dataset_id(name) else None)


def _skip_data(params: Params, model: CheckedModel, why: Reason) -> Report:
    size = _find_max_micro_batch_size(params, model)
    return Report(revision=model.revision, notes=[Message.of(why)], max_micro_batch_size=size)


def _check_data(  # noqa: PLR0913 - each is an independent input of the check
    spec: JobFields,
    params: Params,
    model: CheckedModel,
    files: Mapping[str, Path],
    hub: ModelSource,
    max_records: int | None,
    is_legacy: bool,
) -> Report:
    held_out = [params.validation_data] if params.validation_data else []
    sources = {name: source for name in (*params.data, *held_out) if (source := _find_source(name, files))}
    if {*params.data, *held_out} - sources.keys() or is_template_file(params.template or ""):
        return _skip_data(params, model, Reason.of("finetune_data_unchecked"))
    with refusing("data"):
        batch = spec.micro_batch_count * spec.shard_batch
        options = select_objective(params).select_text_options(model.vocab_size, batch) | params.split_options
        resolver = SourceResolver(hub, TextOptions(**options, is_legacy=is_legacy), MAX_DATASET_BYTES)
        try:
            training, validation, selected = resolver.resolve(
                *([sources[name] for name in names] for names in (params.data, held_out))
            )
        except DownloadTooLarge as error:
            return _skip_data(
                params, model, Reason.of("dataset_unchecked", name=str(error), limit=MAX_DATASET_BYTES >> 20)
            )
        found = preview(training, model.tokenizer, selected, max_records, validation)
        if params.is_on_policy:
            require_context(params, model.config.values, found.counts.length)
        if found.is_complete:
            _require_validation(spec, found.counts.validation_samples)
            extent = _describe_steps(spec, found, params)
        else:
            extent = [Reason.of("finetune_partial", count=max_records)]
    test = None
    findings = [*resolver.notes, *found.notes, *check_answers(found.prompts, params.reward)]
    if params.reward:
        tokenizer = Tokenizer(model.tokenizer)
        test = create_reward_test(found.prompts, tokenizer, params.reward)
        findings += check_reasoning(found.prompts, tokenizer, params.reward)
    return Report(
        revision=model.revision,
        sample=[Span(text=text, is_trained=is_trained) for text, is_trained in found.spans],
        counts=asdict(found.counts),
        skipped=dict(found.skipped),
        notes=[Message.of(note) for note in (*findings, *extent)],
        max_micro_batch_size=_find_max_micro_batch_size(params, model, found),
        reward_test=test,
    )


def _read_params(spec: JobFields) -> Params:
    params = read_params(spec.params)
    if params.parts < spec.layout.tensor:
        raise ValueError(Reason.of("finetune_parts", parts=params.parts, tensor=spec.layout.tensor))
    held_out = params.validation_samples if params.is_pretraining else params.validation
    _require_validation(spec, held_out or bool(params.validation_data or params.eval_split or params.validation_files))
    return params


def _require_validation(spec: JobFields, amount: float) -> None:
    needs_validation = spec.early_stopping or spec.keep_best
    if needs_validation and not amount:
        raise ValueError(Reason.of("finetune_no_validation"))


def _describe_steps(spec: JobFields, found: Preview, params: Params) -> list[Reason]:
    group = params.group_size if params.is_on_policy else 1
    sampling = Sampling(found.counts.train_samples * group, spec.micro_batch_count, spec.shard_batch, spec.seed)
    steps = sampling.steps_total(spec.steps, spec.epochs)
    batch = spec.micro_batch_count * spec.shard_batch
    notes = [Reason.of("finetune_steps", steps=steps, batch=batch), *check_warmup(steps, params.warmup)]
    sizes = {"group": group, "prompts": batch // group, "validation": found.counts.validation_samples * group}
    return [*notes, Reason.of("rollouts_step_size", **sizes)] if params.is_on_policy else notes
