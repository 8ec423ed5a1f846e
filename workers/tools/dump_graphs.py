"""Dump of a program's MindSpore IR graphs, compiled by one local rank without training."""

import shutil
import tempfile
from pathlib import Path
from typing import Any

from workers.common.local_spec import LocalFailed, ranks_of
from workers.local import LocalRun, own_line

PASSES = {"MS_DEV_DUMP_IR_PASSES": "type_inference,validate,end_mindrt"}
"""The compiler passes to dump: the parsed, optimized and executable graphs."""


def dump_graphs(fields: dict[str, Any], folder: Path, target: Path) -> int:
    """Compile the first rank's graphs, dump them to `target`, and return the number of files.

    Raises LocalFailed if the build fails. `target` then holds the partial dump.
    """
    folder = folder.resolve()
    target = target.resolve()
    target.mkdir(parents=True)
    saving = {"MS_DEV_SAVE_GRAPHS": "1", "MS_DEV_SAVE_GRAPHS_PATH": str(target)}
    fields = fields | {"environment": PASSES | (fields.get("environment") or {}) | saving}
    with tempfile.TemporaryDirectory(prefix="muster-graphs-") as scratch:
        run = LocalRun(fields, folder, ranks_of(fields), Path(scratch), started=1)
        try:
            run.wait_all(("ready",))
        except LocalFailed as error:
            failure = run.ranks[0].report.failure
            message = f"the build failed: {own_line(failure, folder)}{failure.summary}" if failure else str(error)
            raise LocalFailed(message) from error
        finally:
            run.end()
            for file in run.ranks[0].process.folder.rglob("*.ir"):  # MindSpore dumps a failing graph here
                shutil.copy(file, target)
    return sum(path.is_file() for path in target.rglob("*"))
