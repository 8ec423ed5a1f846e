"""The startup trace on an NPU, which holds one partition of a large `ctx.Sum` at a time."""

import json
from contextlib import closing
from types import SimpleNamespace
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from benchmarks.emulated.models import DEEPSEEK_V3
from benchmarks.emulated.training import SHARED_PLACEHOLDERS
from service.planning.configs import parse_config
from service.planning.parallel_config import count_startup_bytes
from tests.cann.node import create_node
from tests.cann.worker import Worker
from workers.common.local_spec import checked, read_spec, work_of
from workers.common.wire.protocol import Layout, MemoryBudget
from workers.numerics.flat_buffer import aligned_zeros
from workers.numerics.mesh import Mesh
from workers.recipes.finetune import FOLDER as RECIPE

pytestmark = [pytest.mark.mindspore, pytest.mark.timeout(900)]
CONFIG = {"model_type": "deepseek_v3", "vocab_size": 256, "hidden_size": 512, "intermediate_size": 256}
CONFIG |= {"num_hidden_layers": 1, "first_k_dense_replace": 0, "n_routed_experts": 16, "n_group": 4}
CONFIG |= {"num_attention_heads": 2, "num_key_value_heads": 2, "q_lora_rank": 64, "kv_lora_rank": 64}
CONFIG |= {"moe_intermediate_size": 288, "num_nextn_predict_layers": 0}
DENSE = {"model_type": "qwen3", "vocab_size": 256, "hidden_size": 256, "intermediate_size": 512, "head_dim": 64}
DENSE |= {"num_hidden_layers": 2, "num_attention_heads": 4, "num_key_value_heads": 2}
DEVICE_BYTES = 64e9
HOST_BYTES = 128 << 30


def describe_job(folder, config, length, parts, **params):
    data = folder / "data.jsonl"
    data.write_text(f"{json.dumps({'input_ids': [index % 200 for index in range(length)]})}\n" * 2)
    params |= {"model": None, "config": config, "data": str(data), "validation": 0, "length": length, "parts": parts}
    spec = {"params": params | {"stack_experts": True}, "shards": 1, "shard_batch": 1}
    return spec | {"resources": {"npu": 1}, "precision": {"compute": "bf16"}}


def create_partitioner(work):
    from workers.rank.preparation.blocks import BlockPartitioner

    return BlockPartitioner(work, aligned_zeros)


def trace_both_ways(spec):
    """Return the process's peak after a startup by partitions, and the results of a trace of each kind."""
    from workers.compute.blocks import tracing, uploads
    from workers.compute.internals.memory_pool import HIGH_WATER_MARK, read_pool

    def trace():
        found = tracing.run_trace(program.blocks, program.traced.batch, program.traced.weights)
        uses = [record.uses for record in found.tape.records]
        return SimpleNamespace(digest=found.digest.hexdigest(), costs=found.costs, uses=uses)

    with patch.object(uploads, "MAX_WHOLE_SUM_BYTES", 0):
        program = create_partitioner(work_of(checked(read_spec(RECIPE) | spec, 1), RECIPE, 0, "")).program
        divided = trace()
        peak = read_pool(HIGH_WATER_MARK)
        divided.cast = program._cast_weights
    return SimpleNamespace(divided=divided, whole=trace(), peak=peak, whole_peak=read_pool(HIGH_WATER_MARK))


@pytest.mark.parametrize(
    "config", [CONFIG, pytest.param(DENSE, marks=pytest.mark.endurance)], ids=["experts", "sequence parallelism"]
)
def test_a_trace_by_partitions_has_the_digest_and_the_costs_of_the_whole_block(tmp_path, config):
    """Stored jobs compare the digest, and admission estimates each layout from the costs."""
    with closing(Worker(create_node(tmp_path))) as rank:
        found = rank.call(trace_both_ways, describe_job(tmp_path, config, 16, 2))
    assert (found.divided.digest, found.divided.uses) == (found.whole.digest, found.whole.uses)
    assert found.divided.cast, "weight sharding would gather the experts in bfloat16"
    for divided, whole in zip(found.divided.costs, found.whole.costs, strict=True):
        for name in "saved_bytes", "peak_bytes", "partitioned_bytes":
            assert getattr(divided, name) == pytest.approx(getattr(whole, name), rel=0.02), name


def test_the_trace_needs_at_most_twice_the_bound_by_which_submission_refuses_a_job(tmp_path):
    config = CONFIG | {"hidden_size": 1024, "moe_intermediate_size": 2048, "n_routed_experts": 32}
    with closing(Worker(create_node(tmp_path, shapes_only=True))) as rank:
        found = rank.call(trace_both_ways, describe_job(tmp_path, config, 16, 4))
    model = parse_config(config).model
    assert 1 <= found.peak / count_startup_bytes(model, 4) < 2
    assert 1 <= found.whole_peak / count_startup_bytes(model, 1) < 2


def admit(spec, layout, folder):
    """Return the peak of the startup. Raises ProgramError if a rank of the layout would not fit."""
    exec(SHARED_PLACEHOLDERS, {})
    work = work_of(checked(read_spec(RECIPE) | spec, 1), RECIPE, 0, "")
    budget = MemoryBudget(HOST_BYTES, layout.ranks, 8)
    partitioner = create_partitioner(replace(work, memory=budget, transport="hccl", storage=str(folder)))
    partitioner.admit(Mesh(layout, 0))
    return partitioner.memory.profile.process.peak


@pytest.mark.endurance
def test_deepseek_v3_is_admitted_with_all_weights_trained(tmp_path):
    spec = describe_job(tmp_path, DEEPSEEK_V3.config, 4096, 16) | {"shards": 512, "recompute": "all"}
    with closing(Worker(create_node(tmp_path, memory_gib=DEVICE_BYTES / 2**30, shapes_only=True))) as rank:
        peak = rank.call(admit, spec, Layout(tensor=16, stages=4, weights=16), tmp_path / "storage")
    assert count_startup_bytes(parse_config(DEEPSEEK_V3.config).model, 16) < peak < 20e9
