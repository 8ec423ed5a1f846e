"""MLflow and TensorBoard export with unusual names, and existing MLflow state."""

from pathlib import Path

import mlflow
import pytest
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from service.control.state.job import Phase
from service.store.tracking import Point, Tracked
from service.tracking.writers import EventFiles, MlflowRun
from tests.support.builders import NOW

pytestmark = pytest.mark.slow
NAMES = ("recall@10", "grad[0]/norm", "准确率 (%)", "loss", "/loss", "a//b", "x/../y", "..", "/", "n" * 300)


@pytest.fixture
def server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.setenv("MLFLOW_ALLOW_FILE_STORE", "true")  # the real MLflow client, without a server or a database
    return f"file://{tmp_path}/mlflow"


def tracked(name: str, **params: object) -> Tracked:
    labels = {"owner@team": "ann", "a,b": "c", "/": "d"}
    return Tracked(name, name, NOW, Phase.SUCCEEDED, ("mlflow",), params, labels, {"weights_sha256": "ab"})


def test_metric_param_and_label_names_reach_mlflow(server: str) -> None:
    job = tracked("j1", **dict.fromkeys(NAMES, 0.5), **{"lr (head)": 1, "lr [head]": 2})
    for _ in range(2):  # a restarted tracker exports everything again
        run = MlflowRun(server, job)
        run.add([Point(name, 1, 0.25, NOW) for name in NAMES])
        run.end(job)
    client = mlflow.MlflowClient(server)
    (found,) = client.search_runs([client.get_experiment_by_name("muster").experiment_id])
    assert {"recall_10", "loss", "a/b", "x/_/y", "_"} <= set(found.data.metrics)
    assert (found.data.params["lr _head_"], found.data.params["lr _head__"]) == ("1", "2"), "neither took the other's"
    assert len(found.data.params) == len(NAMES) + 2
    assert found.data.tags["owner_team"] == "ann"


def test_sources_whose_names_differ_only_in_refused_characters_keep_their_own_curves(server, tmp_path):
    names = ("eval_loss", "eval_loss/c#", "eval_loss/c+", "eval_loss/c_", 'eval_loss/<b>"代码"')
    job = tracked("j1")
    for writer in (MlflowRun(server, job), EventFiles(tmp_path, job)):
        for step in (1, 2):
            writer.add([Point(name, step, value, NOW) for value, name in enumerate(names)])
        writer.end(job)
    expected = {"": 0, "/c__2": 1, "/c__3": 2, "/c_": 3, "/_b__代码_": 4}
    events = EventAccumulator(str(tmp_path / "j1-j1")).Reload()
    curves = {tag: [point.value for point in events.Scalars(tag)] for tag in events.Tags()["scalars"]}
    assert curves == {f"eval_loss{source}": [value, value] for source, value in expected.items()}
    client = mlflow.MlflowClient(server)
    (run,) = client.search_runs([client.get_experiment_by_name("muster").experiment_id])
    assert run.data.metrics == {f"eval_loss{source and '_by_source'}{source}": at for source, at in expected.items()}


def test_tracking_survives_a_deleted_experiment(server: str) -> None:
    MlflowRun(server, tracked("j1"))
    client = mlflow.MlflowClient(server)
    client.delete_experiment(client.get_experiment_by_name("muster").experiment_id)
    for name in ("j1", "j2"):
        MlflowRun(server, tracked(name))
    runs = client.search_runs([client.get_experiment_by_name("muster-2").experiment_id])
    assert {run.data.tags["muster.job"] for run in runs} == {"j1", "j2"}
