"""The default accumulation group size of a recipe job on NPUs, as pure functions of the spec and the model's size."""

from dataclasses import replace

from api.finetune.devices import Choice
from api.finetune.memory import MOMENT_BYTES, WEIGHT_BYTES, count_state, find_memory_limit
from api.finetune.report import Report
from api.finetune.request import read_fields
from service.planning.accumulation import STATE_SHARE, Accumulation, choose_group_size, count_gradient_copies
from workers.common.messages.reason import Json, Reason
from workers.common.spec.model import JobFields

FIELD = "accumulation_group_size"


def choose_accumulation(choice: Choice, report: Report, npu_bytes: int | None) -> Choice:
    """Complete the spec of a new job that has its micro-batch size."""
    spec = read_fields(choice.spec)
    if spec is None or choice.spec.get(FIELD) is not None or not _can_use_groups(spec) or not report.trained_parameters:
        return choice
    layout = spec.layout
    first, most = (spec.computing(ranks) // layout.network for ranks in (spec.first_ranks, spec.max_ranks))
    least = max(layout.optimizer, first - layout.optimizer)
    tree = Accumulation(spec.micro_batch_count, first, layout.weights)
    copy_bytes = WEIGHT_BYTES * report.trained_parameters / layout.network
    free_bytes = STATE_SHARE * find_memory_limit(spec, npu_bytes) - count_state(spec, report, MOMENT_BYTES)
    size = choose_group_size(tree, least, most, free_bytes / copy_bytes)
    if size == 1:
        return choice
    before, after = (_count_copies(replace(tree, group_size=each), least) for each in (1, size))
    note = Reason.of("finetune_accumulation", value=size, before=before, after=after, each=f"{copy_bytes / 1e9:.1f} GB")
    return Choice(choice.spec | {FIELD: size}, (*choice.notes, note))


def keep_accumulation(spec: Json, earlier: Json) -> Json:
    """Return a spec with the group size of an earlier job's, unless it has its own."""
    size = earlier.get(FIELD, 1)
    return spec | {FIELD: size} if size > 1 and spec.get(FIELD) is None else spec


def _can_use_groups(spec: JobFields) -> bool:
    """A resumed job keeps its order of additions, and a long sequential sum in 16 bits would lose accuracy."""
    has_known_layout = spec.layout.choice == "given" and spec.first_ranks <= spec.max_ranks
    is_new = spec.start_from is None
    return spec.resources.device == "npu" and has_known_layout and is_new and spec.compress.gradients == "fp32"


def _count_copies(job: Accumulation, least: int) -> int:
    return max(map(count_gradient_copies, (job, replace(job, model_copies=least))))
