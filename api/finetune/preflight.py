"""Checks of a fine-tuning job's options, model and data that need neither MindSpore nor a weight download."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import asdict
from pathlib import Path
from tempfile import TemporaryDirectory

from api.finetune.model_checks import CheckedModel, check_model
from api.finetune.report import Message, Refusal, Report, Span
from workers.common.errors import WorkerError
from workers.common.messages.reason import Reason
from workers.common.spec.model import JobFields
from workers.common.wire.hub_access import HubAccess
from workers.inference.prompts import read_evaluation_prompts
from workers.numerics.lr_schedule import check_warmup
from workers.numerics.sampling import Sampling
from workers.recipes.finetune.objectives import select_objective
from workers.recipes.finetune.options import OptionError
from workers.recipes.finetune.settings import Params, read_params
from workers.text.dataset import Preview, TextOptions, preview
from workers.text.templates import is_template_file


def run_preflight(spec: JobFields, files: Mapping[str, Path], hub: HubAccess, max_records: int | None) -> Report:
    """Check a job and render its first sample. Only data in `files` is read. Raises Refusal."""
    with _refusing("params"):
        params = _read_params(spec)
        select_objective(params)  # it may refuse an option
    if not params.model:
        return Report()
    with TemporaryDirectory(prefix="muster-tokenizer-") as scratch:
        with _refusing("model"):
            model = check_model(params, hub, Path(scratch))
        report = _check_data(spec, params, model, files, max_records)
    notes = [*map(Message.of, model.notes), *report.notes]
    is_partly_frozen = params.uses_lora or params.frozen_layers
    parameters = None if is_partly_frozen else model.parameters
    return report.model_copy(update={"notes": notes, "trained_parameters": parameters})


def _check_data(
    spec: JobFields, params: Params, model: CheckedModel, files: Mapping[str, Path], max_records: int | None
) -> Report:
    if params.eval_prompts and params.eval_prompts in files:
        with _refusing("eval_prompts"):
            read_evaluation_prompts(files[params.eval_prompts])
    held_out = [params.validation_data] if params.validation_data else []
    if {*params.data, *held_out} - files.keys() or is_template_file(params.template or ""):
        return Report(revision=model.revision, notes=[Message.of(Reason.of("finetune_data_unchecked"))])
    with _refusing("data"):
        batch = spec.micro_batch_count * spec.shard_batch
        options = select_objective(params).select_text_options(model.vocab_size, batch)
        training, validation = ([files[name] for name in names] for names in (params.data, held_out))
        found = preview(training, model.tokenizer, TextOptions(**options), max_records, validation)
        if found.is_complete:
            _require_validation(spec, found.counts.validation_samples)
            extent = _describe_steps(spec, found, params.warmup)
        else:
            extent = [Reason.of("finetune_partial", count=max_records)]
    return Report(
        revision=model.revision,
        sample=[Span(text=text, is_trained=is_trained) for text, is_trained in found.spans],
        counts=asdict(found.counts),
        skipped=dict(found.skipped),
        notes=[Message.of(note) for note in (*found.notes, *extent)],
    )


@contextmanager
def _refusing(field: str) -> Iterator[None]:
    try:
        yield
    except OptionError as error:  # the recipe is bundled with each job, so it cannot import the catalogs
        name, value, expected = error.args
        raise Refusal(Reason.of("finetune_option", name=name, value=value, expected=expected), field) from error
    except (WorkerError, ValueError, OSError) as error:
        raise Refusal(Reason.from_error(error), field) from error


def _read_params(spec: JobFields) -> Params:
    params = read_params(spec.params)
    if params.parts < spec.layout.tensor:
        raise ValueError(Reason.of("finetune_parts", parts=params.parts, tensor=spec.layout.tensor))
    _require_validation(spec, params.validation or bool(params.validation_data))
    return params


def _require_validation(spec: JobFields, amount: float) -> None:
    needs_validation = spec.early_stopping or spec.keep_best
    if needs_validation and not amount:
        raise ValueError(Reason.of("finetune_no_validation"))


def _describe_steps(spec: JobFields, found: Preview, warmup: float) -> list[Reason]:
    sampling = Sampling(found.counts.train_samples, spec.micro_batch_count, spec.shard_batch, spec.seed)
    steps = sampling.steps_total(spec.steps, spec.epochs)
    batch = spec.micro_batch_count * spec.shard_batch
    return [Reason.of("finetune_steps", steps=steps, batch=batch), *check_warmup(steps, warmup)]
