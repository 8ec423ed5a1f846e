"""The service's processes do not load libraries that they do not use, since an idle service keeps them in memory."""

import subprocess
import sys

import pytest

from service.settings import ROOT

UNUSED = {
    "supervisor": {"sqlalchemy", "numpy"},
    "tracker": {"fastapi"},
    "api": {"ray"},
    "controller": {"rich", "pygments", "aiohttp", "grpc", "mindspore", "mlflow", "boto3", "pyarrow", "scipy"},
}
"""Each component must also avoid the libraries of those after it, so that one process can check all."""
SCRIPT = """
import sys
from service.__main__ import import_component

for part in sys.argv[1:]:
    import_component(part, ())
    print(*sys.modules)
import rich
"""


@pytest.mark.slow
def test_components_import_no_unused_library():
    lines = subprocess.check_output([sys.executable, "-c", SCRIPT, *UNUSED], cwd=ROOT, text=True).splitlines()
    for number, (part, line) in enumerate(zip(UNUSED, lines, strict=True)):
        unused = set().union(*list(UNUSED.values())[number:])
        assert unused.intersection(line.split()) == set(), part
