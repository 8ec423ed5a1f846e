"""Metric writers for TensorBoard and MLflow. This module is imported lazily, because both libraries load slowly."""

import json
import re
import shutil
from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import replace
from itertools import chain, count
from pathlib import Path

import mlflow
from mlflow.entities import LifecycleStage, Metric, Param, RunTag
from tensorboardX.event_file_writer import EventsWriter
from tensorboardX.proto.event_pb2 import Event
from tensorboardX.summary import scalar

from service.control.state.job import Phase
from service.store.tracking import Point, Tracked
from workers.numerics.metrics import EVALUATION_PREFIX

EXPERIMENT = "muster"
# The limits of MLflow's API.
MAX_METRICS_PER_REQUEST = 1000
MAX_PARAMS_PER_REQUEST = 100
MAX_PARAM_CHARACTERS = 6000
MAX_NAME_CHARACTERS = 250
REFUSED = re.compile(r"[^/\w.\- :]")
"""Characters that MLflow refuses in names."""
STATUS = {Phase.SUCCEEDED: "FINISHED", Phase.FAILED: "FAILED", Phase.CANCELLED: "KILLED"}


def sanitize_name(name: str) -> str:
    """Sanitize a metric, parameter or tag name for MLflow, which also requires it to be a plain relative path."""
    parts = REFUSED.sub("_", name)[:MAX_NAME_CHARACTERS].split("/")
    return "/".join("_" if part in (".", "..") else part for part in parts if part) or "_"


class MetricNames:
    """Gives each metric a name that the destination accepts, and that no other metric has there.

    Every export begins with the job's first step, so a repeated one chooses the same names.
    """

    def __init__(self, sanitize: Callable[[str], str]) -> None:
        self._sanitize = sanitize
        self._names: dict[str, str] = {}

    def rename(self, points: Sequence[Point]) -> list[Point]:
        """Return the points under their names at the destination. Within a step, a valid name keeps itself."""
        first_steps = {point.name: point.step for point in reversed(points) if point.name not in self._names}
        for name in sorted(first_steps, key=lambda name: (first_steps[name], self._sanitize(name) != name, name)):
            taken = set(self._names.values())
            plain = self._sanitize(name)
            candidates = chain([plain], (f"{plain[: MAX_NAME_CHARACTERS - 10]}_{number}" for number in count(2)))
            self._names[name] = next(each for each in candidates if each not in taken)
        return [replace(point, name=self._names[point.name]) for point in points]


def _avoid_folder_clash(name: str, names: Container[str]) -> str:
    """MLflow's file store has a file per metric, so eval_loss cannot also be the folder of eval_loss/NAME."""
    metric, slash, source = name.partition("/")
    is_of_source = slash and metric.startswith(EVALUATION_PREFIX) and metric in names
    return f"{metric}_by_source/{source}" if is_of_source else name


def _sanitize_keys(texts: Mapping[str, str]) -> dict[str, str]:
    """Sanitize the keys for MLflow, and disambiguate any collisions."""
    sanitized: dict[str, str] = {}
    for name, text in texts.items():
        free = sanitize_name(name)
        while free in sanitized:
            free += "_"
        sanitized[free] = text
    return sanitized


def _ensure_experiment(client: mlflow.MlflowClient) -> str:
    """Return the id of Muster's experiment. A deleted experiment keeps its name, so its successor gets a suffix."""
    for number in count(1):
        name = EXPERIMENT if number == 1 else f"{EXPERIMENT}-{number}"
        known = client.get_experiment_by_name(name)
        if known is None:
            return str(client.create_experiment(name))
        if known.lifecycle_stage == LifecycleStage.ACTIVE:
            return str(known.experiment_id)
    raise AssertionError("numbers have no end")


class EventFiles:
    """Writes a job's TensorBoard event file to its own directory, which is cleared first."""

    def __init__(self, folder: Path, job: Tracked) -> None:
        place = folder / f"{job.name}-{job.id}"
        shutil.rmtree(place, ignore_errors=True)
        place.mkdir(parents=True)
        # Avoid SummaryWriter: a full disk kills its thread, and every later write then blocks forever.
        self._writer = EventsWriter(str(place / "events"))
        self._names = MetricNames(lambda name: str(scalar(name, 0).value[0].tag))

    def add(self, points: Sequence[Point]) -> None:
        """Append the points to the event file as scalars, and flush it."""
        for point in self._names.rename(points):
            value = scalar(point.name, point.value)
            self._writer.write_event(Event(wall_time=point.at.timestamp(), step=point.step, summary=value))
        self._writer.flush()

    def end(self, job: Tracked) -> None:
        """Close the event file, which does not record the job's outcome."""
        self.close()

    def close(self) -> None:
        """See tracker.MetricWriter.close."""
        self._writer.close()


class MlflowRun:
    """Writes to a job's MLflow run, which is identified by a tag with the job id."""

    def __init__(self, server: str, job: Tracked) -> None:
        self._client = mlflow.MlflowClient(server)
        self._names = MetricNames(sanitize_name)
        experiment = _ensure_experiment(self._client)
        runs = self._client.search_runs([experiment], f"tags.`muster.job` = '{job.id}'")
        if runs:
            self._run = runs[0].info.run_id
        else:
            tags = {**_sanitize_keys(job.labels), "muster.job": job.id}
            began = int(job.created.timestamp() * 1000)
            self._run = self._client.create_run(experiment, began, tags, run_name=job.name).info.run_id
        texts = {name: value if isinstance(value, str) else json.dumps(value) for name, value in job.params.items()}
        params = [Param(name, text[:MAX_PARAM_CHARACTERS]) for name, text in _sanitize_keys(texts).items()]
        for begin in range(0, len(params), MAX_PARAMS_PER_REQUEST):
            self._client.log_batch(self._run, params=params[begin : begin + MAX_PARAMS_PER_REQUEST])

    def add(self, points: Sequence[Point]) -> None:
        """Log the points to the MLflow run, in requests of at most MAX_METRICS_PER_REQUEST metrics."""
        names = {point.name for point in points}  # an evaluation reports all its metrics at the same step
        points = [replace(point, name=_avoid_folder_clash(point.name, names)) for point in points]
        # Resending is safe: MLflow deduplicates metrics with equal value, step and timestamp.
        metrics = [
            Metric(point.name, point.value, int(point.at.timestamp() * 1000), point.step)
            for point in self._names.rename(points)
        ]
        for begin in range(0, len(metrics), MAX_METRICS_PER_REQUEST):
            self._client.log_batch(self._run, metrics=metrics[begin : begin + MAX_METRICS_PER_REQUEST])

    def end(self, job: Tracked) -> None:
        """Set the run's final status, and tag it with the hash of the weights if the job has a result."""
        if job.result is not None:
            self._client.log_batch(self._run, tags=[RunTag("muster.weights_sha256", job.result["weights_sha256"])])
        self._client.set_terminated(self._run, STATUS[job.phase])

    def close(self) -> None:
        """Do nothing: `add` buffers no points."""
