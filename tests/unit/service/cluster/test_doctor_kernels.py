"""`muster doctor` loads the CPU kernels, on its own machine and on each node."""

import pytest

from service.cluster import inspection
from service.install import doctor
from service.settings import Settings
from tests.support.messages import has_code
from workers.kernels import build, library


def examine_kernels(home):
    return next(finding[1:] for finding in doctor.examine(Settings(home=home)) if finding[0] == "kernels")


def test_a_current_library_passes(tmp_path):
    passed, text = examine_kernels(tmp_path)
    assert (passed, library.select_target() in text) == (True, True)
    assert inspection._inspect_kernels._function() == ""


@pytest.mark.parametrize("content", [None, b"built from other sources"], ids=["missing", "outdated"])
def test_an_unusable_library_fails_with_its_remedy(content, tmp_path, monkeypatch):
    monkeypatch.setattr(build, "LIBRARY_FOLDER", tmp_path)
    library.load_library.cache_clear()
    if content:
        build.locate_library(library.select_target()).write_bytes(content)
    passed, text = examine_kernels(tmp_path)
    assert (passed, has_code(text, "kernels_not_built")) == (False, True)
    assert inspection._inspect_kernels._function() == text
