"""Lowering of the micro-batch size of jobs whose weights do not depend on it.

The CPU kernels add the adapters' gradients of a micro-batch per sample, in the order of workers/numerics/reduction.py.
A micro-batch of 2^k samples is then a subtree of the step's summation tree, also in an epoch's last, partial step.
Such a job gets the largest default size that suits its ranks, which must not limit the jobs that derive from it.
"""

from contextlib import suppress

from service.control.state.features import uses_kernels
from workers.common.jobfolder.aliases import AliasError, Json, rename_aliases
from workers.common.spec.model import Compress, JobFields, JobSpec
from workers.common.spec.validation import PLACEHOLDERS, SpecDraft
from workers.recipes.finetune.settings import read_params


def sums_per_sample(spec: JobFields) -> bool:
    """Return whether the spec lets each power of two give the same weights. The model and the data must too."""
    if not uses_kernels(spec) or spec.compress != Compress() or spec.shard_batch.bit_count() > 1:
        return False
    try:
        params = read_params(spec.params)
    except ValueError:  # an edited program, or an invalid option that the program reports
        return False
    # Partitions share a factor of each adapter, and add their gradients of it after the samples'.
    has_plain_adapters = params.trains_only_adapters and not params.lora_dropout and params.parts == 1
    return params.objective == "sft" and has_plain_adapters and not params.pack


def lower_micro_batch(source: JobFields, fields: Json) -> Json:
    """Return the fields of a job derived from `source`, with a smaller micro-batch size if only that makes them valid.

    The global batch size stays. Raises AliasError.
    """
    size = source.shard_batch
    if size == 1 or not sums_per_sample(source):
        return fields
    renamed = rename_aliases(fields)
    if renamed.get("shard_batch") != size or _is_valid(renamed):
        return fields
    count = renamed.get("shards")
    for shift in range(1, size.bit_length()):
        lowered = renamed | {"shard_batch": size >> shift} | ({"shards": count << shift} if type(count) is int else {})
        if _is_valid(lowered):
            return lowered
    return fields


def _is_valid(fields: Json) -> bool:
    with suppress(AliasError):  # the size does not divide the global batch size
        return isinstance(SpecDraft.of(fields | {"bundle": PLACEHOLDERS["bundle"], "data": None}).fields, JobSpec)
    return False
