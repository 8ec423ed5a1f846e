"""The features that a job requires of its hosts. A host of an earlier release ignores fields that it does not know."""

import re
from collections.abc import Iterator

from service.control.state.job import Job
from service.control.state.observation import Seen
from workers.common.messages.reason import Reason
from workers.common.spec.model import JobSpec, is_recipe, uses_kernels
from workers.common.wire.features import Feature
from workers.common.wire.reports import HostReport

UNKNOWN_ARGUMENT = re.compile(
    r"\b(?:Context\.\w+|Evaluation\.__init__)\(\) got an unexpected keyword argument "
    r"'(adapter|add_tokens|rename_columns|ignore_columns|skip_bad_records|collate)'"
)
UNKNOWN_PRETRAINING_API = re.compile(
    r"'Context' object has no attribute '(token_dataset|mixture|match_tokenizer)'"
    r"|\b(?:Context\.(?:lr_schedule|pretrained)|Program\.__init__)\(\) got an unexpected keyword argument "
    r"'(cooldown|decay_steps|steps|weights|flops_per_token)'"
)
UNKNOWN_METRICS_OR_EMA = re.compile(
    r"\b(?:Evaluation\.__init__\(\) got an unexpected keyword argument '(metrics)'"
    r"|Program\.__init__\(\) got an unexpected keyword argument '(ema_decay)')"
)
UNKNOWN_PRETRAINING_OPTION = re.compile(
    r"\b(?:lr_schedule|Context\.VocabCrossEntropy|Context\.mixture)\(\) got an unexpected keyword argument "
    r"'(cooldown_floor|z_loss|validation)'"
)
UNKNOWN_CHAT_SETTING = re.compile(
    r"\b(?:Context\.text_dataset|HuggingFace\.__init__)\(\) got an unexpected keyword argument "
    r"'(system|chat_template_kwargs)'"
)
UNKNOWN_CACHE_LAYOUT = re.compile(
    r"\bContext\._select_decoding\(\) got an unexpected keyword argument '(cache_layout)'"
)
UNKNOWN_STACKS = re.compile(r"'Context' object has no attribute '_(bind_stack|create_stacked_linear)'")
UNKNOWN_TOKEN_FORMAT = re.compile(
    r"\.bin has no [^/]*\.idx beside it|has no \.bin, \.idx or \.npy files, only [^;]*\.ds\b"
)
"""How release 0.4.0 refuses these files. Its remedy, to rename them, would make llm.c's header count as tokens."""


def find_missing_support(job: Job, seen: Seen, number: int) -> Reason | None:
    """Return why a host's release is too old for a job, also after its rank has exited, which that may explain."""
    if (report := seen.report(number)) is None:
        return None
    required = (*_list_required(job, seen), *_list_required_by_program(report))
    return next((why for feature, why in required if feature not in report.features), None)


def _list_required_by_program(report: HostReport) -> Iterator[tuple[Feature, Reason]]:
    """Yield the feature that a rank's failure names. `params` cannot show it: each program defines their meaning."""
    failure = report.rank.failure
    if failure and (match := UNKNOWN_ARGUMENT.search(failure.summary)):
        yield Feature.CONTEXT_ARGUMENTS, Reason.of("argument_node_too_old", name=match[1])
    if failure and (match := UNKNOWN_PRETRAINING_API.search(failure.summary)):
        yield Feature.PRETRAINING, Reason.of("argument_node_too_old", name=match[1] or match[2])
    if failure and (match := UNKNOWN_METRICS_OR_EMA.search(failure.summary)):
        yield Feature.METRICS_AND_EMA, Reason.of("argument_node_too_old", name=match[1] or match[2])
    if failure and (match := UNKNOWN_PRETRAINING_OPTION.search(failure.summary)):
        yield Feature.PRETRAINING_OPTIONS, Reason.of("argument_node_too_old", name=match[1])
    if failure and (match := UNKNOWN_CHAT_SETTING.search(failure.summary)):
        yield Feature.CHAT_SETTINGS, Reason.of("argument_node_too_old", name=match[1])
    if failure and (match := UNKNOWN_CACHE_LAYOUT.search(failure.summary)):
        yield Feature.CACHE_LAYOUT, Reason.of("argument_node_too_old", name=match[1])
    if failure and UNKNOWN_STACKS.search(failure.summary):
        yield Feature.STACKED_EXPERTS, Reason.of("argument_node_too_old", name="params.stack_experts")
    if failure and UNKNOWN_TOKEN_FORMAT.search(failure.summary):
        yield Feature.PRETRAINING_OPTIONS, Reason.of("token_format_node_too_old")


def _list_required(job: Job, seen: Seen) -> Iterator[tuple[Feature, Reason]]:
    """Yield each feature that the job uses, with the reason for refusing a host that lacks it."""
    spec = job.spec
    if _is_pretraining(spec) or spec.is_tokenizing:
        yield Feature.PRETRAINING, Reason.of("pretrain_node_too_old")
    if seen.is_storage_remote:
        yield Feature.S3, Reason.of("s3_node_too_old")
    uses = {Feature.EXECUTION: spec.execution != "graph", Feature.MONITOR: spec.keeps_best, Feature.DATA: spec.data}
    yield from ((feature, Reason.of("node_too_old")) for feature, is_used in uses.items() if is_used)
    if spec.eval_on_start:
        yield Feature.INITIAL_EVALUATION, Reason.of("evaluation_node_too_old")
    if spec.epochs and spec.epochs % 1:
        yield Feature.FRACTIONAL_EPOCHS, Reason.of("epochs_node_too_old")
    if spec.on_anomaly != "fail" or spec.audit or spec.checkpoint.keep_every or spec.replay_of:
        yield Feature.DIAGNOSIS, Reason.of("diagnosis_node_too_old")
    if spec.checkpoint.keep_at:  # the other ranks would wait for the shard of a rank that ignores it
        yield Feature.PRETRAINING_OPTIONS, Reason.of("argument_node_too_old", name="checkpoint.keep_at")
    if not spec.shuffle:
        yield Feature.DATASET_ORDER, Reason.of("shuffle_node_too_old")
    if job.desired_divisor > 1:
        yield Feature.RUNGS, Reason.of("rungs_node_too_old")
    yield from _list_required_at_startup(job)
    yield from _list_required_kernels(spec)
    yield from _list_required_by_recipe(spec)


def _list_required_kernels(spec: JobSpec) -> Iterator[tuple[Feature, Reason]]:
    if spec.convolutions != "plain":
        yield Feature.CONVOLUTIONS, Reason.of("argument_node_too_old", name="convolutions")


def _list_required_by_recipe(spec: JobSpec) -> Iterator[tuple[Feature, Reason]]:
    if uses_kernels(spec):
        yield Feature.CPU_KERNELS, Reason.of("kernels_node_too_old", value=spec.params["kernels"])
    if uses_kernels(spec) and spec.precision.compute == "bf16":
        yield Feature.BF16_CPU_KERNELS, Reason.of("bf16_node_too_old")
    if is_recipe(spec) and (spec.params.get("padding_free") or spec.params.get("pack_length")):
        yield Feature.FILLED_MICRO_BATCHES, Reason.of("padding_free_node_too_old")


def _is_pretraining(spec: JobSpec) -> bool:
    """Recognize a spec of `muster pretrain` by several fields, because other programs may have one of them."""
    has_sources = isinstance(spec.params.get("sources"), dict)
    return spec.program == "program:build" and spec.params.get("objective") == "pretrain" and has_sources


def _list_required_at_startup(job: Job) -> Iterator[tuple[Feature, Reason]]:
    spec = job.spec
    device = job.device
    if spec.elastic:
        yield Feature.ELASTIC_SCRIPTS, Reason.of("argument_node_too_old", name="elastic")
    if spec.accumulation_group_size > 1:
        yield Feature.ACCUMULATION_GROUPS, Reason.of("argument_node_too_old", name="accumulation_group_size")
    if spec.secrets:
        yield Feature.SECRETS, Reason.of("secrets_node_too_old")
    if spec.determinism == "relaxed":
        yield Feature.RELAXED, Reason.of("relaxed_node_too_old")
    if spec.compress.gradients == "1bit":
        yield Feature.ONE_BIT, Reason.of("one_bit_node_too_old")
    if device == "gpu" or (device == "npu" and (spec.execution != "graph" or (spec.script and spec.max_ranks > 1))):
        yield Feature.DEVICES, Reason.of("device_node_too_old", kind=device.upper())
    if spec.layout.ranks > 1 and spec.goal == "train":
        yield Feature.LAYOUTS, Reason.of("knows_no_layouts")
    if spec.layout.weights > 1:
        yield Feature.WEIGHT_SHARDING, Reason.of("weights_node_too_old")
    if spec.transport == "hccl":
        yield Feature.HCCL, Reason.of("hccl_node_too_old")
