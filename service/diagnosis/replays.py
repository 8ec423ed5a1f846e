"""Planning of replay jobs: their steps, spec and nodes, and the files that they start from."""

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise

from service.backend import Backend
from service.control.scheduling.claims import constraint_of
from service.control.scheduling.constraints import list_compatible_classes, matches_placement
from service.control.scheduling.placement import count_fitting_ranks
from service.control.state.job import Job, Phase
from service.control.state.observation import Capacity, Node
from service.errors import Conflict, InvalidFields
from workers.common.messages.reason import Json, Reason
from workers.common.spec.coercion import derive_job_name
from workers.common.spec.errors import field_error
from workers.common.spec.model import JobSpec, Layout
from workers.common.storage.artifacts.replays import ReplayRequest, describe, encode_request, report_key, request_key
from workers.common.storage.checkpoints.lineage import (
    Checkpoint,
    encode_manifest,
    key,
    read_manifest,
    read_summaries,
    relocate,
    relocate_inputs,
    select_valid_checkpoints,
)

MAX_SEGMENTS = 16
"""The most jobs that one verification submits."""
OMITTED_FIELDS = {
    "start_from",
    "evaluate_every",
    "eval_on_start",
    "keep_best",
    "early_stopping",
    "audit",
    "track",
    "redundancy",
    "labels",
    "max_runtime",
    "pace_ms",
    "balance",
    "priority",
    "checkpoint",
}
"""The fields that a replay resets. None changes the steps that it recomputes."""
Files = dict[str, bytes | Iterator[bytes] | str]
"""By storage key, in the order of writing: the contents, their chunks, or the key of the file to copy."""


@dataclass(frozen=True, slots=True)
class Segment:
    """The steps (start, step] of one replay job."""

    start: int
    step: int
    inspects: bool


@dataclass(frozen=True, slots=True)
class ReplaySource:
    """A job that is to be replayed."""

    job: Job
    checkpoints: Mapping[int, Checkpoint]
    """The summaries, by step."""
    generations: Sequence[Json]

    @property
    def origin(self) -> int:
        """The step at which the job began."""
        return next((int(row["from_step"]) for row in self.generations if row["from_step"] is not None), 0)

    @property
    def starts(self) -> list[int]:
        """The steps whose state is available. The program itself creates that of step 0."""
        return sorted({*self.checkpoints, *(() if self.job.spec.start_from else (0,))})

    def find_start(self, field: str, step: int) -> int:
        """Return the latest state before a step. Raises InvalidFields."""
        if not (earlier := [start for start in self.starts if start < step]):
            raise InvalidFields(field_error(field, step, Reason.of("replay_no_checkpoint", job=self.job.id)))
        return earlier[-1]


def require_reproducible(job: Job) -> None:
    """Raise Conflict for a job that has no fingerprints."""
    if job.spec.is_plain_script or job.spec.goal != "train":
        raise Conflict(Reason.of("diagnosis_script", job=job.id))
    if job.spec.determinism == "relaxed":
        raise Conflict(Reason.of("diagnosis_relaxed", job=job.id))


def load_source(back: Backend, name: str) -> ReplaySource:
    """Read what a replay needs to know. Raises NotFound or Conflict."""
    job = back.queries.load(name)
    require_reproducible(job)
    if job.spec.replay_of:
        raise Conflict(Reason.of("replay_of_replay", job=job.spec.replay_of))
    if not job.steps_total:
        raise Conflict(Reason.of("replay_not_started", job=name))
    saved = {
        entry.step: entry
        for entry in select_valid_checkpoints(read_summaries(back.storage, name))
        if isinstance(entry, Checkpoint)
    }
    return ReplaySource(job, saved, back.queries.generations(name))


def plan_replay(source: ReplaySource, step: int) -> Segment:
    """Return the segment that ends with `step`, which may be the one in which the job failed."""
    job = source.job
    reached = max([job.step, *source.checkpoints, (job.failure or {}).get("step", 0) - 1])
    last_begun = reached if job.phase is Phase.SUCCEEDED else reached + 1
    _check_step("step", step, 1, min(last_begun, job.steps_total))
    return Segment(source.find_start("step", step), step, inspects=True)


def plan_verification(source: ReplaySource, first: int | None, last: int | None) -> list[Segment]:
    """Split the steps of an ended job at its checkpoints, into segments of similar length."""
    if not source.job.phase.is_terminal:
        raise Conflict(Reason.of("verify_not_ended", job=source.job.id))
    reached = max([source.job.step, *source.checkpoints])
    begin = min(source.starts, default=0)
    if reached <= begin:
        raise Conflict(Reason.of("replay_no_checkpoint" if reached else "replay_not_started", job=source.job.id))
    first = first or begin + 1
    last = last or reached
    _check_step("first", first, 1, reached)
    _check_step("last", last, first, reached)
    bounds = [source.find_start("first", first)]
    for step in source.starts:
        is_long_enough = (step - bounds[-1]) * MAX_SEGMENTS >= last - bounds[0]
        if step < last and is_long_enough:
            bounds.append(step)
    return [Segment(start, end, inspects=False) for start, end in pairwise([*bounds, last])]


def _check_step(field: str, step: int, low: int, high: int) -> None:
    if not low <= step <= high:
        raise InvalidFields(field_error(field, step, Reason.of("replay_step_outside", first=low, last=high)))


def build_spec(source: ReplaySource, segment: Segment, layout: Layout | None) -> Json:
    """Return the spec of a replay job, which has one replica."""
    spec = source.job.full_spec or source.job.spec
    layout = (layout or spec.layout).model_copy(update={"choice": "given", "min": None})
    suffix = f"-replay-{segment.step}" if segment.inspects else f"-verify-{segment.start + 1}-{segment.step}"
    return spec.model_dump(mode="json", exclude=OMITTED_FIELDS) | {
        "name": derive_job_name(spec.name, suffix),
        "replay_of": source.job.id,
        "team": source.job.team,
        "layout": layout.model_dump(),
        "ranks": {"initial": layout.ranks},
        "shards": spec.micro_batch_count,
        "conformance": "off",
        "priority": "normal" if segment.inspects and spec.priority != "low" else "low",
    }


def choose_nodes(source: ReplaySource, segment: Segment, spec: JobSpec, capacity: Capacity) -> tuple[JobSpec, str]:
    """Prefer the job's numeric class, and nodes that did not compute these steps. Return the spec and the class."""

    def fits(nodes: Sequence[Node]) -> bool:
        return count_fitting_ranks(spec.resources, spec.min_ranks, Capacity(tuple(nodes))) >= spec.min_ranks

    def select_class(node_class: str) -> list[Node]:
        label = f"{spec.resources.device}-class"
        return [node for node in nodes if not node_class or node.labels.get(label, node_class) == node_class]

    nodes = [node for node in capacity.nodes if node.is_schedulable and matches_placement(constraint_of(spec), node)]
    classes = [each for each in list_compatible_classes(source.job, nodes) if fits(select_class(each))]
    started = (row for row in source.generations if row["from_step"] is not None and row["from_step"] < segment.step)
    overlapping = (row for row in started if (row["ended_step"] or segment.step) >= segment.start)
    used = {node for row in overlapping for node in row["nodes"]}
    for node_class in classes:
        if fits([node for node in select_class(node_class) if node.name not in used]):
            excluded = sorted({*spec.placement.exclude_nodes, *filter(None, used)})
            placement = spec.placement.model_copy(update={"exclude_nodes": excluded})
            return spec.model_copy(update={"placement": placement}), node_class
    return spec, classes[0] if classes else ""


def list_files(back: Backend, source: ReplaySource, segment: Segment, job: str) -> Files:
    """Return the files of the replay job `job`: its checkpoints, its request, and its pending report."""
    files: Files = {**relocate_inputs(back.storage, source.job.id, job)}
    if (start := source.checkpoints.get(segment.start)) is not None:
        points = start.manifest["head"].get("history", {}).get("restore_points", ())
        for number, step in enumerate(sorted({*points, start.step} & source.checkpoints.keys()), 1):
            manifest, pieces = relocate(read_manifest(back.storage, source.job.id, source.checkpoints[step]), job)
            files |= {**pieces, key(job, number): encode_manifest(manifest)}
    report: Json = {
        "id": job,
        "kind": "replay" if segment.inspects else "verify",
        "created": back.now().isoformat(),
        "origin": source.origin,
        "start": segment.start,
        "step": segment.step,
        "outcome": "pending",
        "differs_at": None,
        "ranks": [],
        "micro_batches": [],
        "blocks": [],
    }
    for name in ("text", "largest_gradient", "non_finite"):
        report |= describe(Reason(""), name)
    files[request_key(job)] = _encode_request(back, _build_request(back, source, segment))
    return files | {report_key(source.job.id, job): json.dumps(report).encode()}


def _encode_request(back: Backend, request: ReplayRequest) -> Iterator[bytes]:
    """Encode a request with the fingerprints of its steps."""
    with back.fingerprints.stream_texts(request.source, request.start, request.step) as (count, texts):
        yield from encode_request(request, count, texts)


def _build_request(back: Backend, source: ReplaySource, segment: Segment) -> ReplayRequest:
    job = source.job
    end = source.checkpoints.get(segment.step)
    pieces = read_manifest(back.storage, job.id, end).manifest["pieces"] if end else ()
    tensors = {name: entry for piece in pieces for name, entry in piece.get("tensors", {}).items()}
    nodes = {
        host: node for row in source.generations for host, node in zip(row["hosts"], row["nodes"], strict=True) if node
    }
    return ReplayRequest(
        job.id,
        segment.start,
        segment.step,
        segment.inspects,
        job.numeric_class,
        {},
        back.fingerprints.find_schema(back.storage, job.id, segment.start),
        tensors,
        nodes,
    )
