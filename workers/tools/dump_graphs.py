"""Which graphs does MindSpore make of a program? One rank builds it here, and MindSpore's files of them are kept.

It must not train, and needs no service.
"""

import shutil
import tempfile
from pathlib import Path
from typing import Any

from workers.local import LocalRun, own_line
from workers.local_spec import LocalFailed, ranks_of

PASSES = {"MS_DEV_DUMP_IR_PASSES": "type_inference,validate,end_mindrt"}
"""Of the hundred forms that each graph takes these are kept: as it was read, as it was improved, and as it runs."""


def keep_graphs(fields: dict[str, Any], folder: Path, target: Path) -> int:
    """Compile all graphs of a job's first rank, and keep their files in `target`; return how many there are.

    LocalFailed with the cause when it does not build; `target` has then what MindSpore wrote until there.
    """
    folder, target = folder.resolve(), target.resolve()
    target.mkdir(parents=True)
    saving = {"MS_DEV_SAVE_GRAPHS": "1", "MS_DEV_SAVE_GRAPHS_PATH": str(target)}
    fields = fields | {"environment": PASSES | (fields.get("environment") or {}) | saving}
    with tempfile.TemporaryDirectory(prefix="muster-graphs-") as scratch:
        run = LocalRun(fields, folder, ranks_of(fields), Path(scratch), started=1)
        try:
            run.wait_all(("ready",))
        except LocalFailed as error:
            failure = run.ranks[0].report.failure
            told = f"it does not build: {own_line(failure, folder)}{failure.summary}" if failure else str(error)
            raise LocalFailed(told) from error
        finally:
            run.end()
            for file in run.ranks[0].process.folder.rglob("*.ir"):  # of a graph that fails MindSpore writes more there
                shutil.copy(file, target)
    return sum(path.is_file() for path in target.rglob("*"))
