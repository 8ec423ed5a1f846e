"""The limits of docs/reference/limits.md: a job at a limit fits the real messages, and one beyond it is refused."""

import resource
import sys

import numpy as np
import pytest

from service.admission.sizing import check_layout_request, check_replica_size
from tests.support.builders import spec
from tests.support.messages import has_code
from tests.unit.workers.collectives.test_collectives import members, together
from workers.collectives.group import MAX_HEADER_BYTES, Outgoing
from workers.common.errors import PeerLost, ProgramError, UnfitNode
from workers.common.jobfolder.aliases import AliasError, resolve_aliases
from workers.common.messages.reason import Reason
from workers.common.spec.coercion import MAX_NUMBER, MAX_RANKS
from workers.common.spec.model import Layout
from workers.common.wire.fingerprints import Fingerprint, FingerprintSchema, RankAssignment, pack_digests
from workers.common.wire.headers import Header, MicroBatchRecord
from workers.common.wire.protocol import MAX_FRAME, Member, Plan, encode
from workers.numerics.grid import distances
from workers.numerics.records import pack_records
from workers.numerics.state import State, ids_digest
from workers.rank.membership import weights_hash

LARGEST = MAX_NUMBER - 1
IPV6_ADDRESS = ":".join(["ffff"] * 8) + ":65535"


def test_the_plan_of_a_layout_change_of_the_largest_job_fits_a_frame():
    ranks = (Member(MAX_RANKS - 1, LARGEST, IPV6_ADDRESS, MAX_RANKS - 1, MAX_RANKS),) * MAX_RANKS
    plan = Plan("j" * 40, LARGEST, LARGEST, ranks, "f" * 64, None, (LARGEST,) * MAX_RANKS, givers=ranks)
    assert len(encode(plan)) <= MAX_FRAME


@pytest.mark.parametrize(
    ("ranks", "micro_batches", "metric_count"), [(2, MAX_RANKS, 4), (MAX_RANKS, MAX_RANKS, 4), (1024, 1024, 400)]
)
def test_the_records_of_a_whole_step_fit_a_message(ranks, micro_batches, metric_count):
    """With hot standbys or pipeline stages, the headers of one message may have all records."""
    headers_per_message = distances(ranks)[-1][0]
    metrics = {f"metric_{index:013}": (0.1, 0.1) for index in range(metric_count)}
    record = MicroBatchRecord(MAX_RANKS - 1, 32_767, 0.1, 0.1, ids_digest(np.arange(1)), metrics, LARGEST)
    records = pack_records([record] * (micro_batches // headers_per_message))
    header = Header(LARGEST, LARGEST, LARGEST, True, b"", records, LARGEST, contribution=sys.maxsize)
    assert len(encode([header] * headers_per_message)) <= MAX_HEADER_BYTES


def test_the_fingerprint_of_the_largest_job_fits_a_frame():
    digests = pack_digests([1]) * MAX_RANKS
    ranks = (RankAssignment(LARGEST, MAX_RANKS, MAX_RANKS, MAX_RANKS),) * MAX_RANKS
    fingerprint = Fingerprint(sys.maxsize, digests, b"", digests, FingerprintSchema(LARGEST, (), ranks, (), None))
    assert len(fingerprint.to_text()) <= MAX_FRAME / 4  # the rest is for the names of the tensors


def test_a_replica_may_not_exceed_the_largest_job():
    assert check_replica_size(Layout(tensor=64, stages=1024)) is None
    job = spec(ranks={}, shards=2)
    refusal = check_layout_request("job", job, Layout(tensor=64, stages=1024, optimizer=2), None)
    assert has_code(refusal, "replica_too_large", count=2 * MAX_RANKS, most=MAX_RANKS)
    layout = spec(ranks={"initial": 1024}, shards=1024, layout={"tensor": 128, "stages": 1024}).layout
    assert check_replica_size(layout), "this is the only error: none recommends more ranks than a job may have"


def test_too_many_micro_batches_are_reported_for_the_field_that_the_user_has_set():
    assert resolve_aliases({"global_batch_size": 2 * MAX_RANKS, "micro_batch_size": 2})["shards"] == MAX_RANKS
    with pytest.raises(AliasError) as raised:
        resolve_aliases({"global_batch_size": MAX_RANKS + 1, "micro_batch_size": 1})
    assert raised.value.field == "global_batch_size"
    assert has_code(raised.value.problem, "batch_too_many_micro_batches", most=MAX_RANKS)


@pytest.mark.parametrize("excess", [0, 1])
def test_the_sender_refuses_a_message_that_its_peer_could_not_read(excess):
    def act(rank, group):
        if group.rank == 0:
            return group.exchange({1: Outgoing(bytes(MAX_HEADER_BYTES + excess))}, {})
        return len(group.exchange({}, {0: ()})[0].header)

    with members(2) as ranks:
        sender, receiver = together(ranks, act)
    if excess:
        assert isinstance(sender, ProgramError)
        assert has_code(Reason.from_error(sender), "message_too_large", size=MAX_HEADER_BYTES + 1)
        assert isinstance(receiver, PeerLost)
    else:
        assert receiver == MAX_HEADER_BYTES


def test_too_many_weights_are_refused_before_training_and_not_by_the_final_hash(monkeypatch):
    arrays = {f"layers.{index}.weight": np.zeros(1, np.float32) for index in range(10)}
    size = len(encode([(name, "float32", (1,)) for name in arrays]))
    state = State(arrays, tuple(arrays))
    monkeypatch.setattr(weights_hash, "MAX_HEADER_BYTES", size)
    weights_hash.check_weight_count(state)
    monkeypatch.setattr(weights_hash, "MAX_HEADER_BYTES", size - 1)
    with pytest.raises(ProgramError) as raised:
        weights_hash.check_weight_count(state)
    assert has_code(Reason.from_error(raised.value), "too_many_weights", count=10)


@pytest.mark.parametrize(
    ("limits", "changed"), [((1024, 9000), [(1028, 9000)]), ((1024, 1025), [(1025, 1025)]), ((2000, 9000), [])]
)
def test_a_rank_raises_its_open_file_limit(monkeypatch, limits, changed):
    calls = set()
    monkeypatch.setattr(resource, "getrlimit", lambda kind: limits)
    monkeypatch.setattr(resource, "setrlimit", lambda kind, new: calls.add(new))
    with members(2) as ranks:
        assert together(ranks, lambda rank, group: group.size) == [2, 2]
    assert [*calls] == changed


def test_a_hard_open_file_limit_that_is_too_low_is_named(monkeypatch):
    monkeypatch.setattr(resource, "getrlimit", lambda kind: (100, 100))
    with members(2) as ranks:
        error, _ = together(ranks, lambda rank, group: None)
    assert isinstance(error, UnfitNode)
    assert has_code(Reason.from_error(error), "open_file_limit", limit=100)
