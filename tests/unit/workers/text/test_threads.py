"""Tokenization gives the same cache files and errors on any number of cores, and leaves no thread behind."""

import os
import subprocess
import sys
import threading

import pytest
from tokenizers import Tokenizer, models, normalizers

from service.settings import ROOT
from tests.support.messages import pattern
from tests.unit.workers.text.conftest import chat, write_records
from workers.common.errors import ProgramError
from workers.text import dataset, threads, tokenizer


@pytest.fixture(autouse=True)
def small_batches(monkeypatch):
    monkeypatch.setattr(threads, "BATCH_CHARACTERS", 100)
    monkeypatch.setattr(tokenizer, "SEGMENT_CHARACTERS", 17)


@pytest.mark.slow
def test_the_cache_files_do_not_depend_on_the_core_count(model, tmp_path, monkeypatch):
    (text := tmp_path / "a.txt").write_text("".join(f"you say {number} 你好\n" for number in range(50)))
    # Warned about after and before tokenization.
    truncated = chat("a", "b" * 99)
    unanswered = chat("a", "b", "c")
    plain = [{"text": "yes " * number} for number in range(1, 20)]
    records = write_records(tmp_path, truncated, unanswered, {"input_ids": [1, 2]}, *plain)
    caches = []
    for cores in (1, 2, 7):
        monkeypatch.setenv("MUSTER_DATA_CACHE", str(cache := tmp_path / str(cores)))
        monkeypatch.setattr(dataset, "count_cores", lambda cores=cores: cores)
        dataset.load_dataset([records, text], model, dataset.TextOptions(40, validation=0.1))
        caches.append({path.relative_to(cache): path.read_bytes() for path in cache.glob("entries/*/data/*")})
    assert caches[0] == caches[1] == caches[2] != {}


def test_the_first_invalid_record_is_reported(model, tmp_path, monkeypatch):
    monkeypatch.setattr(dataset, "count_cores", lambda: 4)
    path = write_records(tmp_path, {"text": "you"}, {"title": "a"})
    with pytest.raises(ProgramError, match=pattern("text_token_id")):
        dataset.load_dataset([path], model, dataset.TextOptions(8, vocab_size=5))
    assert not [thread for thread in threading.enumerate() if thread.name.startswith("tokenizer")]


def test_tasks_run_concurrently_with_bounded_look_ahead():
    barrier = threading.Barrier(3, timeout=30)
    tasks = iter(range(30))
    with threads.open_pool(3) as pool:
        results = pool.chain((100, map(lambda x: (x, barrier.wait())[0], [task])) for task in tasks)  # noqa: C417
        assert [next(results) for _ in range(3)] == [0, 1, 2]
    assert next(tasks) == 9


def test_text_after_segments_without_tokens_starts_the_document(tmp_path):
    reference = Tokenizer(models.BPE({"▁": 0, "a": 1, "\n": 2}, []))
    reference.normalizer = normalizers.Sequence([normalizers.Replace("x", ""), normalizers.Prepend("▁")])
    reference.save(str(tmp_path / "tokenizer.json"))
    with threads.open_pool(2) as pool:
        assert [*tokenizer.Tokenizer(tmp_path).encode_text(["x" * 17 + "a"], pool)] == [[], [0, 1]]


@pytest.mark.slow
def test_a_rank_can_fork_and_use_the_library_after_tokenizing(model, tmp_path):
    (path := tmp_path / "a.txt").write_text("you say yes\n" * 20_000)
    code = f"""
import os, signal, pathlib, tokenizers
from workers.text import dataset
dataset.count_cores = lambda: 2
dataset.load_dataset([pathlib.Path("{path}")], pathlib.Path("{model}"), dataset.TextOptions(8))
if os.fork():
    raise SystemExit(os.wait()[1] != 0)
signal.alarm(10)  # an inherited pool has no threads, and would hang
tokenizers.Tokenizer.from_file("{model}/tokenizer.json").encode_batch(["a"] * 99)
assert len(os.listdir("/proc/self/task")) > 1, "the program's setting was not restored"
"""
    subprocess.run([sys.executable, "-c", code], cwd=ROOT, env=os.environ | {"TOKENIZERS_PARALLELISM": "1"}, check=True)
