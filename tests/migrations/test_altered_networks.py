"""Checkpoints of programs that release 0.2.0 altered are refused with the cause."""

import pytest

from service.settings import ROOT
from tests.migrations.releases import RELEASE_0_2, extract_release, run_cli
from tests.support.messages import pattern
from tests.support.ranks.runs import resume_training, train
from workers.common.local_spec import LocalFailed
from workers.common.storage.checkpoints.lineage import seal
from workers.common.storage.folder import FolderStorage

pytestmark = [pytest.mark.release, pytest.mark.mindspore]
CODE = ROOT / "tests" / "programs" / "patterns"


def resume(scratch, params):
    """Return the step from which a longer run continues."""
    below = seal(FolderStorage(scratch / "storage"), "local", 1, 2).number
    [report] = resume_training(CODE, 1, scratch, below, params=params, steps=4)
    return report.restored.step


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    "features", [["sequential"], ["sequential", "dense before dropout"]], ids=["activation", "dense"]
)
def test_only_the_checkpoint_that_lacks_a_layer_is_refused(features, tmp_path):
    params = {"layers": ["Plain", "Plain"], "features": features}
    words = "local", str(CODE), "--ranks", "1", "--scratch", str(tmp_path / "old"), "--set", f"params={params}"
    run_cli(extract_release(RELEASE_0_2, tmp_path), tmp_path / "home", *words)
    with pytest.raises(LocalFailed, match=pattern("checkpoint_altered_network", step="2", cell="3")):
        resume(tmp_path / "old", params)
    train(CODE, 1, tmp_path / "new", params=params)
    assert resume(tmp_path / "new", params) == 2
