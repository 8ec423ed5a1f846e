"""The memory model, stage fitting and admission, on a synthetic trace."""

from dataclasses import replace

import pytest

from service.planning.layouts import choices
from tests.support.messages import has_code
from workers.common.wire.costs import Survey
from workers.common.wire.hccl import choose_buffer_mib
from workers.common.wire.protocol import Layout, Member, MemoryBudget, Plan
from workers.memory.admission import HostMemory, check_device_layout, check_graph_rank, check_layout, check_resharding
from workers.memory.costs import tabulate_costs
from workers.memory.estimate import BlockProfile, ProcessMemory, RolloutCost, estimate_hccl_buffers, estimate_ranks
from workers.memory.fitting import fit_stages
from workers.memory.system import count_cores, read_available_memory, read_node_memory
from workers.numerics.mesh import Mesh, list_communicators
from workers.numerics.placement import BlockCall, CallCost, ParameterInfo, Trace

MB = 10**6
UNLIMITED = 10**12


def make_profile(seconds=(3,) * 8, limit=UNLIMITED, **changes):
    """Eight frozen blocks of 100 MB that each keep 1 MB, in a process of 300 MB."""
    cost = replace(CallCost(saved_bytes=MB, peak_bytes=3 * MB, forward_seconds=1), **changes)
    calls = tuple(
        BlockCall(f"b{i}", each, frozenset({f"w{i}"}), frozenset(), (1000,), cost) for i, each in enumerate(seconds)
    )
    parameters = {f"w{i}": ParameterInfo(100 * MB, False, False, None, False) for i in range(8)}
    return BlockProfile(Trace(calls, parameters, ()), {}, ProcessMemory(300 * MB, 100 * MB), 8, limit)


@pytest.mark.parametrize(
    ("schedule", "is_recomputed", "expected"),
    [("1f1b", False, [14, 6]), ("gpipe", False, [34, 6]), ("gpipe", True, [3, 3])],
)
def test_activations_follow_the_schedule_and_recomputation(schedule, is_recomputed, expected):
    ranks = estimate_ranks(make_profile(is_recomputed=is_recomputed), Layout(1, 2, schedule), ((0, 4), (4, 8)))
    assert [rank.activations // MB for rank in ranks] == expected


@pytest.mark.parametrize(("limit", "boundary"), [(UNLIMITED, 7), (950 * MB, 5), (730 * MB, 4)])
def test_stage_boundaries_move_only_as_far_as_the_limit_requires(limit, boundary):
    assert fit_stages(make_profile((1,) * 7 + (7,), limit), Layout(stages=2)) == ((0, boundary), (boundary, 8))


def test_boundaries_under_a_tight_limit_do_not_depend_on_timings():
    profiles = [make_profile(seconds, 620 * MB, saved_bytes=0) for seconds in ((2,) + (1,) * 7, (1,) * 7 + (2,))]
    assert len({fit_stages(profile, Layout(stages=3)) for profile in profiles}) == 1


def make_rollout_profile():
    profile = make_profile()
    calls = tuple(replace(call, index=index) for index, call in enumerate(profile.trace.calls))
    caches, converted = ({f"w{i}": size * MB for i in range(4, 8)} for size in (50, 20))
    cost = RolloutCost(64, frozenset(range(4, 8)), caches, {}, converted, {})
    profile = replace(profile, trace=replace(profile.trace, calls=calls), rollouts=cost)
    return BlockProfile.from_json(profile.to_json())


def check(layout, budget, node=UNLIMITED, is_supported=True):
    return check_layout(make_profile(), Mesh(layout), budget, node, lambda layout: is_supported)


def check_device(profile, layout, ranks=1, host_bytes=UNLIMITED):
    budget = MemoryBudget(ranks=ranks, node_ranks=ranks)
    return check_device_layout(profile, layout, budget, "npu", HostMemory(host_bytes, 0), lambda layout: True)


def test_a_refusal_names_the_smallest_layout_that_is_admitted():
    budget = MemoryBudget(650 * MB)
    assert has_code(check(Layout(), budget), "memory_rank", needs="1,115 MB", limit="650 MB")
    assert has_code(check(Layout(stages=2), budget), "memory_use_layout", layout="stages=3")
    assert check(Layout(stages=3), budget) is None
    assert has_code(check(Layout(), budget, is_supported=False), "memory_no_layout")


@pytest.mark.parametrize(
    ("layout", "is_on_device", "expected"),
    [
        (Layout(), False, [4 * 50 + 50 + 4 * 20]),
        (Layout(), True, [4 * 50 + 50 + 4 * 20]),
        (Layout(stages=2), False, [14, 4 * 50 + 50 + 4 * 20]),
        (Layout(weights=2), True, [4 * 50 + 50 + 4 * 20 + 2 * 100] * 2),
    ],
)
def test_a_rank_counts_the_cache_and_the_weights_of_its_rollouts(layout, is_on_device, expected):
    """The first four blocks are a reference. A cache is copied, one block at a time, when sequences finish."""
    stages = ((0, 4), (4, 8)) if layout.stages > 1 else ((0, 8),)
    ranks = estimate_ranks(replace(make_rollout_profile(), is_on_device=is_on_device), layout, stages)
    assert [rank.activations // MB for rank in ranks] == expected


def test_a_refusal_for_the_cache_names_the_rollout_batch_size():
    refusal = check_layout(make_rollout_profile(), Mesh(Layout()), MemoryBudget(1200 * MB), UNLIMITED, bool)
    assert has_code(refusal, "rollouts_cache", needs="200 MB", rows="64")
    assert check(Layout(), MemoryBudget(1200 * MB)) is None


def test_only_the_ranks_on_a_node_count_against_it():
    assert check(Layout(), MemoryBudget(ranks=2, node_ranks=1), 2000 * MB) is None
    assert has_code(check(Layout(), MemoryBudget(ranks=2, node_ranks=2), 2000 * MB), "memory_node", needs="2,129 MB")


def test_a_device_holds_the_partial_sums_and_its_host_the_checkpoint():
    frozen = make_profile(limit=2000 * MB)
    parameters = {**frozen.trace.parameters, "w0": ParameterInfo(100 * MB, True, False, None, False)}
    profile = replace(
        frozen,
        trace=replace(frozen.trace, parameters=parameters),
        optimizer_bytes={"w0": 200 * MB},
        process=ProcessMemory(5 * MB),
        is_on_device=True,
    )
    # Constants, weights, optimizer state, three partial sums of eight micro-batches, and activations.
    assert estimate_ranks(profile, Layout(), ((0, 8),))[0].peak == (5 + 800 + 200 + 300 + 10) * MB
    assert check_device(profile, Layout()) is None
    assert has_code(check_device(profile, Layout(), host_bytes=0), "device_host_memory", needs="1,300 MB")


@pytest.mark.parametrize(("group_size", "copies"), [(1, 10), (32, 4)])
def test_a_gradient_is_a_whole_copy_also_in_mixed_precision(group_size, copies):
    """Autograd returns the gradient of a float32 weight in float32, also if the pass has read it in 16 bits."""
    profile = make_trained_profile(micro_batches=1024, group_size=group_size, hccl_scope="node")
    parameters = {name: replace(info, is_cast=True) for name, info in profile.trace.parameters.items()}
    profile = replace(profile, trace=replace(profile.trace, parameters=parameters))
    assert max(rank.gradients for rank in estimate_ranks(profile, Layout(), ((0, 8),), 7)) == copies * 800 * MB


def make_trained_profile(**changes):
    """Eight trained blocks of 100 MB with Adam's state, in eight tensors each, on an NPU."""
    frozen = make_profile()
    names = [[f"w{i}.{j}" for j in range(8)] for i in range(8)]
    calls = tuple(replace(call, parameters=frozenset(names[i]), index=i) for i, call in enumerate(frozen.trace.calls))
    parameters = {name: ParameterInfo(100 * MB // 8, True, False, None, False) for each in names for name in each}
    fields = {"process": ProcessMemory(0), "is_on_device": True, "has_resident_gradients": True} | changes
    return replace(
        frozen, trace=Trace(calls, parameters, ()), optimizer_bytes=dict.fromkeys(parameters, 25 * MB), **fields
    )


@pytest.mark.parametrize("is_on_device", [False, True])
def test_weight_sharding_divides_the_whole_state(is_on_device):
    profile = make_trained_profile(is_on_device=is_on_device, micro_batches=32)
    [whole] = estimate_ranks(profile, Layout(), ((0, 8),))
    ranks = estimate_ranks(profile, Layout(weights=4), ((0, 8),))
    assert {(rank.weights, rank.optimizer) for rank in ranks} == {(200 * MB, 400 * MB)}
    assert all(0 < rank.gradients <= whole.gradients / 4 for rank in ranks)
    for rank in ranks:
        state = rank.weights + rank.gradients + rank.optimizer
        assert state + 150 * MB < rank.peak < whole.peak / 2, "the peers' parts of two blocks are gathered"


def test_with_hccl_the_device_has_the_gradients_and_the_communicators():
    through_host, direct = (make_trained_profile(hccl_scope=scope) for scope in ("none", "node"))
    peaks = [estimate_ranks(profile, Layout(), ((0, 8),), 8)[0].peak for profile in (through_host, direct)]
    assert peaks[1] - peaks[0] == 800 * MB + (128 << 20), "the all-reduce's staging, and one communicator"
    assert estimate_ranks(direct, Layout(), ((0, 8),), 8, is_one_node=False)[0].peak == peaks[0]
    assert check_device(direct, Layout(), 8, 500 * MB) is None
    assert has_code(check_device(through_host, Layout(), 8, 500 * MB), "device_host_memory")


def test_two_levels_take_more_staging_and_another_communicator():
    profile = make_trained_profile(hccl_scope="cluster", micro_batches=16)
    one, two = (estimate_ranks(profile, Layout(), ((0, 8),), 16, is_one_node=each)[0].peak for each in (True, False))
    assert two - one == 800 * MB // 8 + (128 << 20)


@pytest.mark.parametrize("layout", [Layout(2, 2, weights=2), Layout(stages=3), Layout(stages=4), Layout(weights=4)])
def test_the_estimate_counts_every_communicator(layout):
    members = tuple(Member(rank, rank, "", 0, 1) for rank in range(2 * layout.ranks))
    plan = Plan("j", 1, 1, members, "", None, layout=layout)
    buffers = [sum(choose_buffer_mib(len(ranks)) for ranks in list_communicators(plan, each.rank)) for each in members]
    assert estimate_hccl_buffers(layout, 2) == 2 * max(buffers) << 20


def test_a_device_refusal_suggests_sharding_the_weights_over_the_ranks():
    profile = make_trained_profile(limit=1500 * MB)
    why = check_device(profile, Layout(), 8)
    assert has_code(why, "device_memory")
    assert has_code(why, "memory_use_layout", layout="weights=8")
    assert check_device(profile, Layout(weights=8), 8) is None


def plan_trained(ranks, **changes):
    profile = make_trained_profile(**changes)
    costs = tabulate_costs(profile, 1, 0.0, ())
    return choices(Survey(costs, 1, None, 0, 1e12, 8, blocks=profile.to_json(), device_memory=UNLIMITED), ranks)


def test_the_plan_prefers_a_layout_that_loses_no_steps_to_equally_fast_weight_sharding():
    found = [choice for choice in plan_trained(4, hccl_scope="node") if (choice.stages, choice.optimizer) == (1, 1)]
    plain, sharded = (choice for choice in found if choice.weights != 2)
    assert (plain.weights, sharded.weights, sharded.transport) == (1, 4, "hccl")
    assert 0.99 * plain.seconds < sharded.seconds < plain.seconds, "the gathers overlap with computation"
    assert sharded.memory < plain.memory / 2
    through_host = next(choice for choice in plan_trained(4) if choice.weights == 4)
    assert (through_host.transport, through_host.seconds > 1.03 * sharded.seconds) == ("host", True)


def test_the_plan_uses_hccl_on_the_checked_rank_counts_at_the_measured_speed():
    def plan(**changes):
        return next(choice for choice in plan_trained(4, hccl_scope="node", **changes) if choice.weights == 4)

    assert [plan(hccl_ranks={"node": ranks}).transport for ranks in (3, 4)] == ["host", "hccl"]
    assert plan(hccl_speeds={"node": 1e6}).seconds > 1.5 * plan().seconds


def test_the_plan_omits_weight_sharding_that_the_program_rules_out():
    trace = replace(make_trained_profile().trace, weights_obstacle="a side channel")
    profile = replace(make_trained_profile(), trace=trace)
    survey = Survey(tabulate_costs(profile, 1, 0.0, ()), 1, None, 0, 1e12, 8, blocks=profile.to_json())
    assert {choice.weights for choice in choices(survey, 4)} == {1}


def test_a_live_change_holds_the_union_of_both_partitions():
    arguments = (MemoryBudget(750 * MB), UNLIMITED)
    old = Mesh(Layout(stages=2), 0)
    assert check_resharding(make_profile(), old, Mesh(Layout(stages=4), 1), *arguments) is None
    assert has_code(check_resharding(make_profile(), old, Mesh(Layout(stages=4), 2), *arguments), "memory_resharding")


def test_graph_mode_is_checked_against_a_lower_bound():
    assert check_graph_rank(300 * MB, 100 * MB, 800 * MB) is None
    assert has_code(check_graph_rank(300 * MB, 100 * MB, 799 * MB), "memory_graph")


def test_planned_stages_do_not_recompute():
    profile = make_profile()
    survey = Survey(tabulate_costs(profile, 1, 0.0, ()), 1, None, 0, 1e12, 8, blocks=profile.to_json())
    found = {choice.stages: choice for choice in choices(survey, 2) if (choice.schedule, choice.weights) == ("1f1b", 1)}
    assert [found[1].seconds, found[2].seconds] == pytest.approx([4 * 24, (8 + 1) * 12])
    assert [peak // MB for peak in found[2].rank_memory] == [718, 710]


@pytest.mark.parametrize(
    ("membership", "limits", "expected"),
    [
        ("0::/a/b", {"a/b/memory.max": "max", "a/memory.max": "5000"}, 5000),
        ("3:cpu:/x\n4:memory:/hidden", {"memory/memory.limit_in_bytes": "6000"}, 6000),
        ("0::/", {}, 8192),
    ],
)
def test_node_memory_is_the_lowest_limit_plus_swap(tmp_path, membership, limits, expected):
    files = {"proc/meminfo": "MemTotal:  8 kB\nSwapTotal: 1 kB", "proc/self/cgroup": membership}
    for name, text in (files | {f"sys/fs/cgroup/{name}": text for name, text in limits.items()}).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert read_node_memory(tmp_path) == expected + 1024


@pytest.mark.parametrize(
    ("membership", "limits", "expected"),
    [
        ("0::/pod/rank", {"pod/cpu.max": "250000 100000", "pod/rank/cpu.max": "max 100000"}, 3),
        ("0::/", {"cpu.max": "900000 100000"}, 8),
        ("3:cpu,cpuacct:/a", {"cpu,cpuacct/cpu.cfs_quota_us": 50, "cpu,cpuacct/cpu.cfs_period_us": 100}, 1),
        ("3:cpu:/", {"cpu/cpu.cfs_quota_us": -1, "cpu/cpu.cfs_period_us": 100}, 8),
    ],
)
def test_the_core_count_respects_cpu_quotas(tmp_path, monkeypatch, membership, limits, expected):
    monkeypatch.setattr("os.sched_getaffinity", lambda _: set(range(8)))
    files = {"proc/self/cgroup": membership} | {f"sys/fs/cgroup/{name}": text for name, text in limits.items()}
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert count_cores(tmp_path) == expected


@pytest.mark.parametrize(
    ("membership", "files", "expected"),
    [
        ("0::/", {"memory.max": "max"}, 4096),
        ("0::/", {"memory.max": 3000, "memory.current": 2500, "memory.stat": "anon 2000\ninactive_file 400"}, 900),
        (
            "4:memory:/",
            {
                "memory/memory.limit_in_bytes": 3000,
                "memory/memory.usage_in_bytes": 2900,
                "memory/memory.stat": "active_file 1\ntotal_active_file 50",
            },
            150,
        ),
    ],
)
def test_available_memory_respects_cgroup_limits_and_counts_the_page_cache(tmp_path, membership, files, expected):
    system = {"proc/meminfo": "MemAvailable:  4 kB", "proc/self/cgroup": membership}
    for name, text in (system | {f"sys/fs/cgroup/{name}": text for name, text in files.items()}).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert read_available_memory(tmp_path) == expected
