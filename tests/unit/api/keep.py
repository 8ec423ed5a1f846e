"""Generator of the OpenAPI snapshot: `python -m tests.unit.api.keep`."""

import json
import tempfile
from pathlib import Path

from tests.unit.api.bench import Bench

if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        bench = Bench(Path(folder))
        found = bench.user.get("/v1/openapi.json").json()
        bench.close()
    (Path(__file__).parent / "openapi.json").write_text(json.dumps(found, indent=1, sort_keys=True) + "\n")
