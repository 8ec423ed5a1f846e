"""How does a job's curve come into TensorBoard, and how into MLflow?

This file has the tracker's two kinds of Curves. It is loaded only when a job asks for one, since their libraries load
slowly. It must not read the store.
"""

import json
import re
import shutil
from collections.abc import Mapping, Sequence
from itertools import count
from pathlib import Path

import mlflow
from mlflow.entities import LifecycleStage, Metric, Param, RunTag
from tensorboardX.event_file_writer import EventsWriter
from tensorboardX.proto.event_pb2 import Event
from tensorboardX.summary import scalar

from service.control.state.phases import Phase
from service.store.tracking import Point, Tracked

EXPERIMENT = "muster"
# The limits of MLflow's API.
MAX_METRICS_PER_REQUEST, MAX_PARAMS_PER_REQUEST = 1000, 100
MAX_PARAM_CHARACTERS, MAX_NAME_CHARACTERS = 6000, 250
REFUSED = re.compile(r"[^/\w.\- :]")
"""Characters that MLflow refuses in names."""
STATUS = {Phase.SUCCEEDED: "FINISHED", Phase.FAILED: "FAILED", Phase.CANCELLED: "KILLED"}


def taken(name: str) -> str:
    """Return a name of a metric, param or tag in a form that MLflow takes: it must also be a plain relative path."""
    parts = REFUSED.sub("_", name)[:MAX_NAME_CHARACTERS].split("/")
    return "/".join("_" if part in (".", "..") else part for part in parts if part) or "_"


def _named(texts: Mapping[str, str]) -> dict[str, str]:
    """Return the texts by names that MLflow takes; names that become equal by that are told apart."""
    found: dict[str, str] = {}
    for name, text in texts.items():
        free = taken(name)
        while free in found:
            free += "_"
        found[free] = text
    return found


def _experiment(client: mlflow.MlflowClient) -> str:
    """Return the id of Muster's experiment. A deleted one takes no runs but keeps its name: the next has a number."""
    for number in count(1):
        name = EXPERIMENT if number == 1 else f"{EXPERIMENT}-{number}"
        known = client.get_experiment_by_name(name)
        if known is None:
            return str(client.create_experiment(name))
        if known.lifecycle_stage == LifecycleStage.ACTIVE:
            return str(known.experiment_id)
    raise AssertionError("numbers have no end")


class EventFiles:
    """TensorBoard's event file of one job, in a folder of its own, which is emptied first."""

    def __init__(self, folder: Path, job: Tracked) -> None:
        place = folder / f"{job.name}-{job.id}"
        shutil.rmtree(place, ignore_errors=True)
        place.mkdir(parents=True)
        # Not the library's SummaryWriter: a full disk ends its thread, and every later write waits for ever.
        self._writer = EventsWriter(str(place / "events"))

    def add(self, points: Sequence[Point]) -> None:
        """See tracker.Curves.add."""
        for point in points:
            value = scalar(point.name, point.value)
            self._writer.write_event(Event(wall_time=point.at.timestamp(), step=point.step, summary=value))
        self._writer.flush()

    def end(self, job: Tracked) -> None:
        """See tracker.Curves.end."""
        self.close()

    def close(self) -> None:
        """See tracker.Curves.close."""
        self._writer.close()


class MlflowRun:
    """A job's run on an MLflow server, which a tag with the job's id finds again."""

    def __init__(self, server: str, job: Tracked) -> None:
        self._client = mlflow.MlflowClient(server)
        experiment = _experiment(self._client)
        found = self._client.search_runs([experiment], f"tags.`muster.job` = '{job.id}'")
        if found:
            self._run = found[0].info.run_id
        else:
            tags, began = {**_named(job.labels), "muster.job": job.id}, int(job.created.timestamp() * 1000)
            self._run = self._client.create_run(experiment, began, tags, run_name=job.name).info.run_id
        texts = {name: value if isinstance(value, str) else json.dumps(value) for name, value in job.params.items()}
        params = [Param(name, text[:MAX_PARAM_CHARACTERS]) for name, text in _named(texts).items()]
        for begin in range(0, len(params), MAX_PARAMS_PER_REQUEST):
            self._client.log_batch(self._run, params=params[begin : begin + MAX_PARAMS_PER_REQUEST])

    def add(self, points: Sequence[Point]) -> None:
        """See tracker.Curves.add."""
        # Points that are sent again do no harm: of metrics with equal values, steps and times MLflow keeps one.
        metrics = [
            Metric(taken(point.name), point.value, int(point.at.timestamp() * 1000), point.step) for point in points
        ]
        for begin in range(0, len(metrics), MAX_METRICS_PER_REQUEST):
            self._client.log_batch(self._run, metrics=metrics[begin : begin + MAX_METRICS_PER_REQUEST])

    def end(self, job: Tracked) -> None:
        """See tracker.Curves.end."""
        if job.result is not None:
            self._client.log_batch(self._run, tags=[RunTag("muster.weights_sha256", job.result["weights_sha256"])])
        self._client.set_terminated(self._run, STATUS[job.phase])

    def close(self) -> None:
        """See tracker.Curves.close."""
