"""The default micro-batch size on NPUs and of completions, as pure functions of the request, the model and the data.

The host launches the same kernels for any number of tokens, so a short micro-batch leaves the device idle. The size
affects the weights. It therefore depends on the ranks only if they could not run it, and the stored spec has it.
"""

from api.finetune.devices import Choice
from api.finetune.report import MAX_MICRO_BATCH_TOKENS, Report
from api.finetune.request import RecipeRequest, count_model_copies, explain_batch_size, read_fields, read_on_policy
from workers.common.jobfolder.aliases import MICRO_BATCH
from workers.common.messages.reason import Json, Reason
from workers.common.spec.model import JobFields
from workers.recipes.finetune.options import FINETUNE

NODE_RANKS = 8
"""A step keeps a multiple of this many micro-batches, so that it still divides evenly among a node's NPUs."""
MIN_ADVISED_FACTOR = 4
"""A note suggests a larger size if a micro-batch could have this many times its tokens."""


def choose_micro_batch(request: RecipeRequest, spec: Json, report: Report) -> Choice:
    """Complete the spec of a new job."""
    fields = read_fields(spec)
    if fields is None or not _has_default_size(request) or fields.start_from:
        return Choice(spec)
    is_on_npu = fields.resources.device == "npu"
    is_on_policy = read_on_policy(spec) is not None
    if not (is_on_npu or is_on_policy):
        return Choice(spec)
    batch = _count_samples(fields)
    # A raised default gives each rank one sample.
    is_raised = not request.has_batch_size and bool(explain_batch_size(request, spec))
    most = 1 if is_raised else _find_size(batch, NODE_RANKS, batch)
    if report.max_micro_batch_size is None:
        return Choice(spec, (Reason.of("finetune_micro_batch_unchecked"),) if most > 1 else ())
    size = _find_size(batch, NODE_RANKS, min(most, report.max_micro_batch_size))
    copies = max(1, count_model_copies(fields))
    fitting = _find_size(batch, copies, report.max_micro_batch_size)
    if size > 1 and batch // size < copies:  # release 0.4.0 accepts this request, with a size of 1
        return Choice(spec, (Reason.of("finetune_micro_batch_ranks", size=size, count=batch // size, value=fitting),))
    notes = []
    if size > 1:
        notes.append(Reason.of("finetune_micro_batch", size=size, tokens=MAX_MICRO_BATCH_TOKENS, count=batch // size))
    if is_on_npu and fitting > size and report.max_micro_batch_size >= MIN_ADVISED_FACTOR * size:
        notes.append(Reason.of("finetune_micro_batch_short", size=size, value=fitting, count=batch // fitting))
    return Choice(_set_size(spec, size) if size > 1 else spec, tuple(notes))


def keep_micro_batch(request: RecipeRequest, spec: Json, earlier: Json) -> Json:
    """Return a spec with the micro-batch size of an earlier job's, unless the request changes either batch size."""
    fields = read_fields(spec)
    size = earlier.get("shard_batch")
    if fields is None or not _has_default_size(request) or size in (None, fields.shard_batch):
        return spec
    has_same_batch = _count_samples(fields) == (earlier.get("shards") or 0) * size
    return _set_size(spec, size) if has_same_batch else spec


def _has_default_size(request: RecipeRequest) -> bool:
    return request.command == FINETUNE and not request.has_micro_batch_size


def _find_size(batch: int, count: int, most: int) -> int:
    """Return the largest power of two up to `most` that divides a batch into a multiple of `count` micro-batches."""
    size = 1
    while 2 * size <= most and batch % (2 * size * count) == 0:
        size *= 2
    return size


def _count_samples(fields: JobFields) -> int:
    return fields.micro_batch_count * fields.shard_batch


def _set_size(spec: Json, size: int) -> Json:
    return {name: value for name, value in spec.items() if name != "shard_batch"} | {MICRO_BATCH: size}
