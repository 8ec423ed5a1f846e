"""A file is sent while it is written, but its end only after the writer has succeeded."""

import errno
import io
import zipfile
from contextlib import nullcontext
from itertools import islice
from threading import Event
from unittest.mock import Mock

import pytest

from api.rest import spooling
from api.rest.problems import Problem


def test_heartbeats_never_complete_an_archive_whose_writer_fails(monkeypatch):
    monkeypatch.setattr(spooling, "HEARTBEAT_SECONDS", 0)
    monkeypatch.setattr(spooling, "POLL_SECONDS", 0)
    spool = spooling.Spool()
    with zipfile.ZipFile(spool, "w") as archive:
        archive.writestr("job.json", "{}")
    chunks = spool.follow()
    sent = b"".join(islice(chunks, 2 * spool.size))
    assert (len(sent), zipfile.is_zipfile(io.BytesIO(sent))) == (spool.size - spooling.TAIL_BYTES, False)
    spool.outcome.set_exception(Problem(409, "damaged"))
    with pytest.raises(Problem):
        next(chunks)
    spool.close()


def test_a_large_file_is_sent_before_the_grace_period_ends(monkeypatch):
    monkeypatch.setattr(spooling, "GRACE_SECONDS", 60)
    monkeypatch.setattr(spooling, "GRACE_BYTES", 4)
    has_responded = Event()

    def write(spool):
        spool.write(b"12345")
        has_responded.wait(10)

    response = spooling.start_download(write, nullcontext(), "application/zip", {})
    has_responded.set()
    response._spool.close()
    assert "content-length" not in response.headers


def test_a_full_disk_is_reported_and_releases_the_lock(bench, monkeypatch):
    job = bench.submit().json()["id"]
    full = Mock(side_effect=OSError(errno.ENOSPC, "full"))
    monkeypatch.setattr(spooling.tempfile, "TemporaryFile", lambda: Mock(write=full, close=full))
    answer = bench.user.get(f"/v1/jobs/{job}/export")
    assert (answer.status_code, "TMPDIR" in answer.json()["detail"]) == (503, True)
    assert not bench.backend.exporting.locked()
