"""Flat buffer layout, regroup rules, training state, sample ledger, outbox, host channel and data loader."""

import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.support.messages import pattern
from workers.common.errors import DivergenceError, ProgramError, WireError
from workers.common.wire.frames import LENGTH, read_frame, send_frame, unpack
from workers.common.wire.headers import Header
from workers.common.wire.protocol import MAX_FRAME, Cadence, Member, Plan, Restore, SaveCommand, Work, decode, encode
from workers.common.wire.reports import RankReport, Record
from workers.data.feed import Feed, to_aligned
from workers.host.outbox import MAX_BATCH_RECORDS, Outbox
from workers.numerics.flat_buffer import LINE, lay_out, slices
from workers.numerics.state import EMPTY, State, ids_digest, pack_sample_ids, sha256_of
from workers.program import Context, Evaluation, Program
from workers.rank.host_channel import HostChannel
from workers.rank.membership.regroup import (
    Continue,
    LeaveFor,
    aborts_generation,
    count_committed_steps,
    decide_next_action,
    find_start,
)
from workers.rank_hooks import RankHooks


@given(st.lists(st.lists(st.integers(1, 9), max_size=3), min_size=1, max_size=9))
def test_every_tensor_is_cache_line_aligned(shapes: list[list[int]]) -> None:
    layout = lay_out([(str(index), "gradient", tuple(shape)) for index, shape in enumerate(shapes)])
    assert all(slot.begin % LINE == 0 for slot in layout.slots)
    for left, right in pairwise(layout.slots):
        assert left.end <= right.begin
    assert layout.empty().ctypes.data % 64 == 0


@given(st.integers(1, 5000), st.integers(1, 9))
def test_aligned_slices_cover_the_vector(size: int, ranks: int) -> None:
    cut = slices(size, ranks)
    assert len(cut) == ranks
    assert cut[0][0] == 0
    assert cut[-1][1] == size
    assert all((a[1] == b[0] and b[0] % LINE == 0) or b[0] == size for a, b in pairwise(cut))


def header(**changes: Any) -> Header:
    plain = Header(4, 4, 1, False, b"d", ())
    return msgspec.structs.replace(plain, **changes)


def test_plan_superseded() -> None:
    """Ranks switch to a plan only when all hold it, and never to a superseded one."""
    assert decide_next_action(1, [header(plan=2), header(plan=2)]) == LeaveFor(2)
    assert decide_next_action(1, [header(plan=2), header(plan=1)]) == Continue(save=False)
    assert decide_next_action(1, [header(plan=2), header(plan=3)]) == Continue(save=False), (
        "a superseded plan is not left for"
    )
    assert decide_next_action(1, [header(flag=True), header()]) == Continue(save=True)


def test_a_step_is_committed_when_the_last_has_applied_it() -> None:
    assert count_committed_steps([header(applied=5), header(applied=4)]) == 4


def test_highest_step_wins_and_conflicting_states_fail_the_job() -> None:
    start = find_start([header(applied=4), header(applied=5, state=b"x"), header(applied=5, state=b"x")])
    assert (start.step, start.sources, start.receivers) == (5, (1, 2), (0,))
    with pytest.raises(DivergenceError, match="rank 1"):
        find_start([header(applied=5, state=b"x"), header(applied=5, state=b"y")])
    with pytest.raises(DivergenceError, match=pattern("refused_holders")):
        find_start([header(applied=-1), header(applied=-1)])


def planned(generation: int, *hosts: int, leaving: tuple[int, ...] = ()) -> Plan:
    members = tuple(Member(rank, host, "", 0, 1) for rank, host in enumerate(hosts))
    return Plan("j", generation, 1, members, "", None, leaving)


def test_newer_plan_interrupts_a_wait_for_a_lost_member() -> None:
    now = planned(3, 1, 2, 3)
    assert not aborts_generation(now, True, now)
    assert not aborts_generation(now, False, planned(2, 1)), "an older plan ends nothing"
    assert not aborts_generation(now, True, planned(4, 1, 2, 3, 4)), "a growth waits for an agreed step"
    assert not aborts_generation(now, True, planned(4, 1, 2, leaving=(3,))), "so does a shrink"
    assert aborts_generation(now, True, planned(4, 1, 2)), "a lost member comes to no agreed step"
    assert aborts_generation(now, False, planned(4, 1, 2, 3, 4)), "who only forms has no step to end"


def state() -> State:
    return State({"a": np.zeros(3, np.float32), "b": np.ones((2, 2), np.int32)}, ("a",))


def test_a_state_is_written_in_place_or_not_at_all() -> None:
    mine = state()
    kept = mine.arrays["a"]
    mine.write({"a": np.full(3, 2, np.float32), "b": np.full((2, 2), 3, np.int32)})
    assert kept is mine.arrays["a"]
    assert kept.tolist() == [2, 2, 2]
    for wrong in (
        {"a": kept},
        {"a": kept, "b": np.ones((2, 2), np.int64)},
        {"a": np.zeros(4, np.float32), "b": np.ones((2, 2), np.int32)},
    ):
        with pytest.raises(DivergenceError):
            mine.write(wrong)


def test_ledger_depends_on_the_samples_and_their_order() -> None:
    def fed(*steps: list[bytes]) -> bytes:
        mine = state()
        for step in steps:
            mine.feed(pack_sample_ids(step), ends_epoch=False)
        return mine.ledger

    one = [b"x"]
    two = [b"y"]
    assert len({fed(one, two), fed(two, one), fed(one), fed(one + two), EMPTY}) == 5


def test_epoch_ledger_is_reported_and_reset() -> None:
    mine = state()
    assert mine.feed(b"x", ends_epoch=False) is None
    first = mine.feed(b"y", ends_epoch=True)
    assert mine.epoch_ledger == EMPTY
    mine.feed(b"x", ends_epoch=False)
    assert mine.feed(b"y", ends_epoch=True) == first


def test_the_weights_hash_depends_on_name_type_shape_and_bytes() -> None:
    base = np.arange(4, dtype=np.float32)
    tensors: list[dict[str, np.ndarray[Any, Any]]] = [
        {"a": base},
        {"b": base},
        {"a": base.astype(np.float64)},
        {"a": base.reshape(2, 2)},
        {"a": base + 1},
        {"a": base.view(np.int32)},
        {"a": base, "b": base},
    ]
    assert len({sha256_of(item) for item in tensors}) == len(tensors)
    assert sha256_of({"a": base, "b": base + 1}) == sha256_of({"b": base + 1, "a": base})


def test_id_digest_uses_little_endian_encoding() -> None:
    assert ids_digest(np.array([1, 2])) == ids_digest(np.array([1, 2], dtype=">i8").astype(np.int64))


def records(*steps: int) -> tuple[Record, ...]:
    return tuple(Record("metric", 1, step, "loss", 0.5) for step in steps)


def test_an_outbox_loses_nothing_and_repeats_until_acknowledged() -> None:
    box = Outbox()
    box.add(records(1, 2, 3))
    first = box.after(0)
    assert (first.last, first.records) == (3, records(1, 2, 3))
    assert box.after(0) == first
    box.add(records(4))
    assert box.after(2).records == records(3, 4)
    assert box.after(4) == msgspec.structs.replace(first, last=4, records=())
    assert len(box) == 0
    box.add(records(5))
    assert (box.after(4).last, box.after(4).records) == (5, records(5))


def test_outbox_returns_bounded_batches() -> None:
    box = Outbox()
    box.add(records(*range(MAX_BATCH_RECORDS + 10)))
    first = box.after(0)
    assert len(first.records) == MAX_BATCH_RECORDS
    assert len(box.after(first.last).records) == 10


def work() -> Work:
    return Work(
        job="j",
        host=1,
        code="code",
        entry="p:b",
        params={},
        seed=1,
        shards=2,
        shard_batch=2,
        steps=3,
        epochs=None,
        threads=1,
        checkpoint=Cadence(0, 0),
        evaluate_every=0,
        pace_seconds=0.0,
        storage="s",
        listen="127.0.0.1",
        environment={},
    )


@contextmanager
def channel() -> Iterator[tuple[HostChannel, socket.socket, threading.Event]]:
    """A rank's channel and the host's end of it; when that is closed, the rank must notice."""
    mine, theirs = socket.socketpair()
    gone = threading.Event()
    with theirs:
        with mine:
            made = HostChannel(theirs, host_gone=gone.set)
            send_frame(mine, encode(work()))
            assert made.take_work() == work()
            yield made, mine, gone
        assert gone.wait(5), "a rank notices that its host is gone"


def test_records_are_sent_before_the_report_that_depends_on_them() -> None:
    with channel() as (made, mine, _):
        made.record(*records(1, 2))
        made.update_report(state="training", step=2)
        frames = [read_frame(mine), read_frame(mine)]
    assert unpack(frames[0] or b"") == records(1, 2)
    sent = unpack(frames[1] or b"")
    assert isinstance(sent, RankReport)
    assert (sent.state, sent.step) == ("training", 2)


def test_the_newest_plan_is_kept() -> None:
    with channel() as (made, mine, _):
        plan = Plan("j", 2, 1, (Member(0, 1, "a", 0, 2),), "ab", Restore(0))
        send_frame(mine, encode(plan))
        assert made.wait_plan(1) == plan
        send_frame(mine, encode(msgspec.structs.replace(plan, generation=1)))
        send_frame(mine, encode(SaveCommand(2, 1, 7)))
        send_frame(mine, encode(msgspec.structs.replace(plan, generation=3)))
        assert made.wait_plan(2).generation == 3
        assert made.wanted_save == 7


def test_a_frame_above_the_bound_is_refused() -> None:
    mine, theirs = socket.socketpair()
    with mine, theirs:
        mine.sendall(LENGTH.pack(MAX_FRAME + 1))
        with pytest.raises(WireError, match="exceeds the limit"):
            read_frame(theirs)
        with pytest.raises(WireError, match="unknown kind"):
            unpack(b"Xabc")
        with pytest.raises(msgspec.ValidationError):
            decode(Work, encode({"job": 5}))


def program(dataset: Any, **changes: Any) -> Program:
    return replace(Program(None, lambda parameters: None, dataset), **changes)


def feed(dataset: Any, **changes: Any) -> Feed:
    return Feed(dataset, program(dataset, **changes), seed=5)


@pytest.mark.parametrize("part", ["loss", "on_gradients"])
@pytest.mark.mindspore
def test_a_lambda_that_would_be_compiled_is_refused(part: str) -> None:
    from workers.compute.loading.building import refuse_lambdas  # imports MindSpore

    refuse_lambdas(program((), **{part: max}))
    with pytest.raises(ProgramError, match=f"{part} is a lambda"):
        refuse_lambdas(program((), **{part: lambda *values: values}))
    with pytest.raises(ProgramError, match="evaluate's sums is a lambda"):
        refuse_lambdas(program((), evaluate=Evaluation((), (), lambda outputs: outputs)))


def test_batches_are_aligned_and_hold_what_was_asked_for() -> None:
    x = np.arange(40, dtype=np.float32).reshape(10, 4)
    y = np.arange(10)
    fed = feed((x, y)).fetch(np.array([7, 2]), 0)
    assert fed.ids.tolist() == [7, 2]
    assert np.array_equal(fed.arrays[0], x[[7, 2]])
    assert fed.arrays[1].tolist() == [7, 2]
    assert all(array.ctypes.data % 64 == 0 for array in fed.arrays)
    odd = np.frombuffer(bytearray(68), dtype=np.float32)[1:]
    assert to_aligned(odd).ctypes.data % 64 == 0


def test_a_transform_draws_by_seed_epoch_and_index_alone() -> None:
    def jitter(item: Any, rng: np.random.Generator) -> Any:
        return (np.float32(item[0] + rng.random()),)

    x = np.zeros(10, np.float32)
    one = feed((x,), transform=jitter)
    alone = one.fetch(np.array([4]), 2).arrays[0][0]
    assert one.fetch(np.array([1, 4, 5]), 2).arrays[0][1] == alone
    assert one.fetch(np.array([4]), 3).arrays[0][0] != alone


def test_invalid_datasets_are_refused_with_a_message() -> None:
    for dataset, words in (
        ({"a": 1}, pattern("refused_dataset", what=pattern("dataset_dict"))),
        (5, pattern("refused_dataset", what=pattern("dataset_type", type="int"))),
        (SimpleNamespace(dataset=[1]), pattern("dataset_loader")),
        ((np.zeros(3), np.zeros(4)), pattern("refused_lengths")),
        (np.zeros((0, 3)), "empty"),
    ):
        with pytest.raises(ProgramError, match=words):
            feed(dataset)


def test_a_collate_that_loses_samples_is_refused() -> None:
    with pytest.raises(ProgramError, match=pattern("refused_collated", found=1, wanted=2)):
        feed([1, 2, 3], collate=lambda items: (np.array(items[:1]),)).fetch(np.array([0, 1]), 0)


@pytest.mark.parametrize("name", ["", "grad_norm/" + "layer." * 20, "a\nb", "a\0b"])
def test_invalid_metric_is_refused_by_name(name: str) -> None:
    with pytest.raises(ProgramError, match=pattern("refused_metric")):
        Context(0, {}, Path()).metric(name, 1.0)
    with pytest.raises(ProgramError, match=pattern("refused_metric")):
        Evaluation((), (name,), lambda: None)


def test_metrics_from_build_go_to_the_first_micro_batch() -> None:
    context = Context(0, {}, Path(), hooks := RankHooks())
    context.metric("rows", 600)
    hooks.build_metrics = hooks.take_metrics()
    context.metric("mean", 1)
    assert hooks.take_metrics() == {"mean": (1.0, 1.0)}
    assert hooks.take_metrics(is_first=True) == {"rows": (600.0, 1.0)}
