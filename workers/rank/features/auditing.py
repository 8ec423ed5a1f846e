"""Detection of silent data corruption: each data-parallel replica recomputes the micro-batches of the next one.

After a mismatch, all replicas repeat the disputed work and vote. Every rank then fails, because the error may have
entered the all-reduce of earlier steps. See docs/decisions/fault-tolerance.md.

An audit hashes each micro-batch before accumulation. A sum can round a flipped low bit away, and a faulty rank would
pass.

An audit votes on the samples separately. All ranks of a replica on one node load the same wrong samples, whereas a
hardware fault is attributed to one rank. A quarantine needs a recurring error. Two of three results of a
nondeterministic program can agree by chance.

A failed audit discards the conformance recordings and verdicts. The faulty device may have recorded the one or computed
the other, and a mismatch would blame the program.
"""

import math
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from pathlib import Path

import numpy as np

from workers.common.errors import Corruption
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason
from workers.common.wire.activity import Activity
from workers.common.wire.forks import CORRUPTION_FILE
from workers.compute.engine.observers import TracingExecutor
from workers.compute.engine.step import Computed
from workers.numerics.digests import add_digests, digest_array
from workers.numerics.policies.voting import (
    REPEATS,
    FaultAttribution,
    RecomputeResult,
    Trace,
    attribute_fault,
    find_steady_minority,
)
from workers.rank.generation import Generation
from workers.rank.hooks import NO_OBSERVER, Hook, ReducedStep


class Auditor(Hook):
    """The audits of one generation. A job without `audit` does not install this hook, and calls only `confirm`."""

    def __init__(self, generation: Generation) -> None:
        super().__init__(generation)
        groups = generation.groups
        next_replica = (groups.dp_group.index(generation.group.rank) + 1) % len(groups.dp_group)
        self._neighbour = groups.dp_group[next_replica]
        self._neighbour_micro_batches = groups.ranges[next_replica]
        self._has_passed = False
        self._is_requested = True
        """Whether the next step must be audited. The first step of each generation is."""
        self._tracer: TracingExecutor | None = None
        """Set during an audited step."""
        self._recomputed: Trace = ()

    def before_step(self) -> None:
        """Recompute the next replica's micro-batches if an audit is due."""
        if self._is_due(self._rank_state.state.step + 1):
            self._tracer = self.create_tracer()
            self._recomputed = self.recompute()

    def observe_passes(self) -> AbstractContextManager[object]:
        """Trace this rank's own micro-batches."""
        return NO_OBSERVER if self._tracer is None else self._tracer.attached()

    def after_reduce(self, step: ReducedStep) -> None:
        """Compare the two computations. Raises Corruption."""
        if self._tracer is not None:
            self.compare((*self._tracer.entries, *digest_results(step.computed)), self._recomputed)

    def after_update(self) -> None:
        """Compare the updated states, and note that the audit has passed. Raises Corruption."""
        if self._tracer is None:
            return
        self._compare_states()
        self._tracer = None
        self._has_passed = True
        self._is_requested = False
        self._rank_state.step_monitor.mark_audited(self._rank_state.state.step)

    def before_leave(self) -> bool:
        """Stay for one audited step, unless the latest step was audited. A rank cannot be tested once it has left."""
        rank_state = self._rank_state
        is_unaudited = rank_state.step_monitor.get_audited_step() < rank_state.state.step
        self._is_requested = is_unaudited and rank_state.state.step < rank_state.rung
        return not self._is_requested

    def _is_due(self, step: int) -> bool:
        rank_state = self._rank_state
        audited_fraction = rank_state.work.audit
        is_sampled = math.floor(step * audited_fraction) > math.floor((step - 1) * audited_fraction)
        # Sample generation takes minutes, and a rescale can interrupt it only after an audited step.
        generates_completions = rank_state.prompts is not None and rank_state.evaluates_after(step)
        return is_sampled or generates_completions or self._is_requested or rank_state.may_end_after(step)

    def confirm(self, computed: Computed) -> None:
        """Raise Corruption unless another replica repeats this rank's result of a step that was not traced."""
        claimed = digest_results(computed)
        self.compare(claimed, self.recompute()[-len(claimed) :])

    def create_tracer(self) -> TracingExecutor:
        """Return a tracer for one computation. A drill corrupts only what the tracer sees, and never the weights."""
        return TracingExecutor(self._rank_state.engine, flips=Path(CORRUPTION_FILE).exists())

    def recompute(self, micro_batches: tuple[int, int] | None = None) -> Trace:
        """Compute micro-batches of the next step, by default the next replica's. This overwrites the gradients."""
        return self._trace(micro_batches or self._neighbour_micro_batches)[0]

    def _trace(self, micro_batches: tuple[int, int]) -> tuple[Trace, Trace]:
        """Compute micro-batches, and return the full trace and that of the samples."""
        rollouts = self._rank_state.engine.rollouts
        decoding = nullcontext() if rollouts is None else rollouts.decoding_again()
        with (tracer := self.create_tracer()).attached(), decoding:
            computed = self._generation.recompute(micro_batches)
        return (*tracer.entries, *digest_results(computed)), tuple(tracer.samples)

    def compare(self, claimed: Trace, recomputed: Trace) -> None:
        """Raise Corruption unless each rank's recomputation matches the training pass of its neighbour."""
        generation = self._generation
        own_digests = _digest_trace(claimed), _digest_trace(recomputed), self._neighbour
        owner = _find_disputed_rank(generation.all_gather(own_digests, tuple[int, int, int]))
        if owner is None:
            return
        micro_batches = generation.plan.members[owner].begin, generation.plan.members[owner].end
        own_traces = (claimed, generation.groups.micro_batches), (recomputed, self._neighbour_micro_batches)
        with self._investigating():
            self._compare_states()
            repeats, samples = zip(*(self._trace(micro_batches) for _ in range(REPEATS)), strict=True)
            disputed = tuple(trace for trace, traced_range in own_traces if traced_range == micro_batches)
            attribution = self._vote(RecomputeResult(generation.groups.dp_group[0], repeats, disputed))
            loaded = generation.all_gather(RecomputeResult(generation.groups.dp_group[0], samples), RecomputeResult)
        # A rank computes its rollouts, so other samples are then no sign of other data.
        if self._rank_state.rollouts is None and (others := find_steady_minority(loaded)):
            attribution = FaultAttribution(others, has_other_samples=True)
        # Without audits, a nondeterministic program is allowed, and its bad step is not the hardware's fault.
        if self._rank_state.work.audit or not attribution.is_random:
            what = Reason.of("audit_gradients", step=self._rank_state.state.step + 1)
            raise self.make_corruption_error(attribution, what)

    def _compare_states(self) -> None:
        """Raise Corruption unless all ranks that hold the same partition have the same state."""
        peers = self._generation.groups.state_peers
        with self._rank_state.page.within(Activity.SAVE):
            # The lowest bit of a trace entry stays 0: it marks values that were received, rather than computed.
            digest = int.from_bytes(self._rank_state.state.digest()[:7]) << 1 if len(peers) > 1 else 0
        states = self._generation.all_gather(RecomputeResult(peers[0], ((digest,),)), RecomputeResult)
        if all(each == states[each.group] for each in states):
            return
        with self._investigating():
            repeats = tuple(self._update_constants() for _ in range(REPEATS))
            attribution = self._vote(RecomputeResult(peers[0], repeats))
        what = Reason.of("audit_state", step=self._rank_state.state.step)
        is_explained = attribution.ranks or attribution.is_random
        if not is_explained:  # the fault did not recur, so the states themselves vote
            attribution = attribute_fault(states)
        raise self.make_corruption_error(attribution, what)

    def _update_constants(self) -> Trace:
        """Run the optimizer on constants, since the inputs of the wrong update are gone. This destroys the state."""
        rank_state = self._rank_state
        model = rank_state.engine.model
        self._generation.fence()
        names = set(rank_state.state.names) - rank_state.list_frozen() - rank_state.state.others
        for name in names:
            array = rank_state.state.arrays[name]
            array[...] = 1 if array.dtype.kind in "biu" else 0.3
        model.move_gradients_to_host()
        model.reduced.fill(0.7)
        model.reseed(0, 0, -1)
        with rank_state.page.within(Activity.APPLY):
            model.apply()
        return (add_digests(digest_array(rank_state.state.read(name), name) for name in names) & ~1,)

    def _vote(self, result: RecomputeResult) -> FaultAttribution:
        return attribute_fault(self._generation.all_gather(result, RecomputeResult))

    @contextmanager
    def _investigating(self) -> Iterator[None]:
        """Keep a lost peer or another error from hiding a mismatch."""
        try:
            yield
        except Corruption:
            raise
        except Exception as error:
            what = Reason.of("audit_state", step=self._rank_state.state.step)
            raise self.make_corruption_error(FaultAttribution(), what) from error

    def make_corruption_error(self, attribution: FaultAttribution, what: Reason) -> Corruption:
        """Return the error that makes the controller discard the steps after the latest passed audit."""
        rank_state = self._rank_state
        trusted = rank_state.step_monitor.get_audited_step() if rank_state.work.audit else rank_state.state.step
        if not attribution.ranks:
            code = "corruption_random" if attribution.is_random else "corruption_undecided"
            return Corruption(Reason.of(code, what=what, trusted=trusted), trusted)
        hosts = tuple(self._generation.plan.members[rank].host for rank in attribution.ranks)
        facts = {"what": what, "ranks": ", ".join(map(str, attribution.ranks)), "hosts": ", ".join(map(str, hosts))}
        if attribution.has_other_samples:
            why = Reason.of(Code.CORRUPTION_SAMPLES, trusted=trusted, **facts)
            return Corruption(why, trusted, other_samples_hosts=hosts)
        if not attribution.is_permanent:
            return Corruption(Reason.of("corruption_transient", trusted=trusted, **facts), trusted)
        # A rank that has not yet agreed with these peers may differ in its Python state, rather than in its hardware.
        if rank_state.work.audit and not self._has_passed:
            why = Reason.of(Code.CORRUPTION_SUSPECTED, trusted=trusted, **facts)
            return Corruption(why, trusted, outvoted_hosts=hosts)
        return Corruption(Reason.of("corruption_permanent", trusted=trusted, **facts), trusted, hosts)


def digest_results(computed: Computed) -> Trace:
    """Return the last entries of a trace, which need no tracer: the losses and the partial sums."""
    losses = np.array([(record.loss, record.weight) for record in computed.records])
    return digest_array(losses) & ~1, add_digests(computed.digests.values()) & ~1


def _find_disputed_rank(digests: list[tuple[int, int, int]]) -> int | None:
    """Return a rank whose result its auditor did not reproduce, given each rank's (claimed, recomputed, neighbour)."""
    for _, recomputed, neighbour in digests:
        claimed, _, _ = digests[neighbour]
        if claimed != recomputed:
            return neighbour
    return None


def _digest_trace(trace: Trace) -> int:
    return digest_array(np.array(trace, np.uint64))
