"""Detection of silent data corruption: each data-parallel replica recomputes the micro-batches of the next one.

After a mismatch, all replicas repeat the disputed work and vote. Every rank then fails, because the error may have
entered the all-reduce of earlier steps. See docs/decisions/diagnosis.md.
"""

import math
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path

import numpy as np
from msgspec.structs import replace

from workers.common.errors import Corruption
from workers.common.messages.reason import Reason
from workers.common.wire.activity import Activity
from workers.common.wire.forks import CORRUPTION_FILE
from workers.compute.engine.observers import TracingExecutor
from workers.compute.engine.step import Computed
from workers.numerics.digests import add_digests, digest_array
from workers.numerics.voting import REPEATS, Ballot, Blame, Trace, assign_blame
from workers.rank.generation import Generation
from workers.rank.hooks import NO_OBSERVER, Hook, ReducedStep


class Auditor(Hook):
    """The audits of one generation. Without `audit` it is no hook, and only confirms bad steps."""

    def __init__(self, generation: Generation) -> None:
        super().__init__(generation)
        groups = generation.groups
        place = (groups.dp_group.index(generation.group.rank) + 1) % len(groups.dp_group)
        self._neighbour = groups.dp_group[place]
        self._shards = groups.ranges[place]
        self._has_passed = False
        self._is_requested = True
        self._tracer: TracingExecutor | None = None
        """Set during an audited step."""
        self._recomputed: Trace = ()

    def before_step(self) -> None:
        """Recompute the next replica's micro-batches if an audit is due."""
        if self._is_due(self._local.state.step + 1):
            self._tracer = self.create_tracer()
            self._recomputed = self.recompute()

    def observe_passes(self) -> AbstractContextManager[object]:
        """Trace this rank's own micro-batches."""
        return NO_OBSERVER if self._tracer is None else self._tracer.attached()

    def after_reduce(self, step: ReducedStep) -> None:
        """Compare the two computations. Raises Corruption."""
        if self._tracer is not None:
            self.compare((*self._tracer.entries, *summarize(step.computed)), self._recomputed)

    def after_update(self) -> None:
        """Compare the updated states, and note that the audit has passed. Raises Corruption."""
        if self._tracer is None:
            return
        self._compare_states()
        self._tracer = None
        self._has_passed = True
        self._is_requested = False
        journal = self._local.journal
        journal.history = replace(journal.history, audited=self._local.state.step)

    def before_leave(self) -> bool:
        """Request an audit of the next step unless this one had it: no later audit can test a departing rank."""
        local = self._local
        is_unaudited = local.journal.history.audited < local.state.step
        self._is_requested = is_unaudited and local.state.step < local.rung
        return not self._is_requested

    def _is_due(self, step: int) -> bool:
        local = self._local
        is_sampled = math.floor(step * local.work.audit) > math.floor((step - 1) * local.work.audit)
        # Sample generation takes minutes, and a rescale can interrupt it only after an audited step.
        generates = local.prompts is not None and not local.is_mixed and local.evaluates_after(step)
        return is_sampled or generates or self._is_requested or local.may_end_after(step)

    def confirm(self, computed: Computed) -> None:
        """Raise Corruption unless another replica repeats this rank's result of a step that was not traced."""
        claimed = summarize(computed)
        self.compare(claimed, self.recompute()[-len(claimed) :])

    def create_tracer(self) -> TracingExecutor:
        """Return a tracer for one computation. A drill corrupts only what the tracer sees, and never the weights."""
        return TracingExecutor(self._local.step, flips=Path(CORRUPTION_FILE).exists())

    def recompute(self, shards: tuple[int, int] | None = None) -> Trace:
        """Compute micro-batches of the next step, by default the next replica's. This overwrites the gradients."""
        with (tracer := self.create_tracer()).attached():
            computed = self._generation.recompute(shards or self._shards)
        return *tracer.entries, *summarize(computed)

    def compare(self, claimed: Trace, recomputed: Trace) -> None:
        """Raise Corruption unless each rank's recomputation matches the training pass of its neighbour."""
        generation = self._generation
        found = generation.all_gather((_fold(claimed), _fold(recomputed), self._neighbour), tuple[int, int, int])
        if (owner := next((other for _, again, other in found if found[other][0] != again), None)) is None:
            return
        shards = generation.plan.members[owner].begin, generation.plan.members[owner].end
        results = (claimed, generation.groups.shards), (recomputed, self._shards)
        with self._investigating():
            self._compare_states()
            repeats = tuple(self.recompute(shards) for _ in range(REPEATS))
            disputed = tuple(trace for trace, its in results if its == shards)
            blame = self._vote(Ballot(generation.groups.dp_group[0], repeats, disputed))
        # Without audits, a nondeterministic program is allowed, and its bad step is not the hardware's fault.
        if self._local.work.audit or not blame.is_random:
            raise self.accuse(blame, Reason.of("audit_gradients", step=self._local.state.step + 1))

    def _compare_states(self) -> None:
        peers = self._generation.groups.state_peers
        with self._local.page.within(Activity.SAVE):
            digest = int.from_bytes(self._local.state.digest()[:7]) << 1 if len(peers) > 1 else 0
        states = self._generation.all_gather(Ballot(peers[0], ((digest,),)), Ballot)
        if all(each == states[each.group] for each in states):
            return
        with self._investigating():
            blame = self._vote(Ballot(peers[0], tuple(self._update_constants() for _ in range(REPEATS))))
        what = Reason.of("audit_state", step=self._local.state.step)
        raise self.accuse(blame if blame.ranks or blame.is_random else assign_blame(states), what)

    def _update_constants(self) -> Trace:
        """Run the optimizer on constants, since the inputs of the wrong update are gone. This destroys the state."""
        local = self._local
        model = self._local.step.model
        self._generation.fence()
        names = set(local.state.names) - local.list_frozen() - local.state.others
        for array in map(local.state.arrays.__getitem__, names):
            array[...] = 1 if array.dtype.kind in "biu" else 0.3
        model.reduced.fill(0.7)
        model.reseed(0, 0, -1)
        with local.page.within(Activity.APPLY):
            model.apply()
        return (add_digests(digest_array(local.state.read(name), name) for name in names) & ~1,)

    def _vote(self, ballot: Ballot) -> Blame:
        return assign_blame(self._generation.all_gather(ballot, Ballot))

    @contextmanager
    def _investigating(self) -> Iterator[None]:
        """Keep a lost peer or another error from hiding a mismatch."""
        try:
            yield
        except Corruption:
            raise
        except Exception as error:
            raise self.accuse(Blame(), Reason.of("audit_state", step=self._local.state.step)) from error

    def accuse(self, blame: Blame, what: Reason) -> Corruption:
        """Return the error that makes the controller discard the steps after the latest passed audit."""
        local = self._local
        trusted = local.journal.history.audited if local.work.audit else local.state.step
        if not blame.ranks:
            code = "corruption_random" if blame.is_random else "corruption_undecided"
            return Corruption(Reason.of(code, what=what, trusted=trusted), trusted)
        hosts = tuple(self._generation.plan.members[rank].host for rank in blame.ranks)
        facts = {"what": what, "ranks": ", ".join(map(str, blame.ranks)), "hosts": ", ".join(map(str, hosts))}
        if not blame.is_permanent:
            return Corruption(Reason.of("corruption_transient", trusted=trusted, **facts), trusted)
        if local.work.audit and not self._has_passed:  # it may differ from these peers in Python state instead
            return Corruption(Reason.of("corruption_suspected", trusted=trusted, **facts), trusted)
        return Corruption(Reason.of("corruption_permanent", trusted=trusted, **facts), trusted, hosts)


def summarize(computed: Computed) -> Trace:
    """Return the last entries of a trace, which need no tracer: the losses and the partial sums."""
    losses = np.array([(record.loss, record.weight) for record in computed.records])
    return digest_array(losses) & ~1, add_digests(computed.digests.values()) & ~1


def _fold(trace: Trace) -> int:
    return digest_array(np.array(trace, np.uint64))
