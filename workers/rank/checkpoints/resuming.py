"""The settings of a job that resumes from another job's checkpoint: the program's values replace the stored ones.

Training may change a tensor that starts as a setting, for example if an optimizer decays its own learning rate.
Checkpoints therefore record digests of the initial values, which tell such state from a changed setting.
"""

from collections.abc import Collection, Iterator, Mapping
from dataclasses import fields

import msgspec
import numpy as np
import xxhash

from workers.common.errors import ProgramError
from workers.common.messages.reason import Json, Reason
from workers.data.stream import StreamSampling
from workers.numerics.optimizer_state import HYPERPARAMETER, RATE
from workers.numerics.policies.lr_schedule import RemainingSchedule
from workers.numerics.sampling import Sampling
from workers.numerics.state import Array, State

MAX_NAMED = 3


def digest_settings(state: State) -> dict[str, str]:
    """Return the digests of the program's settings, for a checkpoint's manifest."""
    return {name: _digest(setting.value) for name, setting in state.settings.items()}


def digest_tensors(state: State, names: Collection[str]) -> dict[str, str]:
    """Return the digests of the current values of some tensors."""
    return {name: _digest(state.read(name)) for name in names}


def apply_settings(state: State, head: Json, frozen: Mapping[str, str]) -> list[Reason]:
    """Write the changed settings into a state that was just loaded, and return notes. Raises ProgramError.

    `frozen` has the digests of the frozen weights before loading.
    """
    if "source" not in head:  # a job's own checkpoint is restored as it is
        return []
    applied: list[str] = []
    kept: list[str] = []
    for name, initial in _find_changed(state, head.get("settings", {})):
        setting = state.settings[name]
        if setting.is_constant or initial == _digest(state.read(name)):
            state.arrays[name][...] = setting.value
            applied.append(name)
        elif initial is not None:
            raise ProgramError(Reason.of("resume_trained_setting", name=name, value=setting.value, job=head["source"]))
        elif HYPERPARAMETER.match(name):  # an earlier release did not record the initial value
            kept.append(name)
    kept += [name for name, digest in digest_tensors(state, frozen).items() if digest != frozen[name]]
    notes = {"resume_settings_applied": applied, "resume_values_kept": kept}
    return [Reason.of(code, names=_join(names), job=head["source"]) for code, names in notes.items() if names]


def check_remaining_schedule(remaining: RemainingSchedule, state: State, head: Json) -> list[Reason]:
    """Refuse a new job whose schedule is exhausted, and warn if it ends early. Raises ProgramError.

    A job that restarts is never refused, nor is one that completes the list of rates of its source.
    """
    if remaining.is_exhausted and "source" in head and not _has_same_rates(state, head.get("settings", {})):
        raise ProgramError(Reason.of("schedule_exhausted", why=remaining.describe()))
    return remaining.list_notes()


def _has_same_rates(state: State, recorded: Mapping[str, str]) -> bool:
    lists = {name: item.value for name, item in state.settings.items() if name.startswith(RATE) and item.value.ndim}
    return bool(lists) and all(recorded.get(name) == _digest(rates) for name, rates in lists.items())


def find_data_change(head: Json, step: int, mine: Sampling) -> Reason | None:
    """Return why the data position in the manifest of a step's checkpoint does not apply to this job."""
    change = describe_sampling_change(msgspec.convert(head["sampling"], Sampling), mine)
    if change is None and isinstance(mine, StreamSampling):
        return mine.find_difference(head["mixture"], step)
    return change


def describe_sampling_change(theirs: Sampling, mine: Sampling) -> Reason | None:
    """Return why a checkpoint's sampler settings do not fit this job. A stream's length has no effect on its order."""
    if theirs.is_stream != mine.is_stream:
        return Reason.of("mixture_resumes_dataset" if mine.is_stream else "mixture_resumed_by_dataset")
    if theirs.length != mine.length and not mine.is_stream:
        return Reason.of("resume_other_samples", theirs=theirs.length, mine=mine.length)
    settings = (field.name for field in fields(Sampling) if field.name != "length")
    names = [name for name in settings if getattr(theirs, name) != getattr(mine, name)]
    if not names:
        return None
    there = ", ".join(f"{name}={getattr(theirs, name)}" for name in names)
    here = ", ".join(f"{name}={getattr(mine, name)}" for name in names)
    return Reason.of("refused_versions", theirs=there, mine=here)


def _find_changed(state: State, recorded: Mapping[str, str]) -> Iterator[tuple[str, str | None]]:
    """Yield (name, recorded initial digest) for each setting that differs from its stored and its initial value."""
    for name, digest in digest_settings(state).items():
        if name in state.arrays and digest not in (recorded.get(name), _digest(state.read(name))):
            yield name, recorded.get(name)


def _join(names: Collection[str]) -> str:
    shown = ", ".join(sorted(names)[:MAX_NAMED])
    return f"{shown}, ..." if len(names) > MAX_NAMED else shown


def _digest(array: Array) -> str:
    return xxhash.xxh3_64_hexdigest(np.ascontiguousarray(array).reshape(-1).view(np.uint8).data)
