"""Generator of the OpenAPI snapshot and of the recipe's record: `python -m tests.unit.api.keep`."""

import hashlib
import inspect
import json
import tempfile
from dataclasses import asdict, fields
from pathlib import Path

from tests.support.api.bench import Bench
from workers.common.jobfolder.stored_recipe import NAME, RECORD, Record
from workers.recipes.finetune import FOLDER
from workers.recipes.finetune.settings import Params


def format_recipe_record() -> str:
    """Return recipe.json for the options of this tree. The version is edited in that file."""
    paths = sorted({Path(inspect.getfile(owner)) for owner in Params.__mro__ if owner is not object})
    digests = {path.relative_to(FOLDER).as_posix(): hashlib.sha256(path.read_bytes()).hexdigest() for path in paths}
    version = json.loads((FOLDER / RECORD).read_bytes())["version"]
    record = Record(version, sorted(item.name for item in fields(Params)), digests)
    return json.dumps({"name": NAME, **asdict(record)}, indent=2) + "\n"


if __name__ == "__main__":
    (FOLDER / RECORD).write_text(format_recipe_record())
    with tempfile.TemporaryDirectory() as folder:
        bench = Bench(Path(folder))
        found = bench.user.get("/v1/openapi.json").json()
        bench.close()
    (Path(__file__).parent / "openapi.json").write_text(json.dumps(found, indent=1, sort_keys=True) + "\n")
