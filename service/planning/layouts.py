"""Enumeration of parallelism configurations, with step time and memory predicted from a cost profile.

All ranks are assumed to share one node unless the inter-node link was measured.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from functools import cache
from itertools import pairwise
from math import ceil
from typing import Any, Final, Literal

from service.planning.accelerators import OVERLAP
from service.planning.cores import Slowed
from service.planning.needs import Needs
from service.planning.pipeline import StageCost, pipeline_seconds
from service.planning.plan import SOLE_COPY_PENALTY
from service.planning.topology import Topology, build_topology
from workers.common.errors import ProgramError
from workers.common.wire.costs import CellCost, Cost, Survey
from workers.common.wire.protocol import Layout
from workers.memory.costs import tabulate_costs
from workers.memory.estimate import BlockProfile, estimate_ranks
from workers.memory.fitting import fit_stages
from workers.numerics.mesh import Mesh
from workers.numerics.placement import Trace, choose_stages
from workers.numerics.sampling import split_by_cost, split_evenly, split_rounds
from workers.numerics.schedules import Schedule, count_virtual_stages
from workers.numerics.stage_partition import StageRanges, partition_stages

SCHEDULES: Final[tuple[Schedule, ...]] = ("1f1b", "interleaved")
"""GPipe is omitted: it is never faster, and needs more memory."""
COPIES = 2
"""Copies of the state in graph mode. Its startup probe needs more than a streaming checkpoint."""
GRADIENTS = 4
"""Copies of the gradients in graph mode."""


Slow = tuple[float, ...]
"""Slowdown of each stage's slowest rank in a data-parallel replica, relative to the profiled machine."""


@dataclass(frozen=True, slots=True)
class Choice:
    """A parallelism configuration and its predicted cost."""

    tensor: int
    stages: int
    schedule: Schedule
    optimizer: int
    copies: int
    """Data-parallel degree, of which `weights` and `optimizer` are factors."""
    seconds: float
    """Step time."""
    memory: int
    """Peak memory of the largest rank, in bytes."""
    needs: Needs
    """Breakdown of `memory`."""
    rank_memory: list[int]
    """Peak memory of each rank, in bytes."""
    weights: int = 1
    transport: Literal["host", "hccl"] = "host"

    @property
    def order(self) -> tuple[float, int]:
        """The sort key. Sharding the only copy of the weights must pay for the steps that a failure then repeats."""
        has_sole_shards = self.weights > 1 and self.weights * self.optimizer == self.copies
        return self.seconds * (SOLE_COPY_PENALTY if has_sole_shards else 1), self.memory


@dataclass(frozen=True, slots=True)
class CostedLayout:
    """A partition of the model into virtual stages, with its costs."""

    cost: Cost
    tensor: int
    schedule: Schedule
    borders: StageRanges
    slow: Sequence[Slow]
    """One entry per data-parallel replica."""
    topology: Topology
    profile: BlockProfile | None = None
    """None in graph mode."""
    weights: int = 1
    """The weight sharding degree. `slow` has an entry for each of these ranks."""

    @property
    def stages(self) -> int:
        """Pipeline-parallel degree. Virtual stages are assigned round-robin."""
        return len(self.slow[0])

    def cells_of(self, stage: int) -> list[int]:
        """Return the cells of a stage's ranks."""
        return [cell for border in self.borders[stage :: self.stages] for cell in range(*border)]


def choices(survey: Survey, ranks: int, speeds: Sequence[int] = (), nodes: int = 1, limit: int = 0) -> list[Choice]:
    """Return all layouts for `ranks` ranks in which every data-parallel replica has a micro-batch, fastest first.

    `speeds` are relative rank speeds in replica order, where the fastest matches the profiled machine. They determine
    the assignment of cells and micro-batches. `nodes` applies only if the inter-node link was measured. In blocks
    and eager mode, stage boundaries are those of a job whose `resources.memory` is `limit`, if that is given.
    """
    candidates: list[Choice] = []
    slow = [max(speeds) / speed for speed in speeds] or [1.0] * ranks
    if survey.blocks:
        costed_layouts = _cost_block_layouts(survey, slow, nodes, limit)
    else:
        costed_layouts = _cost_layouts(survey, ranks, slow, build_topology(survey, ranks, nodes))
    for costed in costed_layouts:
        copies = len(costed.slow)
        computing: dict[StageRanges, float] = {}
        for optimizer in _list_divisors(copies // costed.weights):
            if survey.sharding_obstacle and costed.tensor * costed.weights * costed.stages * optimizer > 1:
                continue
            fitted, rank_needs = _estimate_memory(costed, survey, optimizer, nodes)
            if fitted.borders not in computing:
                computing[fitted.borders] = _computing_seconds(fitted, survey)
            seconds = computing[fitted.borders] + _update_seconds(fitted, survey, optimizer)
            peaks = [needs.total for needs in rank_needs]
            needs = rank_needs[peaks.index(max(peaks))]
            choice = Choice(
                costed.tensor, costed.stages, costed.schedule, optimizer, copies, seconds, max(peaks), needs, peaks
            )
            candidates.append(
                replace(choice, weights=costed.weights, transport="hccl" if costed.topology.is_direct else "host")
            )
    return sorted(candidates, key=lambda choice: choice.order)


def _list_divisors(number: int) -> list[int]:
    return [count for count in range(1, number + 1) if number % count == 0]


def serialize_layouts(candidates: Iterable[Choice], limit: int) -> list[dict[str, Any]]:
    """Serialize layouts for the API and CLI, those that fit first. `limit` is bytes per rank; 0 means unlimited."""
    serialized = [asdict(choice) | {"fits": not limit or choice.memory <= limit} for choice in candidates]
    return sorted(serialized, key=lambda choice: not choice["fits"])


def _cost_layouts(survey: Survey, ranks: int, slow: Sequence[float], topology: Topology) -> Iterator[CostedLayout]:
    """Yield a partition for each valid tensor-parallel degree, pipeline-parallel degree and schedule."""
    for tensor in range(1, min(survey.parts, ranks) + 1):
        cost = _interpolate_cost(survey, tensor)
        rows = [max(slow[begin : begin + tensor]) for begin in range(0, ranks, tensor)]
        seconds = [cell.forward for cell in cost.cells]
        has_weights = [cell.weights + cell.frozen > 0 for cell in cost.cells]
        for stages in range(1, min(ranks // tensor, sum(has_weights)) + 1):
            copies, rest = divmod(ranks, tensor * stages)
            if rest or copies > survey.shards:
                continue
            replicas = [tuple(rows[begin : begin + stages]) for begin in range(0, len(rows), stages)]
            speeds = [1 / max(stage) for stage in zip(*replicas, strict=True)]
            for schedule in _list_schedules(stages):
                borders = partition_stages(seconds, has_weights, speeds * count_virtual_stages(schedule))
                if borders is not None:
                    yield CostedLayout(cost, tensor, schedule, borders, replicas, topology)


def _cost_block_layouts(survey: Survey, slow: Sequence[float], nodes: int, limit: int) -> Iterator[CostedLayout]:
    """Like `_cuts`, for blocks and eager mode."""
    profile = BlockProfile.from_json(survey.blocks)
    ranks = len(slow)
    profile = replace(profile, limit=limit or profile.limit)
    hccl_speeds = profile.hccl_speeds if profile.uses_hccl(ranks, nodes == 1) else None
    topology = build_topology(survey, ranks, nodes, hccl_speeds)
    can_shard_weights = not profile.trace.weights_obstacle and len(set(slow)) == 1
    for tensor in range(1, min(survey.parts, ranks) + 1):
        cost = tabulate_costs(profile, tensor, survey.whole.update, survey.whole.crowd)
        rows = [max(slow[begin : begin + tensor]) for begin in range(0, ranks, tensor)]
        for stages in range(1, min(ranks // tensor, len(cost.cells)) + 1):
            copies, rest = divmod(ranks, tensor * stages)
            if rest or copies > survey.shards:
                continue
            divisors = _list_divisors(copies if can_shard_weights else 1)
            degrees = [weights for weights in divisors if copies // weights <= profile.max_copies]
            replicas = [tuple(rows[begin : begin + stages]) for begin in range(0, len(rows), stages)]
            for schedule in _list_schedules(stages):
                with suppress(ProgramError):  # the network cannot have this many stages
                    borders = choose_stages(profile.trace, Mesh(Layout(tensor, stages, schedule)))
                    for weights in degrees:
                        yield CostedLayout(cost, tensor, schedule, borders, replicas, topology, profile, weights)


def _list_schedules(stages: int) -> tuple[Schedule, ...]:
    """Return the pipeline schedules to compare. With one stage, the schedule makes no difference."""
    return SCHEDULES if stages > 1 else SCHEDULES[:1]


def _estimate_memory(
    costed: CostedLayout, survey: Survey, optimizer: int, nodes: int
) -> tuple[CostedLayout, list[Needs]]:
    """Return the partition with the boundaries that the ranks would choose, and the memory of each rank."""
    if costed.profile is None:
        stages = [_needs(costed, stage, optimizer, survey) for stage in range(costed.stages)]
        return costed, [needs for needs in stages for _ in range(costed.tensor)] * len(costed.slow)
    speeds = tuple(ceil(1000 / max(stage)) for stage in zip(*costed.slow, strict=True) for _ in range(costed.tensor))
    layout = Layout(
        costed.tensor, costed.stages, costed.schedule, optimizer, speeds if len(set(speeds)) > 1 else (), costed.weights
    )
    borders = fit_stages(costed.profile, layout)
    ranks = estimate_ranks(costed.profile, layout, borders, len(costed.topology.nodes), is_one_node=nodes == 1)
    parts = [((rank.weights, rank.gradients, rank.optimizer, rank.activations), rank.peak) for rank in ranks]
    return replace(costed, borders=borders), [Needs(*each, peak - sum(each)) for each, peak in parts]


def _computing_seconds(costed: CostedLayout, survey: Survey) -> float:
    """Return the forward and backward time for all micro-batches."""
    runs = _estimate_stage_costs(costed, survey)
    by_slowness: dict[Slow, Counter[int]] = {}
    for slow, micro_batch_count in zip(costed.slow, _assign_micro_batches(costed, runs, survey.shards), strict=True):
        by_slowness.setdefault(slow, Counter())[micro_batch_count] += 1
    times = []
    for slow, copies in by_slowness.items():
        slowed_runs = [
            replace(run, forward=run.forward * slowdown, backward=run.backward * slowdown)
            for run, slowdown in zip(runs, slow * count_virtual_stages(costed.schedule), strict=True)
        ]
        times.append(pipeline_seconds(costed.schedule, slowed_runs, copies, _slowed(costed, survey, copies.total())))
    return max(times)


def _estimate_stage_costs(costed: CostedLayout, survey: Survey) -> list[StageCost]:
    """Return each virtual stage's cost per micro-batch on the profiled machine."""
    cost = costed.cost
    cells = costed.cost.cells
    forward = sum(cell.forward for cell in cells)
    given = max(cell.gives for cell in cells)
    all_reduce_seconds = (
        cost.sums * costed.topology.estimate_tp_all_reduce(costed.tensor, given) if costed.tensor > 1 else 0.0
    )
    shares = [sum(cell.forward for cell in cells[begin:end]) / forward for begin, end in costed.borders]
    pause = survey.pause / costed.tensor / len(shares)
    backward = cost.micro_batch - cost.loss + all_reduce_seconds
    sent = given / 2 if survey.has_half_activations else given
    hops = costed.topology.estimate_stage_transfers(costed.tensor * costed.weights, costed.stages, sent)
    hops *= count_virtual_stages(costed.schedule)
    runs = [
        StageCost((forward + all_reduce_seconds / 3) * share, backward * share, pause, hop)
        for share, hop in zip(shares, hops, strict=True)
    ]
    if costed.profile is not None:  # stages keep their activations, and the simulation fuses the last one's passes
        backwards = [sum(cell.backward for cell in cells[begin:end]) for begin, end in costed.borders]
        backwards[-1] += runs[-1].forward
        if costed.weights > 1:
            gathers = (_exposed_gather_seconds(costed, costed.profile.trace, *border) for border in costed.borders)
            backwards = [seconds + gather for seconds, gather in zip(backwards, gathers, strict=True)]
        pairs = zip(runs, backwards, shares, strict=True)
        return [replace(run, backward=seconds + all_reduce_seconds * share * 2 / 3) for run, seconds, share in pairs]
    runs[-1] = replace(runs[-1], backward=runs[-1].backward + cost.loss)
    return runs


def _exposed_gather_seconds(costed: CostedLayout, trace: Trace, begin: int, end: int) -> float:
    """Return the time per micro-batch for which a stage waits for two gathers of its weights, and for its gradients."""
    seconds = 0.0
    for call, cell in zip(trace.calls[begin:end], costed.cost.cells[begin:end], strict=True):
        infos = [trace.parameters[name] for name in call.parameters]
        transfers = 0.0
        for moved, times in ((infos, 2), ([info for info in infos if info.is_trained], 1)):
            if sizes := [info.gathered_bytes for info in moved]:
                # A tensor has one owner, which sends it to every peer.
                owned = max(sum(sizes) / costed.tensor / costed.weights, *sizes)
                transfers += times * costed.topology.estimate_scatter(
                    costed.tensor * costed.weights, costed.weights - 1, owned
                )
        hidden = OVERLAP * min(transfers, cell.forward + cell.backward) if costed.topology.is_direct else 0.0
        seconds += transfers - hidden
    return seconds


def _assign_micro_batches(costed: CostedLayout, runs: Sequence[StageCost], micro_batch_count: int) -> Sequence[int]:
    """Return the number of micro-batches per data-parallel replica."""
    group_size = 1 if costed.profile is None else costed.profile.group_size
    if len(set(costed.slow)) == 1 and group_size > 1:
        shares = split_rounds(micro_batch_count, len(costed.slow) // costed.weights, costed.weights, group_size)
        return [len(range(*share, costed.weights)) for share in shares for _ in range(costed.weights)]
    if len(set(costed.slow)) == 1:
        return [end - begin for begin, end in split_evenly(micro_batch_count, len(costed.slow))]
    loads = [sum(run.backward for run in runs[stage :: costed.stages]) for stage in range(costed.stages)]
    bottlenecks = [max(load * slowdown for load, slowdown in zip(loads, slow, strict=True)) for slow in costed.slow]
    return split_by_cost(micro_batch_count, bottlenecks, group_size=group_size)


def _slowed(costed: CostedLayout, survey: Survey, copies: int) -> Slowed:
    """Return the CPU contention function for the cores available to `copies` replicas."""
    cores = survey.cores * copies / len(costed.slow)
    return cache(lambda rows: slowness(costed.cost, rows * costed.tensor / cores) if cores else 1.0)


def _update_seconds(costed: CostedLayout, survey: Survey, optimizer: int) -> float:
    """Return the time of the gradient all-reduce and the optimizer step."""
    cost = costed.cost
    cells = costed.cost.cells
    copies = len(costed.slow)
    most = max(_weights(costed, stage) for stage in range(costed.stages)) / costed.weights
    weights = sum(cell.weights for cell in cells)
    exchange = costed.topology.estimate_dp_all_reduce(costed.tensor * costed.weights * costed.stages, most)
    update = cost.update * most / max(1, weights) / optimizer * max(map(max, costed.slow))
    return _slowed(costed, survey, copies)(copies * costed.stages) * (exchange + update)


def _weights(costed: CostedLayout, stage: int) -> int:
    return sum(costed.cost.cells[cell].weights for cell in costed.cells_of(stage))


def slowness(cost: Cost, each: float) -> float:
    """Return the interpolated slowdown factor at `each` ranks per core."""
    points = cost.crowd or ((1.0, 1.0),)
    if each >= points[-1][0]:
        return points[-1][1] * each / points[-1][0]
    for (begin, one), (end, other) in pairwise(((0.0, 1.0), *points)):
        if each <= end:
            return one + (other - one) * (each - begin) / (end - begin)
    raise AssertionError("the last point is above")


def _needs(costed: CostedLayout, stage: int, optimizer: int, survey: Survey) -> Needs:
    """Return the memory breakdown of a stage's rank in graph mode."""
    cost = costed.cost
    cells = costed.cost.cells
    stage_cells = [cells[cell] for cell in costed.cells_of(stage)]
    weights = sum(cell.weights for cell in cells)
    own = sum(cell.weights for cell in stage_cells)
    frozen = sum(cell.frozen for cell in stage_cells)
    states = (cost.state - weights - sum(cell.frozen for cell in cells)) * own / max(1, weights) / optimizer
    kept = cost.kept * sum(cell.forward for cell in stage_cells) / sum(cell.forward for cell in cells)
    waiting = 2 * (costed.stages - 1 - stage) * max(cell.gives for cell in cells)
    rest = survey.process + (COPIES - 1) * (own + frozen + states) + (GRADIENTS - 1) * own
    return Needs(own + frozen, own, round(states), round(kept + waiting), round(rest))


def _interpolate_cost(survey: Survey, tensor: int) -> Cost:
    """Return the cost per rank at tensor-parallel degree `tensor`, interpolated from the profile."""
    if tensor == 1 or survey.part is None:
        return survey.whole
    share = (ceil(survey.parts / tensor) - 1) / (survey.parts - 1)

    def between(part: float, whole: float) -> float:
        return part + (whole - part) * share

    split = survey.part
    unsplit = survey.whole
    cells = tuple(
        CellCost(
            between(a.forward, b.forward),
            round(between(a.weights, b.weights)),
            a.gives,
            round(between(a.frozen, b.frozen)),
        )
        for a, b in zip(split.cells, unsplit.cells, strict=True)
    )
    return Cost(
        cells,
        between(split.micro_batch, unsplit.micro_batch),
        between(split.update, unsplit.update),
        round(between(split.state, unsplit.state)),
        round(between(split.kept, unsplit.kept)),
        split.sums,
        between(split.loss, unsplit.loss),
        split.crowd,
    )
