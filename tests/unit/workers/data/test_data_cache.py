"""The data cache, ragged arrays and mapped permutations."""

import errno
import hashlib
import os
import random
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import numpy as np
import pytest

from tests.support.messages import pattern
from workers.common.errors import ProgramError, StorageError
from workers.data import cache, order
from workers.data.cache import Cache, cached_folder, digest_files
from workers.data.ragged import RaggedArray, RaggedWriter, map_array
from workers.data.user_cache import open_user_cache
from workers.memory.system import measure_mapped_data


@pytest.fixture(autouse=True)
def _empty_cache(tmp_path, monkeypatch):
    monkeypatch.setenv(cache.FOLDER_VARIABLE, str(tmp_path / "cache"))


def fill(folder):
    (folder / "rows").write_bytes(os.urandom(100_000))


def test_key_is_the_content_and_the_options(tmp_path):
    one = tmp_path / "one"
    two = tmp_path / "two"
    one.write_text("abc")
    two.write_text("abc")
    first = cached_folder("rows", [one], {"n": 1}, fill)
    assert cached_folder("rows", [two], {"n": 1}, pytest.fail) == first
    assert cached_folder("rows", [one], {"n": 2}, fill) != first
    one.write_text("abd")
    assert cached_folder("rows", [one], {"n": 1}, fill) != first
    with pytest.raises(ProgramError, match=pattern("data_changed")):
        cached_folder("rows", [one], {}, lambda folder: one.write_text("longer"))


def test_evicting_an_upload_does_not_count_as_a_change_of_its_links(tmp_path, monkeypatch):
    upload = Cache().open("upload", fill)
    (upload.folder / "rows").chmod(0o444)
    os.link(upload.folder / "rows", tmp_path / "rows")

    def write(folder):
        upload.release()
        monkeypatch.setenv(cache.LIMIT_VARIABLE, "0")
        Cache().open("another job", fill).release()

    assert cached_folder("rows", [tmp_path / "rows"], {}, write).exists()
    assert not upload.folder.exists()


def test_digest_is_remembered_until_the_file_changes(tmp_path, monkeypatch):
    monkeypatch.setattr(cache, "MIN_MEMO_BYTES", 0)
    monkeypatch.setattr(cache, "MIN_MEMO_AGE_SECONDS", -1)
    for content in (b"a", b"bc"):
        (tmp_path / "file").write_bytes(content)
        assert digest_files([tmp_path / "file"]) == hashlib.sha256(content).hexdigest()
    monkeypatch.setattr(cache, "_hash_file", pytest.fail)
    assert digest_files([tmp_path / "file"]) == hashlib.sha256(b"bc").hexdigest()


def test_one_user_writes_while_all_report_progress(monkeypatch):
    monkeypatch.setattr(cache, "POLL_SECONDS", 0.002)
    reports = [threading.Event() for _ in range(3)]
    writes = []

    def write(folder):
        writes.append(fill(folder))
        assert all(report.wait(20) for report in reports)

    with ThreadPoolExecutor(3) as pool:
        list(pool.map(lambda report: Cache().open("key", write, lambda _: report.set()).release(), reports))
    assert len(writes) == 1


def test_failed_write_is_not_published():
    def fail(folder):
        fill(folder)
        raise OSError(errno.ENOSPC, "full")

    with pytest.raises(StorageError, match=pattern("data_cache_unwritable")):
        Cache().open("key", fail)
    assert list(Cache().open("key", lambda folder: None).folder.iterdir()) == []


def test_eviction_takes_the_least_recently_used_entry_that_is_not_open(tmp_path, monkeypatch):
    monkeypatch.setenv(cache.LIMIT_VARIABLE, f"{350_000 / 2**30:f}")
    entries = tmp_path / "cache" / "entries"
    Cache().open("open", fill)
    Cache().open("temporary", fill, keep=False).release()
    for key in ("reused", "stale"):
        Cache().open(key, fill).release()
    for age, key in enumerate(("open", "reused", "stale")):
        os.utime(entries / key / "users", (age, age))
    for key in ("reused", "new"):
        Cache().open(key, fill).release()
    assert {path.name for path in entries.iterdir()} == {"open", "reused", "new"}


def test_user_cache_hides_hits_from_the_rng_and_follows_the_code(tmp_path):
    def build():
        random.seed(1)
        return open_user_cache(tmp_path, "rows", [], lambda folder: np.random.rand(), {}), np.random.rand()

    first = build()
    assert build() == first
    (tmp_path / "program.py").write_text("edited = True")
    assert build()[0] != first[0]


def test_programs_of_one_folder_do_not_share_a_user_cache_entry(tmp_path):
    def write_words(folder): ...

    def write_characters(folder): ...

    writers = [write_words, write_characters, partial(write_words), partial(write_characters)]
    folders = [open_user_cache(tmp_path, "rows", [], write, {}) for write in writers]
    assert folders[0] != folders[1]
    assert folders[2] != folders[3]


def test_ragged_rows_round_trip(tmp_path):
    with RaggedWriter(tmp_path / "ids", np.int32) as writer:
        writer.append([1, 2])
        writer.extend([3, 4, 5], [0, 1, 2])
        writer.append([])
    assert [row.tolist() for row in RaggedArray(tmp_path / "ids", np.int32)] == [[1, 2], [], [3], [4, 5], []]


def test_mapped_order_equals_the_permutation_in_memory(monkeypatch):
    monkeypatch.setattr(order, "MIN_MAPPED_SAMPLES", 100)
    expected = np.random.Generator(np.random.Philox(key=np.array([7, 2], np.uint64))).permutation(1001)
    found = order.MappedSampling(1001, 3, 5, 7).get_order(2)
    assert np.array_equal(found, expected)
    assert not found.flags.owndata


@pytest.mark.slow
def test_mapped_pages_are_measured(tmp_path):
    (tmp_path / "rows").write_bytes(bytes(4 << 20))
    before = measure_mapped_data()
    rows = map_array(tmp_path / "rows", np.int64)
    rows.sum()
    assert measure_mapped_data() - before == pytest.approx(4 << 20, rel=0.1)
