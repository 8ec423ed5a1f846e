"""An error in an elastic script's data fails the job with its cause, and does not crash the rank."""

import pytest

from tests.elastic.runs import train_elastic
from workers.local import LocalFailed

pytestmark = pytest.mark.mindspore

SCRIPT = """import sys
import mindspore as ms, numpy as np
def read(index):
    if index == 7:
        {error}
    return np.full(2, index, np.float32), np.ones(1, np.float32)
def generate():
    yield from map(read, range(8))
class Iterable:
    def __len__(self): return 8
    def __iter__(self): return generate()
class Indexed(Iterable):
    def __getitem__(self, index): return read(index)
data = ms.dataset.GeneratorDataset({source}, ["x", "y"], shuffle=False){stage}.batch(2)
network = ms.nn.Dense(2, 1)
ms.Model(network, ms.nn.MSELoss(), ms.nn.SGD(network.trainable_params())).train(1, data)
"""
RAISE = "raise KeyError('label')"


@pytest.mark.parametrize(
    ("error", "source", "stage", "cause"),
    [
        (RAISE, "Iterable()", "", "dataset: KeyError: 'label'"),
        (RAISE, "generate", "", "train.py, line 5: RuntimeError: .* KeyError: 'label'"),
        ("pass", "Indexed()", ".filter(lambda x, y: {}['label'])", "dataset: KeyError: 'label'"),
        ("sys.exit('no label')", "Indexed()", "", "failed at step 0: SystemExit: no label"),
    ],
    ids=["iterable", "generator", "filter", "exit"],
)
def test_the_failure_names_the_cause(tmp_path, error, source, stage, cause):
    project = tmp_path / "project"
    project.mkdir()
    (project / "train.py").write_text(SCRIPT.format(error=error, source=source, stage=stage))
    with pytest.raises(LocalFailed, match=cause):
        train_elastic(tmp_path / "job", project=project)
