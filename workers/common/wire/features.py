"""Feature negotiation: each host reports what its release supports, because hosts outlive controller upgrades."""

from enum import StrEnum

import msgspec

from workers.common.wire.message_codes import pack_codes
from workers.common.wire.protocol import Work, decode, encode
from workers.common.wire.reports import HostReport


class Feature(StrEnum):
    """A capability that hosts of some earlier release lack. The values are sent, so they must not change."""

    LAYOUTS = "layouts"
    """Model parallelism and optimizer sharding."""
    GRID = "grid"
    """Hierarchical all-reduce."""
    STANDBY = "standby"
    """Preparing another layout while training, and measuring a cost profile."""
    PROFILING = "profiling"
    EXECUTION = "execution"
    """Blocks and eager mode."""
    MONITOR = "monitor"
    """`keep_best` and `early_stopping`."""
    DATA = "data"
    SECRETS = "secrets"
    DEVICES = "devices"
    """GPUs, and the block executor and multi-rank scripts on accelerators."""
    RELAXED = "relaxed"
    ONE_BIT = "one_bit"
    S3 = "s3"
    INITIAL_EVALUATION = "initial_evaluation"
    """`eval_on_start`. The fine-tuning recipe sets it, and needs the `ctx` of the same release."""
    FRACTIONAL_EPOCHS = "fractional_epochs"
    DIAGNOSIS = "diagnosis"
    """`on_anomaly`, `audit`, `checkpoint.keep_every` and replays."""
    RUNGS = "rungs"
    DATASET_ORDER = "dataset_order"
    """`shuffle: false`."""
    CONTEXT_ARGUMENTS = "context_arguments"
    """The arguments of `ctx` for adapters, new tokens, columns, bad records and an evaluation's `collate`."""
    WEIGHT_SHARDING = "weight_sharding"
    """`layout.weights`."""
    HCCL = "hccl"
    """`transport: hccl`. With `auto`, ranks that lack it keep their generation on the host transport."""
    PRETRAINING = "pretraining"
    """Token datasets, mixtures and the cooldown of `ctx.lr_schedule`."""
    METRICS_AND_EMA = "metrics_and_ema"
    """An evaluation's `metrics`, and a program's `ema_decay`."""
    PRETRAINING_OPTIONS = "pretraining_options"
    """`checkpoint.keep_at`, the arguments `z_loss`, `cooldown_floor` and `validation`, and further token formats."""
    CACHE_LAYOUT = "cache_layout"
    """The key-value cache with the sequences first, which the recipe's rollouts use on NPUs."""
    CHAT_SETTINGS = "chat_settings"
    """The arguments `system` and `chat_template_kwargs`."""
    CPU_KERNELS = "cpu_kernels"
    """Version 1 of Muster's CPU kernels, which the recipe's `params.kernels` selects."""
    FILLED_MICRO_BATCHES = "filled_micro_batches"
    """The recipe's `params.padding_free` and `params.pack_length`."""
    STACKED_EXPERTS = "stacked_experts"
    """The recipe's `params.stack_experts`, which a model without experts does not need."""
    ELASTIC_SCRIPTS = "elastic_scripts"
    CONVOLUTIONS = "convolutions"
    """`convolutions: optimized`."""
    ACCUMULATION_GROUPS = "accumulation_groups"
    BF16_CPU_KERNELS = "bf16_cpu_kernels"


LEGACY_FLAGS = {
    "knows_grids": {Feature.GRID, Feature.LAYOUTS},
    "can_prepare": {Feature.STANDBY},
    "can_profile": {Feature.PROFILING},
    "knows_secrets": {Feature.SECRETS, Feature.EXECUTION, Feature.MONITOR, Feature.DATA},
    "knows_devices": {Feature.DEVICES},
    "knows_relaxed": {Feature.RELAXED},
    "knows_one_bit": {Feature.ONE_BIT},
    "knows_s3": {Feature.S3},
}
"""The boolean report fields of 0.2.0 and earlier, with the features that each implies. Never add to this table."""


def list_features(work: Work) -> frozenset[str]:
    """Return the features of a host of this release."""
    # In graph mode a standby is a second process, which cannot share the accelerator.
    has_standby = work.device == "cpu" or work.execution != "graph"
    return frozenset(feature for feature in Feature if has_standby or feature is not Feature.STANDBY)


def encode_host_report(report: HostReport) -> bytes:
    """Encode a report with the legacy flags, since a controller of 0.2.0 may still lead during a rolling upgrade."""
    flags = {flag: features <= report.features for flag, features in LEGACY_FLAGS.items()}
    return encode(msgspec.structs.asdict(pack_codes(report)) | flags)


def decode_host_report(data: bytes) -> HostReport:
    """Decode the report of a host of any release."""
    report = decode(HostReport, data)
    if report.features:
        return report
    fields = msgspec.msgpack.decode(data, type=dict[str, object])
    features = frozenset(feature for flag, implied in LEGACY_FLAGS.items() if fields.get(flag) for feature in implied)
    return msgspec.structs.replace(report, features=features)
