"""The training loop of a replay: recomputes another job's steps in any layout, and compares their fingerprints."""

import logging
import math
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import TypeVar

import xxhash

from workers.collectives.buffers import as_bytes
from workers.collectives.group import Group
from workers.common.messages.reason import NOTHING, Json, Reason, abridge
from workers.common.storage.artifacts.fingerprints import load_details
from workers.common.storage.artifacts.replays import complete_report, describe
from workers.common.storage.checkpoints.lineage import number_of
from workers.common.wire.fingerprints import (
    Fingerprint,
    FingerprintSchema,
    list_digest_changes,
    list_unequal,
    pack_digests,
    unpack_names,
)
from workers.common.wire.protocol import Plan, decode, encode
from workers.common.wire.reports import Result
from workers.compute.checks.debugging import find_non_finite_cell, run_as_python, stopping_in
from workers.compute.engine.executor import MicroBatch
from workers.compute.engine.observers import is_overflow
from workers.data.naming import name_batches
from workers.numerics.clipping import square_sum
from workers.numerics.digests import add_digests, find_block
from workers.numerics.numeric_class import list_platform_changes
from workers.rank.features.checkpointer import Guarantee
from workers.rank.features.inspecting import Measurement, measure_step, name_worst, score_gradient
from workers.rank.generation import Generation
from workers.rank.hooks import Hook, ReducedStep
from workers.rank.rank_state import RankState
from workers.rank.trainer import Trainer

MAX_LISTED = 256
"""The most samples that a report lists for one micro-batch."""
Value = TypeVar("Value")
log = logging.getLogger(__name__)


class _Stopped(Exception):
    """Ends the loop before a reduced step is applied."""


class _Breakpoint(Hook):
    """Stops before the first reduced step that meets a condition."""

    def __init__(self, generation: Generation, condition: Callable[[], bool]) -> None:
        super().__init__(generation)
        self._condition = condition

    def after_reduce(self, step: ReducedStep) -> None:  # noqa: ARG002
        if self._condition():
            raise _Stopped


class Replayer(Trainer):
    """Trains up to the requested step, or the first one that differs."""

    def __init__(self, rank_state: RankState, plan: Plan, group: Group) -> None:
        super().__init__(rank_state, plan, group)
        assert rank_state.replay is not None
        self._request = rank_state.replay
        self._platform_changes = list_platform_changes(
            rank_state.replay.numeric_class, rank_state.checkpointing.numeric_class
        )
        model = rank_state.engine.model
        self._platform_changes = self._platform_changes or list_digest_changes(
            self._request.fingerprints.values(), is_from_device=model.device_gradients is not None
        )
        self._suspect = 0
        """The micro-batch with the largest gradient norm."""

    def _create_hooks(self, serve_commands: Callable[[], None]) -> list[Hook]:
        """Add the breakpoint before the AnomalyGuard, which would overwrite the gradients of a bad step."""
        hooks = super()._create_hooks(serve_commands)
        hooks.insert(hooks.index(self._guard), _Breakpoint(self.generation, self._must_stop))
        return hooks

    def _train(self, serve_commands: Callable[[], None]) -> Result:
        with suppress(_Stopped):
            return super()._train(serve_commands)
        self.rank_state.step_commit.end()
        norms = self._measure_blocks()
        findings = self._explain_difference() if self._differs() else self._confirm(has_equal_state=False)
        if self._request.inspects:
            self.rank_state.channel.update_report(state="saving")
            self._checkpointer.save(Guarantee.DURABLE)
            findings |= self._inspect(norms)
        return self._report(findings)

    def _must_stop(self) -> bool:
        is_inspected = self._request.inspects and self.rank_state.state.step + 1 == self._request.step
        return self._differs() or is_inspected

    def _get_recorded(self, step: int) -> Fingerprint | None:
        text = self._request.fingerprints.get(step)
        return Fingerprint.from_text(text) if text else None

    def _load_recorded(self, step: int) -> Fingerprint | None:
        """Return a step's fingerprint with its details, which the request lacks if they are in the job's storage."""
        text = self._request.fingerprints.get(step)
        return load_details(self.rank_state.storage, self._request.source, {step: text})[step] if text else None

    def _load_schema(self, step: int) -> FingerprintSchema | None:
        """Return the schema in effect at a step."""
        for earlier in range(step, self._request.start, -1):
            recorded = self._get_recorded(earlier)
            if recorded is not None and recorded.schema is not None:
                return (self._load_recorded(earlier) or recorded).schema
        return self._request.schema

    def _differs(self) -> bool:
        recorded = self._get_recorded(self.rank_state.state.step + 1)
        if self._platform_changes or recorded is None:
            return False
        return recorded.gradients != self.rank_state.digest_gradients()

    def _finish(self) -> Result:
        """Compare the state with the job's checkpoint, from which the verification of the next steps starts."""
        state = self.rank_state.state
        step = self.rank_state.state.step
        matches: dict[str, bool] = {}
        own_names = state.arrays.keys() - state.others
        for name in sorted(self._request.tensors.keys() & own_names):
            array = state.read(name)
            stored = self._request.tensors[name]
            if "xxh3" in stored and (stored["dtype"], tuple(stored["shape"])) == (array.dtype.name, array.shape):
                matches[name] = xxhash.xxh3_128_hexdigest(as_bytes(array)) == stored["xxh3"]
        differing = {name: True for name, is_equal in matches.items() if not is_equal}
        wrong = sorted(self._gather_by_name(differing, dict[str, bool]))
        is_compared = any(header.flag for header in self.generation.gather_headers(flag=bool(matches)))
        if self._platform_changes or not wrong:
            return self._report(self._confirm(has_equal_state=is_compared))
        text = Reason.of("replay_state_differs", step=step, names=abridge(wrong))
        return self._report({"outcome": "differs", "differs_at": step, **describe(text)})

    def _gather_by_name(self, own: Mapping[str, Value], kind: type[dict[str, Value]]) -> dict[str, Value]:
        """Return the union of all members' values. Replicas compute the same ones, which are sent once."""
        parts = dict.fromkeys(self.generation.gather_distinct(encode(dict(own))))
        return {name: value for data in parts for name, value in decode(kind, data).items()}

    def _confirm(self, *, has_equal_state: bool) -> Json:
        request = self._request
        steps = {"first": request.start + 1, "last": request.step}
        if self._platform_changes:
            return {
                "outcome": "approximate",
                **describe(Reason.of("replay_approximate", changes=self._platform_changes)),
            }
        missing = request.step - request.start - len(request.fingerprints)
        if missing and not has_equal_state:
            return {"outcome": "unconfirmed", **describe(Reason.of("replay_unconfirmed", count=missing, **steps))}
        return {"outcome": "confirmed", **describe(Reason.of("replay_confirmed", **steps))}

    def _explain_difference(self) -> Json:
        """Name the ranks whose input to the all-reduce was not the one that this replay computes."""
        step = self.rank_state.state.step + 1
        recorded = self._load_recorded(step)
        schema = self._load_schema(step)
        text = Reason.of("replay_differs", step=step)
        ranks = []
        if recorded is not None and schema is not None:
            if len(schema.ranks) == 1:
                ranks = [0]
            else:
                ranks = list_unequal(recorded.contributions, self._recompute_contributions(schema))
            nodes = {self._request.nodes.get(schema.ranks[rank].host, "?") for rank in ranks}
            names = {"ranks": abridge([*map(str, ranks)]), "node": abridge(sorted(nodes))}
            if ranks:
                text = Reason.of("replay_rank_differs", step=step, generation=schema.generation, **names)
        return {"outcome": "differs", "differs_at": step, "ranks": ranks, **describe(text)}

    def _recompute_contributions(self, schema: FingerprintSchema) -> bytes:
        """Return the contributions that the schema's ranks should have made."""
        generation = self.generation
        slots = [*map(unpack_names, schema.partitions)]
        contributions = {}
        self.rank_state.engine.digests_sums = True
        for micro_batches in sorted({(each.begin, each.end) for each in schema.ranks}):
            by_slot = self._gather_by_name(generation.recompute(micro_batches).digests, dict[str, int])
            for rank in schema.ranks:
                if (rank.begin, rank.end) == micro_batches:
                    contributions[rank] = add_digests([by_slot.get(name, 0) for name in slots[rank.partition]])
        return pack_digests(contributions[rank] for rank in schema.ranks)

    def _measure_blocks(self) -> dict[str, float]:
        """Return the norm of each block's reduced gradients, in the order of the network's parameters."""
        model = self.rank_state.engine.model
        blocks = defaultdict[str, float](float)
        own_squares = {name: square_sum(gradient) for name, gradient in model.gradients.items()}
        for name, squares in self._gather_by_name(own_squares, dict[str, float]).items():
            blocks[find_block(name)] += squares
        return {name: math.sqrt(squares) / model.loss_scale for name, squares in blocks.items()}

    def _inspect(self, norms: dict[str, float]) -> Json:
        measurements = measure_step(self.generation)
        self._suspect = max(measurements, key=score_gradient).micro_batch
        return {
            "micro_batches": [*map(self._describe_micro_batch, measurements, self._name_samples(measurements))],
            "blocks": [{"block": name, "gradient_norm": _to_json(norm)} for name, norm in norms.items()],
            **describe(name_worst(self.generation, measurements, score_gradient), "largest_gradient"),
            **describe(self._find_non_finite(measurements, norms), "non_finite"),
        }

    def _name_samples(self, measurements: Sequence[Measurement]) -> list[Reason]:
        engine = self.rank_state.engine
        step = self.rank_state.state.step
        batches = [engine.sampling.ids(step, each.micro_batch).tolist() for each in measurements]
        return name_batches(engine.feed, batches, engine.sampling.epoch_of(step), MAX_LISTED)

    def _describe_micro_batch(self, item: Measurement, samples: Reason) -> Json:
        engine = self.rank_state.engine
        weight = item.weight or 1
        values = {
            "loss": _to_json(item.loss / weight),
            "gradient_norm": _to_json(item.norm / weight / engine.model.loss_scale),
        }
        return {"micro_batch": item.micro_batch, **values, **describe(samples, "samples")}

    def _find_non_finite(self, measurements: Sequence[Measurement], norms: dict[str, float]) -> Reason:
        """Return where the first non-finite value appears: in the samples, the forward pass or the backward pass."""
        suspect = measurements[self._suspect]
        if score_gradient(suspect) < math.inf:
            return NOTHING
        batch = self._fetch_suspect()  # completions, for which it has placeholders, are always finite
        if columns := [index for index, array in enumerate(batch.arrays) if is_overflow(array)]:
            return Reason.of("replay_input", shard=suspect.micro_batch, column=columns[0])
        block = None if suspect.non_finite is None else suspect.non_finite[1]
        if self.rank_state.work.execution == "graph" and self.generation.plan.layout.network == 1:
            try:
                block = find_non_finite_cell(self.rank_state.engine, batch)
            except Exception:  # the rest of the report is still of use
                log.exception("the network cannot run in PyNative mode, so no block is named")
        if block is not None:  # a ReLU may hide it from the loss
            return Reason.of("replay_forward", shard=suspect.micro_batch, name=block)
        if not math.isfinite(suspect.loss):
            return Reason.of("replay_loss", shard=suspect.micro_batch)
        blocks = [name for name, norm in norms.items() if not math.isfinite(norm)]
        return Reason.of("replay_backward", shard=suspect.micro_batch, name=blocks[-1]) if blocks else NOTHING

    def _load_suspect(self) -> MicroBatch:
        """Return the suspect micro-batch with its completions, if any. Only for a replay on one rank."""
        batch = self._fetch_suspect()
        if (rollouts := self.rank_state.engine.rollouts) is None:
            return batch
        index = self.rank_state.state.step
        return replace(batch, arrays=rollouts.load(index, (self._suspect, self._suspect + 1))(index, self._suspect))

    def _fetch_suspect(self) -> MicroBatch:
        engine = self.rank_state.engine
        index = self.rank_state.state.step
        fed = engine.feed.fetch(engine.sampling.ids(index, self._suspect), engine.sampling.epoch_of(index))
        return MicroBatch((engine.sampling.seed, index, self._suspect), len(fed.ids), fed.arrays)

    def _report(self, findings: Json) -> Result:
        rank_state = self.rank_state
        generation = self.generation
        step = self.rank_state.state.step
        generation.wait_saved()
        if generation.group.rank == 0:
            complete_report(rank_state.storage, self._request.source, rank_state.work.job, findings)
        generation.barrier()
        digest = generation.hash_weights()
        number = number_of(rank_state.storage, rank_state.work.job, step)
        if rank_state.work.replay == "debug":
            log.info("%s\nentering micro-batch %d of step %d", findings["text"], self._suspect, step + 1)
            batch = self._load_suspect()
            with stopping_in(rank_state.engine, rank_state.work.code):
                run_as_python(rank_state.engine, batch)
        return Result(step, rank_state.count_samples(), {}, digest, rank_state.format_ledger(), number)


def _to_json(value: float) -> float | str:
    return value if math.isfinite(value) else str(value)
