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
from typing import Any, Final

from service.planning.cores import Slowed
from service.planning.needs import Needs
from service.planning.pipeline import StageCost, pipeline_seconds
from service.planning.topology import Topology, build_topology
from workers.common.errors import ProgramError
from workers.common.wire.costs import CellCost, Cost, Survey
from workers.common.wire.protocol import Layout
from workers.memory.costs import tabulate_costs
from workers.memory.estimate import BlockProfile, estimate_ranks
from workers.memory.fitting import fit_stages
from workers.numerics.mesh import Mesh
from workers.numerics.placement import choose_stages
from workers.numerics.sampling import split_by_cost, split_evenly
from workers.numerics.schedules import Schedule, count_virtual_stages
from workers.numerics.stage_partition import StageRanges, partition_stages

SCHEDULES: Final[tuple[Schedule, ...]] = ("1f1b", "interleaved")
"""GPipe is omitted: it is never faster, and needs more memory."""
COPIES = 2
GRADIENTS = 4
"""Copies of the state and of the gradients in graph mode. Its startup probe needs more than a streaming checkpoint."""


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
    """Data-parallel degree. Optimizer state is sharded across groups of `optimizer` replicas."""
    seconds: float
    """Step time."""
    memory: int
    """Peak memory of the largest rank, in bytes."""
    needs: Needs
    """Breakdown of `memory`."""
    rank_memory: list[int]
    """Peak memory of each rank, in bytes."""


@dataclass(frozen=True, slots=True)
class CostedCut:
    """A partition of the model into virtual stages, with its costs."""

    cost: Cost
    tensor: int
    schedule: Schedule
    borders: StageRanges
    slow: Sequence[Slow]
    """One entry per data-parallel replica."""
    ways: Topology
    profile: BlockProfile | None = None
    """None in graph mode."""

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
    candidates = list[Choice]()
    slow = [max(speeds) / speed for speed in speeds] or [1.0] * ranks
    ways = build_topology(survey, ranks, nodes)
    for cut in _cut_blocks(survey, slow, ways, limit) if survey.blocks else _cuts(survey, ranks, slow, ways):
        copies = len(cut.slow)
        computing = dict[StageRanges, float]()
        for optimizer in (each for each in range(1, copies + 1) if copies % each == 0):
            if survey.sharding_obstacle and cut.tensor * cut.stages * optimizer > 1:
                continue
            of, each = _estimate_memory(cut, survey, optimizer, nodes)
            if of.borders not in computing:
                computing[of.borders] = _computing_seconds(of, survey)
            seconds = computing[of.borders] + _ending_seconds(of, survey, optimizer)
            peaks = [needs.total for needs in each]
            needs = each[peaks.index(max(peaks))]
            candidates.append(
                Choice(of.tensor, of.stages, of.schedule, optimizer, copies, seconds, max(peaks), needs, peaks)
            )
    return sorted(candidates, key=lambda choice: (choice.seconds, choice.memory))


def listed(candidates: Iterable[Choice], limit: int) -> list[dict[str, Any]]:
    """Serialize layouts for the API and CLI, those that fit first. `limit` is bytes per rank; 0 means unlimited."""
    each = [asdict(choice) | {"fits": not limit or choice.memory <= limit} for choice in candidates]
    return sorted(each, key=lambda choice: not choice["fits"])


def _cuts(survey: Survey, ranks: int, slow: Sequence[float], ways: Topology) -> Iterator[CostedCut]:
    """Yield a partition for each valid tensor-parallel degree, pipeline-parallel degree and schedule."""
    for tensor in range(1, min(survey.parts, ranks) + 1):
        cost = _shared(survey, tensor)
        rows = [max(slow[begin : begin + tensor]) for begin in range(0, ranks, tensor)]
        seconds = [cell.forward for cell in cost.cells]
        has_weights = [cell.weights + cell.frozen > 0 for cell in cost.cells]
        for stages in range(1, min(ranks // tensor, sum(has_weights)) + 1):
            copies, rest = divmod(ranks, tensor * stages)
            if rest or copies > survey.shards:
                continue
            each = [tuple(rows[begin : begin + stages]) for begin in range(0, len(rows), stages)]
            speeds = [1 / max(stage) for stage in zip(*each, strict=True)]
            for schedule in SCHEDULES if stages > 1 else SCHEDULES[:1]:
                if (
                    borders := partition_stages(seconds, has_weights, speeds * count_virtual_stages(schedule))
                ) is not None:
                    yield CostedCut(cost, tensor, schedule, borders, each, ways)


def _cut_blocks(survey: Survey, slow: Sequence[float], ways: Topology, limit: int) -> Iterator[CostedCut]:
    """Like `_cuts`, for blocks and eager mode."""
    profile = BlockProfile.from_json(survey.blocks)
    ranks = len(slow)
    profile = replace(profile, limit=limit or profile.limit)
    for tensor in range(1, min(survey.parts, ranks) + 1):
        cost = tabulate_costs(profile, tensor, survey.whole.update, survey.whole.crowd)
        rows = [max(slow[begin : begin + tensor]) for begin in range(0, ranks, tensor)]
        for stages in range(1, min(ranks // tensor, len(cost.cells)) + 1):
            copies, rest = divmod(ranks, tensor * stages)
            if rest or copies > survey.shards:
                continue
            each = [tuple(rows[begin : begin + stages]) for begin in range(0, len(rows), stages)]
            for schedule in SCHEDULES if stages > 1 else SCHEDULES[:1]:
                with suppress(ProgramError):  # the network cannot have this many stages
                    borders = choose_stages(profile.trace, Mesh(Layout(tensor, stages, schedule)))
                    yield CostedCut(cost, tensor, schedule, borders, each, ways, profile)


def _estimate_memory(of: CostedCut, survey: Survey, optimizer: int, nodes: int) -> tuple[CostedCut, list[Needs]]:
    """Return the partition with the boundaries that the ranks would choose, and the memory of each rank."""
    if of.profile is None:
        stages = [_needs(of, stage, optimizer, survey) for stage in range(of.stages)]
        return of, [needs for needs in stages for _ in range(of.tensor)] * len(of.slow)
    speeds = tuple(ceil(1000 / max(stage)) for stage in zip(*of.slow, strict=True) for _ in range(of.tensor))
    layout = Layout(of.tensor, of.stages, of.schedule, optimizer, speeds if len(set(speeds)) > 1 else ())
    borders = fit_stages(of.profile, layout)
    ranks = estimate_ranks(of.profile, layout, borders, layout.network * len(of.slow), is_one_node=nodes == 1)
    parts = [((rank.weights, rank.gradients, rank.optimizer, rank.activations), rank.peak) for rank in ranks]
    return replace(of, borders=borders), [Needs(*each, peak - sum(each)) for each, peak in parts]


def _computing_seconds(of: CostedCut, survey: Survey) -> float:
    """Return the forward and backward time for all micro-batches."""
    runs = _runs(of, survey)
    by_slowness = dict[Slow, Counter[int]]()
    for slow, micro_batch_count in zip(of.slow, _shares(of, runs, survey.shards), strict=True):
        by_slowness.setdefault(slow, Counter())[micro_batch_count] += 1
    return max(
        pipeline_seconds(
            of.schedule,
            [
                replace(run, forward=run.forward * many, backward=run.backward * many)
                for run, many in zip(runs, slow * count_virtual_stages(of.schedule), strict=True)
            ],
            copies,
            _slowed(of, survey, copies.total()),
        )
        for slow, copies in by_slowness.items()
    )


def _runs(of: CostedCut, survey: Survey) -> list[StageCost]:
    """Return each virtual stage's cost per micro-batch on the profiled machine."""
    cost = of.cost
    cells = of.cost.cells
    forward = sum(cell.forward for cell in cells)
    given = max(cell.gives for cell in cells)
    adding = cost.sums * of.ways.adding(of.tensor, given) if of.tensor > 1 else 0.0
    shares = [sum(cell.forward for cell in cells[begin:end]) / forward for begin, end in of.borders]
    pause = survey.pause / of.tensor / len(shares)
    backward = cost.micro_batch - cost.loss + adding
    sent = given / 2 if survey.has_half_activations else given
    hops = of.ways.hops(of.tensor, of.stages, sent) * count_virtual_stages(of.schedule)
    runs = [
        StageCost((forward + adding / 3) * share, backward * share, pause, hop)
        for share, hop in zip(shares, hops, strict=True)
    ]
    if of.profile is not None:  # stages keep their activations, and the simulation fuses the last one's passes
        backwards = [sum(cell.backward for cell in cells[begin:end]) for begin, end in of.borders]
        backwards[-1] += runs[-1].forward
        pairs = zip(runs, backwards, shares, strict=True)
        return [replace(run, backward=seconds + adding * share * 2 / 3) for run, seconds, share in pairs]
    runs[-1] = replace(runs[-1], backward=runs[-1].backward + cost.loss)
    return runs


def _shares(of: CostedCut, runs: Sequence[StageCost], micro_batch_count: int) -> Sequence[int]:
    """Return the number of micro-batches per data-parallel replica."""
    if len(set(of.slow)) == 1:
        return [end - begin for begin, end in split_evenly(micro_batch_count, len(of.slow))]
    loads = [sum(run.backward for run in runs[stage :: of.stages]) for stage in range(of.stages)]
    return split_by_cost(
        micro_batch_count, [max(load * many for load, many in zip(loads, slow, strict=True)) for slow in of.slow]
    )


def _slowed(of: CostedCut, survey: Survey, copies: int) -> Slowed:
    """Return the CPU contention function for the cores available to `copies` replicas."""
    cores = survey.cores * copies / len(of.slow)
    return cache(lambda rows: slowness(of.cost, rows * of.tensor / cores) if cores else 1.0)


def _ending_seconds(of: CostedCut, survey: Survey, optimizer: int) -> float:
    """Return the time of the gradient all-reduce and the optimizer step."""
    cost = of.cost
    cells = of.cost.cells
    copies = len(of.slow)
    most = max(_weights(of, stage) for stage in range(of.stages))
    weights = sum(cell.weights for cell in cells)
    exchange = of.ways.exchange(of.tensor * of.stages, most)
    update = cost.update * most / max(1, weights) / optimizer * max(map(max, of.slow))
    return _slowed(of, survey, copies)(copies * of.stages) * (exchange + update)


def _weights(of: CostedCut, stage: int) -> int:
    return sum(of.cost.cells[cell].weights for cell in of.cells_of(stage))


def slowness(cost: Cost, each: float) -> float:
    """Return the interpolated slowdown factor at `each` ranks per core."""
    points = cost.crowd or ((1.0, 1.0),)
    if each >= points[-1][0]:
        return points[-1][1] * each / points[-1][0]
    for (begin, one), (end, other) in pairwise(((0.0, 1.0), *points)):
        if each <= end:
            return one + (other - one) * (each - begin) / (end - begin)
    raise AssertionError("the last point is above")


def _needs(of: CostedCut, stage: int, optimizer: int, survey: Survey) -> Needs:
    """Return the memory breakdown of a stage's rank in graph mode."""
    cost = of.cost
    cells = of.cost.cells
    mine = [cells[cell] for cell in of.cells_of(stage)]
    weights = sum(cell.weights for cell in cells)
    own = sum(cell.weights for cell in mine)
    frozen = sum(cell.frozen for cell in mine)
    states = (cost.state - weights - sum(cell.frozen for cell in cells)) * own / max(1, weights) / optimizer
    kept = cost.kept * sum(cell.forward for cell in mine) / sum(cell.forward for cell in cells)
    waiting = 2 * (of.stages - 1 - stage) * max(cell.gives for cell in cells)
    rest = survey.process + (COPIES - 1) * (own + frozen + states) + (GRADIENTS - 1) * own
    return Needs(own + frozen, own, round(states), round(kept + waiting), round(rest))


def _shared(survey: Survey, tensor: int) -> Cost:
    """Return the cost per rank at tensor-parallel degree `tensor`, interpolated from the profile."""
    if tensor == 1 or survey.part is None:
        return survey.whole
    share = (-(-survey.parts // tensor) - 1) / (survey.parts - 1)

    def between(part: float, whole: float) -> float:
        return part + (whole - part) * share

    one = survey.part
    all_ = survey.whole
    cells = tuple(
        CellCost(
            between(a.forward, b.forward),
            round(between(a.weights, b.weights)),
            a.gives,
            round(between(a.frozen, b.frozen)),
        )
        for a, b in zip(one.cells, all_.cells, strict=True)
    )
    return Cost(
        cells,
        between(one.micro_batch, all_.micro_batch),
        between(one.update, all_.update),
        round(between(one.state, all_.state)),
        round(between(one.kept, all_.kept)),
        one.sums,
        between(one.loss, all_.loss),
        one.crowd,
    )
