"""The expected sample ledger of a job with bad steps."""

from workers.numerics import ledger
from workers.numerics.sampling import Sampling


def test_a_new_bad_step_recomputes_only_its_own_chunk(monkeypatch):
    sampling = Sampling(length=7, shards=2, shard_batch=1, seed=84)
    dropped = [(4, 3), (5, 2), (12, 11)]
    in_one_chunk = ledger.expected_ledger(sampling, 12, dropped)
    monkeypatch.setattr(ledger, "STEPS_PER_CHUNK", 4)
    assert ledger.expected_ledger(sampling, 12, dropped[:-1]) != in_one_chunk
    misses = ledger._extend_ledger.cache_info().misses
    assert ledger.expected_ledger(sampling, 12, dropped) == in_one_chunk
    assert ledger._extend_ledger.cache_info().misses == misses + 1
