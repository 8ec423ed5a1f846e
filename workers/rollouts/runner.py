"""A step's samples: which ranks decode each rollout batch, and how its completions become micro-batches.

A data-parallel replica decodes every rollout batch that has one of its samples, so any assignment of micro-batches is
correct. The ranks of a weight sharding group divide those batches, and exchange the completions.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial

import msgspec
import numpy as np

from workers.collectives.group import Group, Outgoing
from workers.common.wire.activity import Activity, ActivityPage
from workers.compute.blocks.executor import BlockExecutor
from workers.compute.engine.passes import Fetch
from workers.compute.engine.step import Step
from workers.compute.internals.thread_pools import MAX_THREADS, set_blas_threads
from workers.data.feed import to_aligned
from workers.data.rollouts import Completion, Rollouts
from workers.numerics.state import Array
from workers.rollouts.decoding import Assessment, DecodedBatch, Round, decode_batch, select_prompts
from workers.rollouts.passes import PolicyRunner, holding_weights
from workers.rollouts.timing import RolloutTimer

PackedCompletion = tuple[bytes, bytes, bytes, bool]


class RolloutRunner:
    """The rollouts of one rank in one generation. All ranks of a data-parallel replica must make the same calls."""

    def __init__(
        self,
        engine: Step,
        rollouts: Rollouts,
        group: Group,
        weight_group: Sequence[int],
        page: ActivityPage,
        threads: int,
    ) -> None:
        assert isinstance(engine.executor, BlockExecutor), "graph mode refuses the recipe's loss"
        self._engine = engine
        self._executor = engine.executor
        self._rollouts = rollouts
        self._group = group
        self._weight_group = weight_group
        self._page = page
        self._threads = min(threads, MAX_THREADS)
        self._decoded: dict[int, DecodedBatch | None] = {}
        """The replica's batches of the present step, by number. Those of other weight shards are None."""
        self.assessment: Assessment | None = None
        self._own = range(0)
        """The replica's micro-batches. An audit also loads those of another."""
        self.timer = self._create_timer()
        """The times of the present step, without those of audits and evaluations."""

    def list_prompts(self, step: int) -> Round:
        """Return the prompts of the step with this index."""
        size = self._rollouts.group_size
        return Round(step, (self._engine.sampling.list_step_ids(step)[::size] // size).tolist())

    def begin_step(self, step: int, micro_batches: tuple[int, int]) -> dict[int, DecodedBatch]:
        """Decode for the replica's micro-batches, and return the batches that this rank has."""
        self.assessment = None
        self._own = range(*micro_batches)
        self.timer = self._create_timer()
        self._decoded = self.decode(self.list_prompts(step), self._list_batches(step, self._own), self.timer)
        return {number: batch for number, batch in self._decoded.items() if batch is not None}

    def load(self, step: int, micro_batches: tuple[int, int]) -> Fetch:
        """Return a function that fetches these micro-batches' columns. Missing completions are decoded first."""
        assert self.assessment is not None
        assert self.assessment.step == step, "only the present step has rewards"
        numbers = self._list_batches(step, range(*micro_batches))
        if missing := [number for number in numbers if number not in self._decoded]:
            self._decoded |= self.decode(self.list_prompts(step), missing)
        size = len(self._weight_group)
        needs = [set(self._list_batches(step, range(*micro_batches)[index::size])) for index in range(size)]
        completions: dict[int, Completion] = {}
        for number in numbers:
            receivers = [rank for rank, needed in zip(self._weight_group, needs, strict=True) if number in needed]
            completions.update(enumerate(self._deliver(number, receivers), number * self._rollouts.batch_size))
        return partial(self._create_columns, completions, self.assessment)

    @contextmanager
    def decoding_again(self) -> Iterator[None]:
        """Hide the cached completions within the context, so that `load` decodes them again."""
        kept = self._decoded
        self._decoded = {}
        try:
            yield
        finally:
            self._decoded = kept

    def decode(
        self, prompts: Round, numbers: Sequence[int], timer: RolloutTimer | None = None
    ) -> dict[int, DecodedBatch | None]:
        """Decode this weight shard's share of some rollout batches."""
        decoded: dict[int, DecodedBatch | None] = dict.fromkeys(numbers)
        own = [number for number in numbers if self._find_decoder(number) == self._group.rank]
        with (
            self._page.within(Activity.ROLLOUT),
            self._suspending_trace(),
            holding_weights(self._engine, self._executor, self._rollouts.policy),
        ):
            runner = PolicyRunner(self._engine, self._executor, self._rollouts, self._poll)
            set_blas_threads(self._threads)
            try:
                decoded |= {number: self._decode_batch(runner, prompts, number, timer) for number in own}
            finally:
                set_blas_threads(1)
                runner.close()
            self._engine.end_exchanges()
        return decoded

    def sum_losses(self, decoded: Mapping[int, DecodedBatch | None]) -> list[list[float]]:
        """Return the loss's sum and weight for each micro-batch of this rank's batches, if it has the last stage."""
        engine = self._engine
        size = engine.sampling.shard_batch
        batches = [batch.completions for batch in decoded.values() if batch is not None]
        chunks = [each[begin : begin + size] for each in batches for begin in range(0, len(each), size)]
        most = math.ceil(len(decoded) / len(self._weight_group)) * math.ceil(self._rollouts.batch_size / size)
        sums = []
        with engine.serving_weights():
            for number, chunk in enumerate(chunks):
                self._poll()
                columns = self._rollouts.policy.create_columns(chunk, np.zeros(len(chunk)))
                sums.append(engine.evaluate([*map(to_aligned, columns)], number))
            for _ in range(most - len(chunks)):  # all ranks of a weight sharding group make as many passes
                engine.serve_evaluation()
        engine.end_exchanges()
        engine.drop_metrics()
        return [[*each] for each in sums if each is not None]

    def _create_timer(self) -> RolloutTimer:
        engine = self._engine
        return RolloutTimer(self._rollouts.batch_size, lambda: engine.tp_group.seconds + engine.pipe.waited)

    def _decode_batch(
        self, runner: PolicyRunner, prompts: Round, number: int, timer: RolloutTimer | None
    ) -> DecodedBatch:
        rollouts = self._rollouts
        indices = select_prompts(rollouts, prompts, number)
        samples = rollouts.text.validation if prompts.step is None else rollouts.text.train
        stream = 0 if prompts.step is None else prompts.step + 1
        positions = np.arange(len(indices) * rollouts.group_size) + number * rollouts.batch_size
        seeds = [(self._engine.sampling.seed, stream, position) for position in positions.tolist()]
        ids = [samples[index].ids for index in indices]
        sample_next = timer.time_batch(runner.sample_next, max(map(len, ids))) if timer else runner.sample_next
        return decode_batch(rollouts, ids, seeds, sample_next)

    def _poll(self) -> None:
        self._page.advance()
        self._group.poll()

    @contextmanager
    def _suspending_trace(self) -> Iterator[None]:
        """Keep the exchanges out of an audit's trace, which has the completions, and no other part of decoding."""
        tp_group = self._engine.tp_group
        observer = tp_group.on_arrays
        tp_group.on_arrays = None
        try:
            yield
        finally:
            tp_group.on_arrays = observer

    def _list_batches(self, step: int, micro_batches: range) -> list[int]:
        """Return the numbers of the rollout batches that have samples of these micro-batches."""
        samples = (sample for index in micro_batches for sample in self._list_samples(step, index))
        return sorted({sample // self._rollouts.batch_size for sample in samples})

    def _list_samples(self, step: int, micro_batch: int) -> range:
        sampling = self._engine.sampling
        begin = micro_batch * sampling.shard_batch
        return range(begin, min(begin + sampling.shard_batch, sampling.count_samples(step)))

    def _find_decoder(self, number: int) -> int:
        return self._weight_group[number % len(self._weight_group)]

    def _deliver(self, number: int, receivers: Sequence[int]) -> Sequence[Completion]:
        """Send a batch to the ranks of the weight sharding group that need it, and return it on those."""
        rank = self._group.rank
        decoder = self._find_decoder(number)
        with self._page.within(Activity.SEND):
            if (batch := self._decoded[number]) is not None:
                if others := [other for other in receivers if other != rank]:
                    self._group.exchange(dict.fromkeys(others, Outgoing(_pack(batch.completions))), {})
                return batch.completions
            return _unpack(self._group.exchange({}, {decoder: ()})[decoder].header) if rank in receivers else ()

    def _create_columns(
        self, completions: Mapping[int, Completion], assessment: Assessment, step: int, micro_batch: int
    ) -> Sequence[Array]:
        samples = self._list_samples(step, micro_batch)
        if micro_batch == 0:  # its record carries them to all ranks, also to one that completes the step later
            self._engine.add_metrics(assessment.metrics)
        advantages = assessment.advantages[samples.start : samples.stop]
        columns = self._rollouts.policy.create_columns([completions[sample] for sample in samples], advantages)
        if micro_batch in self._own:
            self.timer.trained_lengths.append(columns[0].shape[-1])
        return [*map(to_aligned, columns)]


def _pack(completions: Sequence[Completion]) -> bytes:
    arrays = ((each.prompt.astype(np.int32), each.tokens, each.log_probabilities) for each in completions)
    rows = [(*(x.tobytes() for x in row), each.is_truncated) for row, each in zip(arrays, completions, strict=True)]
    return msgspec.msgpack.encode(rows)


def _unpack(data: bytes) -> list[Completion]:
    return [
        Completion(
            np.frombuffer(prompt, np.int32), np.frombuffer(ids, np.int32), np.frombuffer(values, np.float32), flag
        )
        for prompt, ids, values, flag in msgspec.msgpack.decode(data, type=list[PackedCompletion])
    ]
