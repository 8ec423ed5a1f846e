"""NPU selection and its errors, tested with fake devices."""

from dataclasses import dataclass, field
from pathlib import Path

import mindspore as ms
import pytest

from service.settings import ROOT
from tests.fork_servers import SERVERS
from tests.messages import pattern
from workers.compute.device.npu import Ascend, cann_version, choose_npu, compiler_fault
from workers.errors import ProgramError
from workers.local import run_local
from workers.local_spec import LocalFailed, read_spec

pytestmark = pytest.mark.mindspore
TINY = ROOT / "tests" / "programs" / "tiny"


@dataclass
class Fakes:
    """A fake of the given number of NPUs."""

    there: int
    chosen: list[str] = field(default_factory=list)

    def count(self) -> int:
        return self.there

    def choose(self) -> None:
        self.chosen.append("first")

    def name(self) -> str:
        return "Ascend910B3"


def test_numeric_class_includes_chip_and_cann_version(tmp_path: Path) -> None:
    (tmp_path / "compiler").mkdir()
    (tmp_path / "compiler" / "version.info").write_text("timestamp=1\nVersion=8.5.0\n")
    fakes = Fakes(1)
    assert choose_npu(fakes, {"ASCEND_HOME_PATH": str(tmp_path)}) == {"device": "NPU Ascend910B3", "cann": "8.5.0"}
    assert fakes.chosen == ["first"]


def test_cann_version_is_read_from_the_install_record(tmp_path: Path) -> None:
    assert cann_version(tmp_path) == "unknown"
    (tmp_path / "aarch64-linux").mkdir()
    noted = "package_name=Ascend-cann-toolkit\nversion=9.0.0\ninnerversion=V100R001\n"
    (tmp_path / "aarch64-linux" / "ascend_toolkit_install.info").write_text(noted)
    assert cann_version(tmp_path) == "9.0.0"


def test_npu_enumeration_failure_is_reported_with_a_remedy(monkeypatch: pytest.MonkeyPatch) -> None:
    def count() -> int:
        raise RuntimeError("rtGetDeviceCount failed")

    monkeypatch.setattr(ms.device_context.ascend, "is_available", lambda: True)
    monkeypatch.setattr(ms.device_context.ascend, "device_count", count)
    with pytest.raises(ProgramError, match=pattern("refused_uncounted_npus", why="rtGetDeviceCount failed")):
        Ascend().count()


def test_compiler_import_failure_is_reported() -> None:
    assert compiler_fault("json") == ""
    assert compiler_fault("nothing_of_that_name") == "ModuleNotFoundError: No module named 'nothing_of_that_name'"


def test_rank_with_unexpected_visible_npus_is_refused() -> None:
    fakes = Fakes(8)
    with pytest.raises(ProgramError, match="MindSpore sees 8: ASCEND_RT_VISIBLE_DEVICES is None; let Ray set it"):
        choose_npu(fakes, {})
    assert fakes.chosen == []


def test_npu_job_without_a_device_is_refused_with_a_remedy(tmp_path: Path) -> None:
    spec = read_spec(TINY) | {"resources": {"npu": 1}}
    with pytest.raises(LocalFailed, match=pattern("refused_no_npu")):
        run_local(spec, TINY, 1, tmp_path, servers=SERVERS)
