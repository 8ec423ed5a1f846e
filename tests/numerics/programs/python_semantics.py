"""Starts a rank of each case in one process, and prints its refusal, or its notes and its weights after training.

A case is the name of a program, followed by options: explicit, unchecked, pipelined, script.
"""

import gc
import json
import sys
from pathlib import Path
from unittest.mock import patch

import mindspore as ms
import numpy as np

from tests.support.ranks.one_process import step
from workers.common.errors import ProgramError
from workers.common.local_spec import read_spec, validate, work_of
from workers.common.messages.reason import RUNS_SCRIPT, Reason, kinds_in
from workers.common.wire.activity import ActivityPage
from workers.compute.checks.python_semantics import PythonCheck
from workers.compute.device.runtime import choose_device
from workers.rank.preparation import prepare

FIELDS = {
    "explicit": {"execution": "graph"},
    "pipelined": {"layout": {"stages": 2}},
}


def train(folder, name, options):
    spec = read_spec(folder) | {"params": {"case": name, "is_chain": "pipelined" in options}}
    for option in options:
        spec |= FIELDS.get(option, {})
    work = work_of(validate(spec), folder, 0, str(Path(f"storage of {name}").absolute()))
    page = ActivityPage(Path("phase"))
    prepared = prepare(work)
    conclude = PythonCheck.conclude

    def conclude_in_place(*arguments, **keywords):
        """The graphs of some MindSpore versions do not follow a parameter to other memory."""
        keys = [cell.key for cell in prepared.step.model.network.generators]
        views = [key.asnumpy() for key in keys]
        notes = [] if "unchecked" in options else conclude(*arguments, **keywords)
        assert all(np.shares_memory(key.asnumpy(), view) for key, view in zip(keys, views, strict=True))
        return notes

    with patch.object(PythonCheck, "conclude", conclude_in_place):
        prepared.probe(page)
    if "pipelined" not in options:
        for index in range(work.steps):
            step(prepared, index, 1, page)
    if name == "DrawForLaterShape":
        prepared.step.compute_loss(prepared.step.feed.fetch(prepared.step.sampling.ids(0, 0)[:1], 0).arrays)
    return describe(Reason.all(prepared.notes)) | {"weights": prepared.state.weights_sha256()}


def describe(reason):
    return {"codes": sorted(kinds_in(reason)), "text": reason}


def main():
    choose_device(1)
    ms.runtime.launch_blocking()  # or the dispatch threads spin during the passes in PyNative mode
    found = {}
    for case in sys.argv[2:]:
        gc.freeze()
        name, *options = case.split()
        if "script" in options:  # the rank of an elastic script reports other codes
            RUNS_SCRIPT.set()
        try:
            found[case] = train(Path(sys.argv[1]), name, options)
        except ProgramError as error:
            found[case] = describe(Reason.from_error(error))
        RUNS_SCRIPT.clear()
    Path("found.json").write_text(json.dumps(found))


if __name__ == "__main__":
    main()
