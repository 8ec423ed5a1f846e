"""The choice of the checkpoints that a pretraining job keeps for branches, and notes on their number and size.

The steps depend only on the schedule, so a branch or a clone can tell the default from a user's list.

They are a list of steps, because an interval that divides the start of a long cooldown is short, and keeps hundreds.
"""

from collections.abc import Iterator

from api.finetune.report import Plan
from workers.common.messages.reason import Json, Reason
from workers.common.spec.model import JobFields
from workers.common.spec.validation import SpecDraft
from workers.common.storage.checkpoints.lineage import Checkpoint, frozen_folder, is_kept_step
from workers.numerics.policies.lr_schedule import count_cooldown_steps
from workers.recipes.finetune.options import PRETRAIN
from workers.recipes.finetune.parsing import read_params

KEPT_CHECKPOINTS = 5
MIN_KEPT_STEPS = 100
"""A short run keeps fewer checkpoints, so that they are at least this many steps apart."""
RESTORE_POINTS = 2
SIZE_UNITS = ("B", "kB", "MB", "GB", "TB", "PB")


def select_kept_steps(spec: JobFields) -> list[int]:
    """Return the default `checkpoint.keep_at`: evenly spaced steps, the last at the start of the cooldown.

    With `keep_every`, it is only that last step, unless the interval includes it.
    """
    start = _find_cooldown_start(spec)
    if not start:
        return []
    if interval := spec.checkpoint.keep_every:
        return [start] if start % interval and start != spec.steps else []
    count = max(1, min(KEPT_CHECKPOINTS, start // MIN_KEPT_STEPS))
    return [start * number // count for number in range(1, count + 1)]


def update_kept_steps(source: JobFields, spec: Json) -> Json:
    """Return the spec of a branch or a clone, with an inherited default of `keep_at` moved to its own schedule."""
    if _find_cooldown_start(source) is None:
        return spec
    draft = SpecDraft.of({"name": source.name} | spec)
    if not draft.knows("checkpoint", "steps", "params") or _find_cooldown_start(draft.fields) is None:
        return spec
    theirs = source.checkpoint
    mine = draft.fields.checkpoint
    old = select_kept_steps(source)
    new = select_kept_steps(draft.fields)
    is_default = theirs.keep_at == old or (theirs.keep_every and not theirs.keep_at)  # 0.4.0 had no `keep_at`
    is_turned_off = theirs.keep_every and not mine.keep_every
    if new == old or not is_default or is_turned_off or mine.keep_at != theirs.keep_at:
        return spec
    return spec | {"checkpoint": spec.get("checkpoint", {}) | {"keep_at": new}}


def count_kept(spec: JobFields, first: int | None = None) -> int:
    """Return the number of checkpoints that a job keeps before its last step. It resumes from step `first`, if any."""
    interval = spec.checkpoint.keep_every
    steps = range((first or 0) + 1, spec.steps or 0)
    listed = {step for step in spec.checkpoint.keep_at if step in steps and not is_kept_step(step, interval, ())}
    multiples = len(steps[-steps.start % interval :: interval]) if interval else 0
    keeps_first = first is not None and bool(interval or spec.checkpoint.keep_at)
    return len(listed) + multiples + keeps_first


def count_stored(spec: JobFields, first: int | None = None) -> int:
    """Return the number of checkpoints in the storage near the job's end, including recent and pinned ones."""
    pinned = (RESTORE_POINTS if spec.on_anomaly == "rollback" else 0) + spec.keeps_best
    possible = (spec.steps or 0) - (0 if first is None else first - 1)
    return min(count_kept(spec, first) + spec.checkpoint.keep + pinned, possible)


def explain_count(spec: JobFields, first: int | None = None) -> Iterator[Reason]:
    """Yield the number of a pretraining job's checkpoints, and a warning if its cooldown starts without one."""
    start = _find_cooldown_start(spec)
    if start is None:
        return
    yield Reason.of("pretrain_checkpoint_count", count=count_stored(spec, first), kept=count_kept(spec, first))
    interval = spec.checkpoint.keep_every
    is_kept = is_kept_step(start, interval, spec.checkpoint.keep_at)
    if (first or 0) < start < (spec.steps or 0) and not is_kept:
        yield Reason.of("pretrain_cooldown_not_kept", step=start, value=interval)


def _explain_size(spec: JobFields, size: int, frozen: int, first: int | None = None) -> Reason:
    """Return the storage that checkpoints of `size` bytes need, beside `frozen` bytes that they share."""
    count = count_stored(spec, first)
    sizes = {"total": format_size(count * size + frozen), "count": count, "size": format_size(size)}
    if frozen:
        return Reason.of("pretrain_checkpoint_size_frozen", frozen=format_size(frozen), **sizes)
    return Reason.of("pretrain_checkpoint_size", **sizes)


def explain_planned_size(spec: JobFields, plan: Plan | None) -> list[Reason]:
    """Return the estimated size of the checkpoints of a pretraining job that starts at step 0."""
    if plan is None or plan.checkpoint_bytes is None or spec.start_from is not None:
        return []
    return [_explain_size(spec, plan.checkpoint_bytes, plan.frozen_bytes or 0)]


def explain_resumed_storage(spec: JobFields, start: Checkpoint | None) -> list[Reason]:
    """Return the number and size of the checkpoints of a pretraining job that resumes from `start`."""
    if start is None or _find_cooldown_start(spec) is None:
        return []
    return [*explain_count(spec, start.step), _explain_size(spec, *measure_checkpoint(start), start.step)]


def measure_checkpoint(checkpoint: Checkpoint) -> tuple[int, int]:
    """Return the bytes of a checkpoint's own files, and of the frozen weights that the job's checkpoints share."""
    pieces = checkpoint.manifest["pieces"]
    shared = frozen_folder(checkpoint.manifest["job"])
    frozen = {piece["key"]: piece["size"] for piece in pieces if piece["key"].startswith(shared)}
    return sum(piece["size"] for piece in pieces if piece["key"] not in frozen), sum(frozen.values())


def format_size(size: float) -> str:
    """Return bytes in a decimal unit, with three significant digits."""
    rounded = int(float(f"{size:.3g}"))
    power = min((len(str(rounded)) - 1) // 3, len(SIZE_UNITS) - 1)
    return f"{rounded / 1000**power:g} {SIZE_UNITS[power]}"


def _find_cooldown_start(spec: JobFields) -> int | None:
    """Return the last step before the cooldown, or None unless this is a pretraining job that counts steps."""
    if spec.steps is None or spec.params.get("objective") != PRETRAIN:
        return None
    try:
        params = read_params(spec.params)
    except ValueError:  # another program, or an invalid option that the program reports
        return None
    length = params.schedule_steps or spec.steps
    return min(length - count_cooldown_steps(length, params.warmup, params.cooldown), spec.steps)
