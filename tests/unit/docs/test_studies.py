"""Every study imports, and the decision pages cite exactly the studies that exist."""

import re
import subprocess
import sys

import pytest

from service.settings import ROOT

FILES = [file for file in (ROOT / "benchmarks" / "studies").glob("*.py") if '"__main__"' in file.read_text("utf-8")]
FILES += (ROOT / "benchmarks" / "studies").glob("*/__main__.py")
MODULES = [".".join(file.relative_to(ROOT).with_suffix("").parts) for file in FILES]


def test_the_decision_pages_give_the_command_of_each_study():
    text = "".join(page.read_text("utf-8") for page in (ROOT / "docs" / "decisions").glob("*.md"))
    cited = set(re.findall(r"python -m (benchmarks\.studies\.[a-z_]+)", text))
    assert cited
    assert cited == {module.removesuffix(".__main__") for module in MODULES}


@pytest.mark.slow
def test_every_study_imports():
    """In a child process, because a study may set environment variables."""
    subprocess.run([sys.executable, "-c", f"import {', '.join(MODULES)}"], cwd=ROOT, check=True)
