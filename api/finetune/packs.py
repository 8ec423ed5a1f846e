"""The default batch of supervised fine-tuning on NPUs, as pure functions of the request, the model and the data.

A step has as few packs as the ranks allow, so that each fills a micro-batch. Submission reads only the first records,
so it stores the most tokens of a pack. The job shortens the packs of small data (workers/text/dataset.py).
"""

from collections.abc import Collection

from api.finetune.devices import Choice
from api.finetune.kernels import are_all_old
from api.finetune.memory import Footprint, find_memory_limit
from api.finetune.pack_memory import PACK_LENGTH
from api.finetune.report import Report
from api.finetune.request import RecipeRequest, count_model_copies, read_fields
from workers.common.jobfolder.aliases import GLOBAL_BATCH
from workers.common.messages.reason import Json, Reason
from workers.common.spec.model import JobFields
from workers.recipes.finetune.options import FINETUNE, drop_nulls
from workers.recipes.finetune.parsing import read_params

STORED_PARAMS = ("padding_free", "pack_length")
MIN_PACK_LENGTH = 1024
"""If memory allows less, the job keeps the batch that it would have on CPUs."""
MEMORY_SHARE = 0.85
"""Of an NPU. MindSpore takes at most 15/16, and the estimate omits fragmentation."""
PACK_COUNTS = (1, 2)
"""Per step, instead of the default batch size."""


def choose_padding(choice: Choice, releases: Collection[str] = ()) -> Choice:
    """Complete the spec of a new job that has its device. `releases` are as for `choose_kernels`."""
    fields = read_fields(choice.spec)
    is_on_npu = fields is not None and fields.resources.device == "npu"
    if not (is_on_npu and _is_supervised(choice.spec)) or are_all_old(releases):
        return choice
    return Choice(_add_params(choice.spec, {"padding_free": True}), choice.notes)


def can_choose_packs(request: RecipeRequest, spec: Json) -> bool:
    """Return whether the job is new, and no option decides what a sample or a step contains."""
    fields = read_fields(spec)
    if fields is None or fields.start_from or request.command != FINETUNE or not _is_supervised(spec):
        return False
    params = spec["params"]
    has_default_batch = not (request.has_batch_size or request.has_micro_batch_size)
    has_default_packs = params.get("pack") is not False and params.get("pack_length") is None
    is_padding_free = fields.resources.device == "npu" and bool(params.get("padding_free"))
    return is_padding_free and has_default_batch and has_default_packs


def choose_packs(spec: Json, report: Report, npu_bytes: int | None) -> Choice:
    """Complete a spec for which `can_choose_packs`. The report must cover at most MAX_RECORDS of each file."""
    fields = read_fields(spec)
    assert fields is not None
    footprint = Footprint(**report.footprint)
    wanted = int(footprint.pack_length)
    length = _fit_length(footprint, MEMORY_SHARE * find_memory_limit(fields, npu_bytes))
    if not wanted:
        return Choice(spec, (Reason.of("finetune_packs_unchecked", value=PACK_LENGTH),))
    if length < MIN_PACK_LENGTH:
        return Choice(spec, (Reason.of("finetune_packs_too_large", length=MIN_PACK_LENGTH),))
    limit = read_params(spec["params"]).length if spec["params"].get("length") else wanted
    notes = [Reason.of("finetune_packs_memory", length=length, value=wanted)] if length < min(wanted, limit) else []
    length = min(length, limit)
    count = _count_packs(fields, report, length)
    note = Reason.of("finetune_packs", count=count, length=length)
    return Choice(_add_params(spec, {"pack_length": length}) | {GLOBAL_BATCH: count}, (note, *notes))


def keep_pack_params(spec: Json, earlier: Json) -> Json:
    """Return a spec with those of an earlier job's STORED_PARAMS that it lacks."""
    kept = drop_nulls({name: (earlier.get("params") or {}).get(name) for name in STORED_PARAMS})
    return _add_params(spec, kept) if _is_supervised(spec) else spec


def keep_packs(request: RecipeRequest, spec: Json, earlier: Json) -> Json:
    """Return a spec with the packs of an earlier job's, and with their number unless the request has a batch size."""
    has_packs = (earlier.get("params") or {}).get("pack_length")
    if has_packs and not (request.has_batch_size or request.has_micro_batch_size):
        spec = spec | {GLOBAL_BATCH: earlier["shards"] * earlier["shard_batch"]}
    return keep_pack_params(spec, earlier)


def _fit_length(footprint: Footprint, limit: float) -> int:
    """Return the model's pack length, halved until the estimate is within `limit` bytes."""
    length = int(footprint.pack_length)
    while length and footprint.pack_base + length * footprint.pack_token > limit:
        length //= 2
    return length


def _count_packs(fields: JobFields, report: Report, length: int) -> int:
    """Return the fewest packs that hold the default batch's tokens. A pipeline needs several to overlap its stages."""
    batch = fields.micro_batch_count
    may_have_stages = fields.layout.stages > 1 or fields.layout.choice == "auto"
    if may_have_stages or not report.counts:
        return batch
    tokens = batch * report.counts["tokens"] / (report.counts["train_samples"] + report.counts["validation_samples"])
    least = max(count_model_copies(fields), tokens / length)
    return next((count for count in PACK_COUNTS if count >= least), batch)


def _is_supervised(spec: Json) -> bool:
    params = spec.get("params")
    return isinstance(params, dict) and params.get("objective") in (None, "sft")


def _add_params(spec: Json, defaults: Json) -> Json:
    params = spec["params"]
    return spec | {"params": params | {name: value for name, value in defaults.items() if params.get(name) is None}}
