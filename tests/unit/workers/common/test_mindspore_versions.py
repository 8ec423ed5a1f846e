"""The warning about an untested MindSpore release."""

from importlib.metadata import version

import pytest

from api.doctor.report import Report
from api.doctor.run import DoctorRequest, run_acceptance
from tests.support.messages import has_code
from workers.common.mindspore_versions import TESTED, describe_untested


def test_the_installed_release_is_the_newest_tested_one():
    assert (version("mindspore"), describe_untested(version("mindspore"))) == (TESTED[-1], ())


@pytest.mark.parametrize("release", ["2.11.0", "2.10.1", "2.10.0rc1", "2.6.0"])
def test_other_releases_get_a_warning(release):
    (warning,) = describe_untested(release)
    assert has_code(warning, "note_untested_mindspore", version=release)


@pytest.mark.slow
def test_the_doctor_reports_an_untested_release(tmp_path, monkeypatch):
    (tmp_path / "mindspore-2.11.0.dist-info").mkdir()
    (tmp_path / "mindspore-2.11.0.dist-info" / "METADATA").write_text("Name: mindspore\nVersion: 2.11.0\n")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    run_acceptance(DoctorRequest("cpu", tmp_path, checks=()), report := Report("cpu"), lambda result: None)
    assert report.has_passed
    assert describe_untested("2.11.0")[0] in report.describe_verdict()
