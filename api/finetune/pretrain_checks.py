"""Checks of a pretraining job's model, sources and vocabulary, with the functions that the job itself runs."""

from collections import Counter
from dataclasses import replace
from pathlib import Path

from api.finetune.checkpoint_size import estimate_checkpoint
from api.finetune.memory import describe_size
from api.finetune.model_checks import UNKNOWN_VOCAB_SIZE, check_model, read_config_file, read_shape
from api.finetune.report import Message, Report, refusing
from api.finetune.resuming import create_schedule
from api.finetune.source_checks import SourceAccess, Survey, plan_mixture, read_sources, review_plan
from service.planning.transformer import Transformer
from workers.common.messages.reason import Reason, kinds_in
from workers.common.spec.model import JobFields
from workers.numerics.policies.lr_schedule import RemainingSchedule
from workers.recipes.finetune.models.config import Config
from workers.recipes.finetune.pretraining import describe_new_model, read_vocab_size, require_tokenizer
from workers.recipes.finetune.settings import Params
from workers.tokens.vocabulary import Vocabulary, match_tokenizer
from workers.weights.pretrained.hub import ModelSource, PretrainedModel

MAX_SIMILAR_NOTES = 5


def check_pretraining(spec: JobFields, params: Params, hub: ModelSource, access: SourceAccess, scratch: Path) -> Report:
    """Return the plan of a pretraining job. `scratch` is a temporary folder. Raises Refusal."""
    check = _check_pretrained if params.is_pretrained else _check_from_scratch
    with refusing("sources"):
        survey = read_sources(spec, params, access)
    revision, config, shape, notes = check(params, survey, hub, scratch)
    if spec.steps is None:  # an edited spec may count epochs
        return Report(revision=revision, notes=_abridge_notes([*notes, *survey.notes]))
    with refusing("weights"):
        plan = plan_mixture(spec, params, survey.catalogs)
    plan.parameters = shape.weights if shape else None
    for source in plan.sources:
        source.sample = survey.samples.get(source.name)
    if shape and (sizes := estimate_checkpoint(config, params, shape.weights, spec.execution)):
        plan.checkpoint_bytes, plan.frozen_bytes = sizes
    schedule = create_schedule(spec.steps, params)
    schedule_notes = []
    if spec.start_from is None:  # otherwise submission gives these notes, since they depend on the checkpoint
        schedule_notes = [
            *schedule.list_notes(spec.steps),
            *RemainingSchedule(schedule.zero_from, spec.steps).list_notes(),
        ]
    notes = [*notes, *survey.notes, *review_plan(plan, params), *schedule_notes]
    return Report(revision=revision, notes=_abridge_notes(notes), plan=plan, **describe_size(spec, params, shape))


def _abridge_notes(notes: list[Reason]) -> list[Message]:
    """Keep the first few notes of each kind, because hundreds of sources may have the same one."""
    counts: Counter[frozenset[str]] = Counter()
    kept = []
    for note in notes:
        counts[kinds_in(note)] += 1
        if counts[kinds_in(note)] <= MAX_SIMILAR_NOTES:
            kept.append(note)
    if len(kept) < len(notes):
        kept.append(Reason.of("pretrain_more_notes", count=len(notes) - len(kept)))
    return [*map(Message.of, kept)]


def _check_pretrained(
    params: Params, survey: Survey, hub: ModelSource, scratch: Path
) -> tuple[str | None, Config, Transformer | None, list[Reason]]:
    """Return the model's revision, its configuration, its sizes and notes."""
    with refusing("model"):
        model = check_model(params, hub, scratch)
    tokenizer = PretrainedModel(model.tokenizer, str(params.model), model.revision)
    _match_vocabulary(params, survey, tokenizer, model.vocab_size, scratch)
    with refusing("sources"):
        survey.check_tokens(model.vocab_size)
    return model.revision, model.config, model.shape, [*model.notes]


def _check_from_scratch(
    params: Params, survey: Survey, hub: ModelSource, scratch: Path
) -> tuple[str | None, Config, Transformer | None, list[Reason]]:
    """Like `_check_pretrained`. The sizes are None if the vocabulary depends on a source that was not read."""
    field = "model" if params.model else "config"
    with refusing(field):
        base = hub.fetch_metadata(params.model, params.revision) if params.model else None
        given = read_config_file(base) if base else {}
        vocab_size = read_vocab_size(given, params)
    with refusing("tokenizer"):
        tokenizer = hub.fetch_metadata(params.tokenizer) if params.tokenizer else base
    vocabulary = _match_vocabulary(params, survey, tokenizer, vocab_size, scratch)
    is_open = not (vocab_size or vocabulary.size or survey.is_complete)
    with refusing(field):
        assumed = replace(vocabulary, size=UNKNOWN_VOCAB_SIZE) if is_open else vocabulary
        _, config, values = describe_new_model(given, params, assumed)
    with refusing("sources"):
        survey.check_tokens(config.vocab_size)
    shape = None if is_open else read_shape(values, config)
    return base.revision if base else None, config, shape, []


def _match_vocabulary(
    params: Params, survey: Survey, tokenizer: PretrainedModel | None, vocab_size: int | None, scratch: Path
) -> Vocabulary:
    is_decided = survey.is_complete or tokenizer is not None  # an unread source may have the tokenizer
    with refusing("tokenizer"):
        vocabulary = match_tokenizer(
            survey.sources,
            tokenizer,
            vocab_size,
            survey.locate,
            scratch=scratch,
            strict=params.check_tokens and is_decided,
            accepted=survey.list_inherited(params),
        )
        survey.notes += vocabulary.notes
        if vocabulary.folder:
            survey.decode_samples(vocabulary.folder)
        if survey.is_complete or params.tokenizer:  # another source may have the tokenizer
            require_tokenizer(params, tokenizer, vocabulary)
    return vocabulary
