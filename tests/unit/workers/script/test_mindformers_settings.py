"""The settings that keep MindFormers' global batch size, and the recognition of its files."""

import json
import re
import runpy
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.support.messages import pattern
from workers.common.errors import ProgramError
from workers.common.jobfolder.jobfile import read_spec
from workers.common.wire.hub_access import HubAccess
from workers.script.mindformers.checkpoints import Linker, find_newest, list_saved
from workers.script.mindformers.settings import (
    apply,
    find_graph_obstacle,
    find_graph_rank_limit,
    find_unsaved_state,
    resize,
)
from workers.snapshot.files import FileTracker
from workers.weights.pretrained.hub import ModelSource

Config = runpy.run_path(Path(__file__).parents[3] / "programs/scripts/mindformers/mindformers/config.py")["Config"]
GRAPH_YAML = "run_mode: train\nparallel_config:\n  data_parallel: &dp 2\nparallel:\n  dataset_strategy: [[*dp, 1]]\n"
PYNATIVE_YAML = "training:\n  steps: 10\ntrain_dataset:\n  dataloader: {}\n"


def build_config(batch=1, accumulation=1, tensor=1, stages=1, experts=1, **fields):
    layout = Config(
        data_parallel=4, model_parallel=tensor, context_parallel=1, pipeline_stage=stages, micro_batch_num=4
    )
    layout.expert_parallel = experts
    runner = Config(batch_size=batch, gradient_accumulation_steps=accumulation)
    parallel = Config(parallel_mode=1, dataset_strategy=[[4, 1], [4, 1, 1, 1]], enable_parallel_optimizer=True)
    parallel.parallel_optimizer_config = Config(optimizer_weight_shard_size=2)
    fields.setdefault("callbacks", [])
    return Config(use_parallel=True, parallel_config=layout, runner_config=runner, parallel=parallel, **fields)


@pytest.mark.parametrize(
    ("config", "ranks", "expected"),
    [
        (build_config(batch=2, accumulation=3), 2, (2, 4, 3)),
        (build_config(batch=2, accumulation=3), 3, (3, 8, 1)),
        (build_config(accumulation=8, tensor=2), 16, (8, 1, 4)),
        (build_config(accumulation=8, stages=2), 16, (8, 1, 2)),  # a pipeline ignores accumulation
    ],
)
def test_another_rank_count_keeps_the_global_batch(config, ranks, expected):
    replicas, batch, count = expected
    is_pipelined = config.parallel_config.pipeline_stage > 1
    assert resize(config, ranks) == {
        "parallel_config.data_parallel": replicas,
        "runner_config.batch_size": batch,
        "parallel_config.micro_batch_num" if is_pipelined else "runner_config.gradient_accumulation_steps": count,
        "parallel.dataset_strategy": [[replicas, 1], [replicas, 1, 1, 1]],
    }


@pytest.mark.parametrize(("stages", "name"), [(1, "gradient_accumulation_steps"), (2, "micro_batch_num")])
def test_the_expert_bias_callback_follows_the_number_of_micro_batches(stages, name):
    callbacks = [{"type": "MFLossMonitor"}, {"type": "TopkBiasBalanceCallback", name: 4}]
    config = build_config(accumulation=4, stages=stages, callbacks=callbacks)
    changes = apply(config, resize(config, 8 * stages))
    assert config.callbacks == [{"type": "MFLossMonitor"}, {"type": "TopkBiasBalanceCallback", name: 2}]
    assert changes[f"callbacks.1.{name}"] == 2
    assert "runner_config.batch_size" not in changes


@pytest.mark.parametrize(
    ("config", "counts"),
    [
        (build_config(), [1, 2, 4]),
        (build_config(tensor=2), [2, 4, 8]),
        (build_config(stages=4), [4, 8, 16]),  # more replicas would leave fewer micro-batches than stages
        (build_config(tensor=2, experts=4), [4, 8]),
        (build_config(optimizer=Config(type="Muon")), [2, 4]),
        (build_config(lr_scale=True), [4]),
    ],
)
def test_other_rank_counts_do_not_fit(config, counts):
    assert [ranks for ranks in range(1, 65) if resize(config, ranks) is not None] == counts


@pytest.mark.parametrize(("loader", "limit"), [("HFDataLoader", ""), ("TFRecordDataset", "type: TFRecordDataset")])
def test_a_loader_that_shards_in_another_way_prevents_a_rescale(loader, limit):
    assert find_graph_rank_limit(build_config(train_dataset=Config(data_loader=Config(type=loader)))) == limit


@pytest.mark.parametrize(("mode", "obstacle"), [(True, ""), ("process", "async_save: process")])
def test_saves_in_another_process_prevent_a_resume(mode, obstacle):
    config = build_config(checkpoint=Config(async_save=mode), callbacks=[Config(type="CheckpointMonitor")])
    assert find_graph_obstacle(config) == obstacle


@pytest.mark.parametrize(
    ("file", "text", "given", "code"),
    [
        ("qwen3.yaml", GRAPH_YAML, "qwen3.yaml", "mindformers_config"),
        ("qwen3.yaml", PYNATIVE_YAML, "qwen3.yaml", "mindformers_config"),
        ("qwen3.yaml", "base_config: base.yaml\nseed: 1\n", "qwen3.yaml", "mindformers_config"),
        ("checkpoint/latest_checkpointed_iteration.txt", "5", "", "mindformers_checkpoint"),
        ("iteration_00000005/common.json", "{}", "iteration_00000005", "mindformers_checkpoint"),
        ("rank_0/qwen3_rank_0-5_1.safetensors", "", "", "mindformers_checkpoint"),
        ("qwen3_rank_0-5_1.ckpt", "", "qwen3_rank_0-5_1.ckpt", "mindformers_checkpoint"),
    ],
)
def test_a_file_of_mindformers_is_named_as_a_job_or_a_model(tmp_path, file, text, given, code):
    (tmp_path / file).parent.mkdir(exist_ok=True)
    (tmp_path / file).write_text(text)
    message = pattern(code, path=re.escape(str(tmp_path / given)))
    with pytest.raises(ValueError, match=message):
        read_spec(tmp_path / given)
    with pytest.raises(ProgramError, match=message):
        ModelSource(HubAccess()).fetch(tmp_path / given)


def test_a_folder_s_job_yaml_may_be_of_mindformers(tmp_path):
    (tmp_path / "job.yaml").write_text(GRAPH_YAML)
    with pytest.raises(ValueError, match=pattern("mindformers_config")):
        read_spec(tmp_path)


def test_a_node_that_sees_only_its_part_of_each_checkpoint_keeps_two_of_them(tmp_path):
    linker = Linker(tmp_path / "links", FileTracker(tmp_path, tmp_path / "store", 0), 0, 2, 1, steps_total=10)
    folder = tmp_path / "rank_0"
    folder.mkdir()
    for step in 2, 4, 6:
        (folder / "net.ckpt").touch()
        (folder / "new").write_text(json.dumps({"last_epoch": step, "last_step": 1, "last_ckpt_file": "net.ckpt"}))
        linker.observe_event("os.rename", (folder / "new", folder / "meta.json", -1, -1))
    assert [each.step for each in list_saved(linker.folder)] == [4, 6]
    assert find_newest(linker.folder, is_legacy=True) is None


@pytest.mark.parametrize(
    ("name", "attributes", "features"),
    [
        ("Dropout", {"p": 0.1}, ["dropout"]),
        ("Dropout", {"p": 0.0, "keep_prob": 0.5}, []),  # MindSpore's keeps the unused default
        ("Dropout", {"keep_prob": 0.9}, ["dropout"]),
        ("FlashAttention", {"attention_dropout": 0.1}, ["dropout"]),
        ("SelfAttention", {"keep_prob": 1.0}, []),
        ("LpNorm", {"p": 2}, []),
        ("DynamicLossScaleUpdateCell", {"scale_window": 1000}, ["scale_sense"]),
    ],
)
def test_state_that_checkpoints_lack_is_found_in_the_cells(name, attributes, features):
    cell = type(name, (), attributes)()
    assert find_unsaved_state([SimpleNamespace(cells_and_names=lambda: [("", cell)])]) == features
