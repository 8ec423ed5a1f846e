"""The cost profile behind `layout: auto` must not depend on when the node was busy."""

import os
import sys

import pytest

from service.planning.layouts import choices
from service.settings import ROOT
from workers.common.local_spec import checked, read_spec, work_of
from workers.common.profiler_process import measure
from workers.common.wire.protocol import encode

pytestmark = [pytest.mark.mindspore]


@pytest.mark.endurance
def test_a_load_burst_does_not_make_tensor_parallelism_look_fast(tmp_path):
    folder = ROOT / "tests" / "programs" / "load_burst"
    work = work_of(checked(read_spec(folder), 1), folder, 0, str(tmp_path))
    survey = measure(sys.executable, ["--of-work"], os.environ | {"PYTHONPATH": str(ROOT)}, encode(work))
    assert not isinstance(survey, str), survey
    tensor_degrees = [choice.tensor for choice in choices(survey, 2)]
    assert (tensor_degrees[0], tensor_degrees[-1]) == (1, 2), survey
