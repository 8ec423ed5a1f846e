"""Comparison of two jobs: the first step whose gradients differ, and the inputs that explain it."""

import json
from collections.abc import Iterator, Mapping
from typing import Any

from service.admission.submission import read_bundle
from service.backend import Backend
from service.control.state.job import Job
from service.diagnosis.replays import require_reproducible
from workers.common.jobfolder import bundle
from workers.common.jobfolder.aliases import GLOBAL_BATCH, MICRO_BATCH
from workers.common.messages.reason import Json, Reason, abridge
from workers.common.storage.artifacts.replays import describe
from workers.common.wire.fingerprints import Fingerprint, list_unequal
from workers.numerics.numeric_class import list_platform_changes

RESULT_FIELDS = {
    "program",
    "script",
    "params",
    "seed",
    "steps",
    "epochs",
    "execution",
    "precision",
    "compress",
    "accumulation_group_size",
    "threads",
    "convolutions",
    "environment",
    "secrets",
    "python",
    "start_from",
    "on_anomaly",
    "anomaly",
    "early_stopping",
}
"""The spec fields that can change the weights, besides the code, the data and the number of micro-batches."""
MAX_VALUE_CHARACTERS = 60


def compare_jobs(back: Backend, first: str, second: str) -> Json:
    """Return the first difference between two jobs, with its possible causes. Raises NotFound or Conflict."""
    one = back.queries.load(first)
    other = back.queries.load(second)
    for job in (one, other):
        require_reproducible(job)
    count, step = back.fingerprints.compare(first, second)
    causes = dict(_find_causes(back, one, other))
    micro_batches, blocks = ([], []) if step is None else _locate_differences(back, first, second, step)
    hashes = {job.result["weights_sha256"] for job in (one, other) if job.result}
    if step is not None:
        text = Reason.of("diff_gradients", step=step, name=abridge(blocks) or "-")
        if micro_batches:
            text = Reason.of("diff_losses", what=text, shards=abridge([*map(str, micro_batches)]))
    elif count and len(hashes) > 1 and one.step != other.step:
        text = Reason.of("diff_lengths", count=count, first=one.step, second=other.step)
    elif count:
        text = Reason.of("diff_weights" if len(hashes) > 1 else "diff_none", count=count)
    else:
        text = Reason.of("diff_no_steps")
    results_differ = step is not None or len(hashes) > 1
    if not causes and results_differ:
        causes["computation"] = Reason.of("diff_computation")
    listed = [{"kind": kind, **describe(why)} for kind, why in causes.items()]
    return {
        "step": step,
        "compared": count,
        "micro_batches": micro_batches,
        "blocks": blocks,
        "causes": listed,
        **describe(text),
    }


def _find_causes(back: Backend, one: Job, other: Job) -> Iterator[tuple[str, Reason]]:
    before = _read_fields(one)
    after = _read_fields(other)
    if fields := _list_changed(before, after):
        changes = [f"{name}: {_format(before.get(name))} → {_format(after.get(name))}" for name in fields]
        yield "spec", Reason.of("diff_spec", value=abridge(changes))
    files: list[str] = []
    if one.spec.bundle != other.spec.bundle:
        files = _list_changed(_read_files(back, one), _read_files(back, other))
    if code := [name for name in files if name.endswith(".py")]:
        yield "code", Reason.of("diff_code", file=abridge(code))
    uploads = _list_changed(one.spec.data, other.spec.data)
    if data := sorted({*files, *uploads} - {*code, "job.yaml"}):
        yield "data", Reason.of("diff_data_files", file=abridge(data))
    elif _have_other_samples(one, other):
        yield "data", Reason.of("diff_samples")
    if _have_other_initial_weights(back, one, other):
        yield "initial_weights", Reason.of("diff_initial_weights")
    if changes := list_platform_changes(one.numeric_class, other.numeric_class):
        yield "numeric_class", Reason.of("diff_numeric_class", changes=changes)


def _have_other_initial_weights(back: Backend, one: Job, other: Job) -> bool:
    texts = (text for job in (one, other) for text in back.fingerprints.list_texts(job.id, 0, 1).values())
    first_steps = [*map(Fingerprint.from_text, texts)]
    digests = {each.schema.initial_weights for each in first_steps if each.schema} - {None}
    return len(digests) > 1 and len({each.is_from_device for each in first_steps}) == 1


def _have_other_samples(one: Job, other: Job) -> bool:
    keys = {"rows", "data"} if one.spec.seed == other.spec.seed else {"rows"}  # the seed may change `data`
    keys &= one.numeric_class.keys() & other.numeric_class.keys()
    return not keys.isdisjoint(_list_changed(one.numeric_class, other.numeric_class))


def _locate_differences(back: Backend, first: str, second: str, step: int) -> tuple[list[int], list[str]]:
    """Return the micro-batches whose losses differ in a step, and the blocks whose gradients do."""
    losses = []
    blocks = []
    for job in (first, second):
        found = back.fingerprints.load(back.storage, job, step)
        if found is None:  # a failed audit or a deletion has just discarded the step
            return [], []
        schema = back.fingerprints.find_schema(back.storage, job, step)
        losses.append(found.losses)
        blocks.append(dict(zip(schema.blocks if schema else (), memoryview(found.blocks).cast("I"), strict=False)))
    # If one job's details are lost, all blocks would seem to differ.
    return list_unequal(*losses), _list_changed(*blocks) if all(blocks) else []


def _read_fields(job: Job) -> Json:
    size = job.spec.shard_batch
    count = job.spec.micro_batch_count
    fields = {"shards": count} if job.spec.elastic else {GLOBAL_BATCH: count * size, MICRO_BATCH: size}
    for name, value in job.spec.model_dump(mode="json", include=RESULT_FIELDS).items():
        if isinstance(value, dict):
            fields |= {f"{name}.{key}": item for key, item in value.items()}
        else:
            fields[name] = value
    return fields


def _read_files(back: Backend, job: Job) -> Mapping[str, bytes]:
    data = read_bundle(job.spec.bundle, back)
    return bundle.files(data) if data else {}


def _list_changed(one: Mapping[str, Any], other: Mapping[str, Any]) -> list[str]:
    return sorted(name for name in one.keys() | other.keys() if one.get(name) != other.get(name))


def _format(value: Any) -> str:
    text = json.dumps(value, ensure_ascii=False)
    return text if len(text) <= MAX_VALUE_CHARACTERS else f"…{text[-MAX_VALUE_CHARACTERS:]}"
