"""The options that a resumed job of the recipe must keep, because the checkpoint's weights or data position fix them.

A pretraining job may change its schedule and its mixture. Its ranks refuse a change of the samples that were trained.
They also refuse an exhausted schedule, which submission predicts here, before the job waits in the queue.
"""

from api.finetune_options import FILE_OPTIONS, PARAM_NAMES
from workers.common.errors import ProgramError
from workers.common.jobfolder import bundle, stored_recipe
from workers.common.jobfolder.dataset_layout import parse_split
from workers.common.messages.reason import Json, Reason
from workers.common.spec.model import JobFields
from workers.common.storage.checkpoints.lineage import Checkpoint
from workers.numerics.policies.lr_schedule import RemainingSchedule, Schedule
from workers.recipes.finetune.components import select_schedule_options
from workers.recipes.finetune.models.config import QUERIES_AND_VALUES
from workers.recipes.finetune.options import FINETUNE, PRETRAIN, drop_nulls, list_options
from workers.recipes.finetune.parsing import read_params
from workers.recipes.finetune.settings import Params

FIXED = {
    command: (
        "model",
        "data",
        "stack_experts",
        *(option.name for option in list_options(Params, command) if option.is_fixed),
    )
    for command in (FINETUNE, PRETRAIN)
}
SCHEDULE_LENGTHS = ("decay_steps", "schedule_steps")
"""The params that keep the schedule from growing with the job."""
MAX_SILENT_RISE = 1.1


def list_changed_options(source: Json, resumed: Json, code: bytes) -> list[str]:
    """Return the fixed options in which two specs differ, if the new job's bundle is the fine-tuning program."""
    if not stored_recipe.is_recipe(code):
        return []
    try:
        source_options = _read_options(source)
        resumed_options = _read_options(resumed)
    except ValueError:  # an edited program, or an invalid option that the program reports
        return []
    commands = {PRETRAIN if each["objective"] == PRETRAIN else FINETUNE for each in (source_options, resumed_options)}
    if len(commands) > 1:  # most options would differ, as their defaults do
        return ["objective"]
    changed = [name for name in FIXED[commands.pop()] if source_options[name] != resumed_options[name]]
    if "end_token" in changed and source_options["end_token"] is None:
        changed.remove("end_token")  # a new source may need it, and the ranks compare it with the earlier sources'
    if source_options["held_out_samples"] != resumed_options["held_out_samples"] and not changed:
        changed.append("validation_files")  # the sources would have other training samples
    if "lora" in changed:  # `lora: 0` has no targets, so they would differ too
        return [name for name in changed if name != "lora_targets"]
    return changed


def list_unsupported_options(source: Json, resumed: Json, code: bytes) -> list[str]:
    """Return the added options that the bundle's recipe lacks, because an earlier release stored it."""
    given = drop_nulls(resumed.get("params") or {})
    added = [name for name in PARAM_NAMES if name in given and name not in (source.get("params") or {})]
    if not added or not stored_recipe.is_recipe(code):
        return []
    try:
        return [name for name in added if not stored_recipe.has_option(code, name)]
    except bundle.BundleError:  # admission reports it
        return []


def create_schedule(steps: int, params: Params) -> Schedule:
    """Return the learning rates of a job of the recipe. Raises ProgramError."""
    return Schedule(**{"steps": steps} | select_schedule_options(params))


def find_exhausted_schedule(source: Json, resumed: Json, start: Checkpoint, code: bytes) -> Reason | None:
    """Return why a resumed pretraining job has no learning rate left, unless it only completes its source's plan."""
    steps = resumed["steps"]
    try:
        params = read_params(resumed["params"])
        source_options = select_schedule_options(read_params(source.get("params") or {}))
    except ValueError:  # as above
        return None
    pinned = [name for name in SCHEDULE_LENGTHS if getattr(params, name)]
    is_same_plan = (source.get("steps"), source_options) == (steps, select_schedule_options(params))
    if not (pinned and steps) or is_same_plan or not stored_recipe.is_recipe(code):
        return None
    remaining = _describe_remaining(create_schedule(steps, params), steps, start)
    if not remaining.is_exhausted:
        return None
    overrides = " ".join(f"--set params.{name}=null" for name in pinned)
    return Reason.of("resume_schedule_exhausted", why=remaining.describe(), overrides=overrides)


def explain_resumed_schedule(spec: JobFields, start: Checkpoint | None) -> list[Reason]:
    """Return notes on the learning rates of a pretraining job that resumes from `start`."""
    if start is None or spec.steps is None or spec.params.get("objective") != PRETRAIN:
        return []
    try:
        schedule = create_schedule(spec.steps, read_params(spec.params))
    except ValueError:  # as above
        return []
    remaining = _describe_remaining(schedule, spec.steps, start)
    return [*schedule.list_notes(remaining.updates + remaining.count), *remaining.list_notes()]


def explain_rate_rise(source: Json, spec: JobFields, start: Checkpoint) -> list[Reason]:
    """Return a note if a pretraining job's schedule returns to a higher rate than its source had reached."""
    steps = source.get("steps")
    if not (steps and spec.steps) or spec.params.get("objective") != PRETRAIN:
        return []
    try:
        theirs = create_schedule(steps, read_params(source.get("params") or {}))
        mine = create_schedule(spec.steps, read_params(spec.params))
    except ValueError:  # as above
        return []
    last = max(0, _describe_remaining(mine, spec.steps, start).updates - 1)
    old = theirs.compute_rate(last)
    new = mine.compute_rate(last)
    if new <= old * MAX_SILENT_RISE:
        return []
    return [Reason.of("resume_rate_rises", old=f"{old:.3g}", new=f"{new:.3g}")]


def _describe_remaining(schedule: Schedule, steps: int, start: Checkpoint) -> RemainingSchedule:
    updates = start.manifest["head"].get("step_counts", {}).get("applied", start.step)
    return RemainingSchedule(schedule.zero_from, steps, start.step, updates)


def find_omitted_split(source: JobFields, clone: JobFields) -> Reason | None:
    """Return why a clone or trial cannot read a folder's split: `muster finetune` uploads only those of its job."""
    try:
        uploaded = _list_folder_splits(source)
        wanted = _list_folder_splits(clone) if clone.data == source.data else []
    except (ValueError, ProgramError):  # the job reports invalid params
        return None
    for folder, config, split in wanted:
        was_read = any(folder == each[0] for each in uploaded)
        if was_read and not {(folder, config, split), (folder, config, "all")} & {*uploaded}:
            return Reason.of("dataset_not_uploaded", name=folder)
    return None


def _list_folder_splits(spec: JobFields) -> list[tuple[str, str | None, str]]:
    """Return the folder, configuration and split of each selection from a partly uploaded folder."""
    params = read_params(spec.params)
    selections = [(name, params.split or "train") for name in params.data]
    if params.validation_data:
        selections.append((params.validation_data, params.eval_split or "validation"))
    elif params.eval_split:
        selections += [(name, params.eval_split) for name in params.data]
    return [
        (name, params.dataset_config, part[1])
        for name, expression in selections
        if f"{name}/" not in spec.data and any(file.startswith(f"{name}/") for file in spec.data)
        for part in parse_split(expression)
    ]


def _read_options(spec: Json) -> Json:
    params = read_params(spec.get("params") or {})
    uploads = spec.get("data") or {}

    def identify(name: str | None) -> object:
        prefix = f"{name}/"
        members = {file.removeprefix(prefix): digest for file, digest in uploads.items() if file.startswith(prefix)}
        return uploads.get(name) or (members if any(members) else name)

    contents = {name: identify(getattr(params, name)) for name in FILE_OPTIONS}
    contents["data"] = [*map(identify, params.data)]
    contents["validation"] = params.validation, params.max_validation
    contents["held_out_samples"] = params.held_out_samples
    return {**vars(params), **contents, "lora_targets": set(params.lora_targets or QUERIES_AND_VALUES)}
