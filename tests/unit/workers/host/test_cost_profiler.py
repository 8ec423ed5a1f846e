"""Background cost profiling and link measurement on a host, including caching and errors."""

import os
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import msgspec
import psutil
import pytest

from service.control.effects import work_of
from tests.support.builders import job
from tests.support.eventually import eventually
from tests.support.fakes.world import SURVEY
from workers.collectives import timing
from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason, kind_of
from workers.common.profiler_process import TOO_LARGE, measure, refuse_too_large
from workers.common.storage.backends import open_storage
from workers.common.storage.checkpoints.lineage import survey_key
from workers.common.wire.costs import Link, Survey
from workers.common.wire.protocol import Measure, Member, Plan
from workers.host.cost_profiler import CostProfiler


class End:
    """A host and its reports."""

    def __init__(self, storage: Path, number: int) -> None:
        work = msgspec.structs.replace(work_of(job(), number, str(storage)), listen="127.0.0.1")
        self.results: list[Survey | str] = []
        self.surveying = CostProfiler(work, lambda: (work, {}, "/nowhere/python"), self.results.append)
        self.member = Member(number - 1, number, self.surveying.listen(), 0, 0)


@pytest.fixture
def ends(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[End, End]]:
    """Create two hosts that measure the link with a small payload. One of them has a cost profile."""
    monkeypatch.setattr(timing, "LOAD_BYTES", 1 << 16)
    open_storage(str(tmp_path)).put(survey_key("j1"), msgspec.json.encode(SURVEY))
    found = End(tmp_path, 1), End(tmp_path, 2)
    yield found
    for end in found:
        assert end.surveying._listener is not None
        end.surveying._listener.socket.close()


def pair(*ends: End) -> Measure:
    return Measure(1, 1, Plan("j1", 1, 1, tuple(end.member for end in ends), "ab" * 32, None))


def test_link_measurement_is_stored_with_the_cost_profile(ends: tuple[End, End], tmp_path: Path) -> None:
    one, other = ends
    one.surveying.begin(Measure(1, 1))
    eventually(lambda: one.results == [SURVEY], 10)
    eventually(lambda: not one.surveying._busy.locked())
    for end in ends:
        end.surveying.begin(pair(*ends))
    found = eventually(lambda: one.results[1:], 20)[0]
    assert isinstance(found, Survey)
    assert isinstance(found.link, Link)
    assert found.link.speed > 0
    assert msgspec.structs.replace(found, link=None) == SURVEY
    stored = open_storage(str(tmp_path)).read(survey_key("j1"))
    assert msgspec.json.decode(stored or b"", type=Survey) == found
    assert other.results == [], "it has measured no cells"
    eventually(lambda: not any(end.surveying._busy.locked() for end in ends))
    one.surveying.begin(pair(*ends))
    assert not one.surveying._busy.locked(), "that is done"


def test_profile_is_kept_despite_a_storage_error(tmp_path: Path) -> None:
    """Profiling takes minutes, and the host would not repeat it."""
    python = tmp_path / "python"
    storage = tmp_path / "storage"
    (tmp_path / "found").write_bytes(msgspec.json.encode(SURVEY))
    python.write_text(f"#!/bin/sh\ntouch {storage}\ncat {tmp_path}/found\n")
    python.chmod(0o755)
    work = work_of(job(), 1, str(storage))
    profiles = list[Survey | str]()
    CostProfiler(work, lambda: (work, os.environ, str(python)), profiles.append).begin(Measure(1, 1))
    assert eventually(lambda: profiles) == [SURVEY]


def test_cost_profile_of_an_earlier_release_is_readable() -> None:
    found = msgspec.json.decode(msgspec.json.encode(SURVEY).replace(b',"link":null', b""), type=Survey)
    assert found == SURVEY


def test_network_too_large_to_profile_is_refused_with_a_remedy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    memory = SimpleNamespace(available=1000)
    monkeypatch.setattr(psutil, "virtual_memory", lambda: memory)
    refuse_too_large(500)
    with pytest.raises(ProgramError, match=r"layout\.tensor") as raised:
        refuse_too_large(501)
    assert kind_of(Reason.from_error(raised.value)) == "refused_too_large"
    killed = tmp_path / "python"
    killed.write_text("#!/bin/sh\nkill -9 $$\n")
    killed.chmod(0o755)
    assert measure(str(killed), (), os.environ) == TOO_LARGE, "the kernel had no memory for it"
