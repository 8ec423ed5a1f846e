"""Decisions about a MindFormers configuration. That of the graph trainer gives None for any absent key."""

import math
import os
from collections.abc import Iterable
from typing import Any

from workers.script.mindformers.checkpoints import Saved

Settings = dict[str, Any]
"""Values by dotted key."""
SEMI_AUTO_PARALLEL = (1, "SEMI_AUTO_PARALLEL")
STRIDED_LOADERS = ("BlendedMegatronDatasetDataLoader", "HFDataLoader", "MindDataset")
"""These give every n-th sample to a replica, so a step has the same samples on any number of replicas."""


def count_replica_ranks(config: Any) -> int:
    """Return the ranks of one data-parallel replica."""
    layout = config.parallel_config
    return math.prod(layout.get(key) or 1 for key in ("model_parallel", "context_parallel", "pipeline_stage"))


def is_sharded(config: Any) -> bool:
    """Return whether `parallel_config` determines the number of ranks."""
    return bool(config.use_parallel) and config.parallel.parallel_mode in SEMI_AUTO_PARALLEL


def resize(config: Any, ranks: int) -> Settings | None:
    """Return the changes that keep the global batch on this number of ranks, or None if there are none that do.

    `batch_size` changes first. Each micro-batch then has the same samples over all replicas, so tokens keep their
    weights in the loss. Fewer micro-batches are the last resort.
    """
    layout = config.parallel_config
    runner = config.runner_config
    replicas, spare_ranks = divmod(ranks, count_replica_ranks(config))
    if spare_ranks:
        return None
    if replicas == (layout.data_parallel or 1):
        return {}
    if replicas * layout.model_parallel % (layout.expert_parallel or 1) or replicas < _count_muon_shards(config):
        return None
    is_pipelined = layout.pipeline_stage > 1
    count_key = "parallel_config.micro_batch_num" if is_pipelined else "runner_config.gradient_accumulation_steps"
    count = config.get_value(count_key) or 1
    samples, spare_samples = divmod(layout.data_parallel * runner.batch_size * count, replicas)
    new_count = math.gcd(samples, count)
    if spare_samples or new_count < layout.pipeline_stage or config.lr_scale:  # `lr_scale` multiplies by the ranks
        return None
    settings: Settings = {"parallel_config.data_parallel": replicas, "runner_config.batch_size": samples // new_count}
    if isinstance(strategy := config.parallel.dataset_strategy, list):
        settings["parallel.dataset_strategy"] = [[replicas, *rest] for _, *rest in strategy]
    # TopkBiasBalanceCallback derives the experts' target load from its own copy of the count.
    name = count_key.partition(".")[2]
    copies = [f"callbacks.{index}.{name}" for index, each in enumerate(config.callbacks) if each.get(name) == count]
    return settings | dict.fromkeys([count_key, *copies], new_count)


def apply(config: Any, settings: Settings) -> Settings:
    """Change the configuration, and return the settings that had another value."""
    changes = {}
    for key, value in settings.items():
        if key.startswith("callbacks."):  # MindFormers' dotted keys cannot index a list
            _, index, name = key.split(".")
            previous = config.callbacks[int(index)][name]
            config.callbacks[int(index)][name] = value
        else:
            previous = config.get_value(key)
            config.set_value(key, value)
        if previous != value:
            changes[key] = value
    return changes


def _count_muon_shards(config: Any) -> int:
    """Return the number of replicas over which Muon shards its state. Unlike other optimizers, it needs them all."""
    if config.get_value("optimizer.type") != "Muon" or not config.parallel.enable_parallel_optimizer:
        return 1
    return config.get_value("parallel.parallel_optimizer_config.optimizer_weight_shard_size") or 1


def resume(config: Any, saved: Saved, rank: int, data_position: int) -> Settings:
    """Return the settings that load the weights, optimizer state and data position of a checkpoint.

    They replace those that name the job's initial weights.
    """
    legacy_file = next((path.name for path in saved.path.glob(f"rank_{rank}/*")), "")
    settings: Settings = {"load_checkpoint": str(saved.path), "resume_training": True, "auto_trans_ckpt": False}
    settings["load_ckpt_format"] = legacy_file.rpartition(".")[2] or "safetensors"
    if legacy_file:
        settings["resume_training"] = legacy_file
        settings["remove_redundancy"] = any(each.get("remove_redundancy") for each in config.callbacks)
    if config.checkpoint:  # this section takes precedence
        settings |= {"checkpoint.load_path": str(saved.path), "checkpoint.no_load_optim": False}
    if config.ignore_data_skip or config.data_skip_steps:
        settings |= {"ignore_data_skip": False, "data_skip_steps": data_position}
    return settings


def find_graph_obstacle(config: Any) -> str:
    """Return the setting because of which Muster cannot resume the graph trainer, once that has converted them."""
    if config.checkpoint is None:
        return "MindFormers < 2.0"
    monitor = config.monitor_config
    callbacks = [each["type"] for each in config.callbacks]
    return _select_first(
        {
            "callbacks without CheckpointMonitor": "CheckpointMonitor" not in callbacks,
            "no_save_optim: True": config.checkpoint.no_save_optim and not config.use_legacy_format,
            "streaming: True": config.get_value("train_dataset.data_loader.streaming"),
            # MindFormers then declares a checkpoint complete while its files are still being written.
            "async_save: process": config.checkpoint.async_save == "process",
            # With these, MindFormers selects the checkpoint itself.
            "health_checkpoint": monitor and monitor.get_value("health_checkpoint.embedding_local_norm_threshold"),
            "MS_ENABLE_TFT": os.environ.get("MS_ENABLE_TFT"),
        }
    )


def find_pynative_obstacle(config: Any) -> str:
    """Return the setting because of which Muster cannot resume the PyNative trainer."""
    return _select_first(
        {
            "enable_save: False": not config.checkpoint.enable_save,
            "no_save_optim: True": config.checkpoint.no_save_optim,
            "streaming: True": getattr(config.train_dataset.dataloader, "streaming", False),
        }
    )


def find_graph_rank_limit(config: Any) -> str:
    """Return the setting because of which the graph trainer's checkpoints need their own number of ranks."""
    loader = config.get_value("train_dataset.data_loader.type")
    return _select_first(
        {
            "use_parallel: False": not config.use_parallel,
            f"parallel_mode: {config.parallel.parallel_mode}": not is_sharded(config),
            "use_legacy_format: True": config.use_legacy_format,
            "lr_scale: True": config.lr_scale,
            f"type: {loader}": loader not in STRIDED_LOADERS and not config.parallel.full_batch,
        }
    )


def find_unsaved_state(networks: Iterable[Any]) -> list[str]:
    """Return the features whose state MindFormers' checkpoints lack.

    The configuration cannot tell: a model's own files and defaults also set dropout rates.
    """
    cells = [cell for network in networks for _, cell in network.cells_and_names()]
    features = {
        "dropout": any(map(_has_dropout, cells)),
        "scale_sense": any(hasattr(cell, "scale_window") for cell in cells),  # dynamic loss scaling
    }
    return [name for name, is_used in features.items() if is_used]


def _has_dropout(cell: Any) -> bool:
    rate = getattr(cell, "p" if "Dropout" in type(cell).__name__ else "attention_dropout", None)
    if isinstance(rate, int | float):
        return rate > 0
    keep_prob = getattr(cell, "keep_prob", None)
    return isinstance(keep_prob, float) and keep_prob < 1


def _select_first(conditions: dict[str, Any]) -> str:
    return next((name for name, holds in conditions.items() if holds), "")
