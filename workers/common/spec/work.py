"""Conversion of a job spec to the configuration (`Work`) that a rank process receives at startup."""

import math
from typing import Any, Literal

import msgspec

from workers.common.spec.model import JobFields, KeepBest
from workers.common.wire.protocol import AnomalyPolicy, Cadence, MemoryBudget, Monitor, Precision, Work


def build_work(spec: JobFields, job: str, host: int, storage: str, **overrides: Any) -> Work:
    """Build a rank's configuration. `overrides` are the fields of Work that the launcher determines."""
    compute = spec.precision.compute
    compress = spec.compress
    gradients: Literal["fp32", "bf16"] = "fp32" if compress.gradients == "fp32" else "bf16"
    is_one_bit = compress.gradients == "1bit"
    work = Work(
        job=job,
        host=host,
        storage=storage,
        listen="",
        code=spec.bundle,
        entry=spec.program,
        params=spec.params,
        script=tuple(spec.script) if spec.is_plain_script else (),
        elastic_script=tuple(spec.script) if spec.elastic else (),
        resume=spec.resume,
        goal=spec.goal,
        python=spec.python or "",
        seed=spec.seed,
        shards=spec.micro_batch_count,
        shard_batch=spec.shard_batch,
        accumulation_group_size=spec.accumulation_group_size,
        steps=spec.steps,
        epochs=math.ceil(spec.epochs) if spec.epochs else None,
        exact_epochs=spec.epochs,
        shuffle=spec.shuffle,
        checkpoint=Cadence(
            spec.checkpoint.every_steps,
            spec.checkpoint.every_seconds,
            spec.checkpoint.keep_every,
            tuple(spec.checkpoint.keep_at),
        ),
        anomaly=AnomalyPolicy(spec.on_anomaly, **spec.anomaly.model_dump()),
        audit=spec.audit,
        replay="check" if spec.replay_of else "",
        replay_of=spec.replay_of or "",
        evaluate_every=spec.evaluate_every,
        pace_seconds=spec.pace_ms / 1000,
        patience=spec.limits.step,
        threads=spec.threads,
        convolutions=spec.convolutions,
        cpu=spec.resources.cpu,
        npu=spec.resources.npu,
        environment=spec.environment,
        legacy_numerics=False,
        separates_releases=True,
        eval_on_start=spec.eval_on_start,
        gpu=spec.resources.gpu,
        is_relaxed=spec.determinism == "relaxed",
        layout=spec.layout.wire,
        execution=spec.execution,
        is_execution_default=spec.is_execution_default,
        recompute=spec.recompute,
        conformance=spec.conformance,
        transport=spec.transport,
        memory=MemoryBudget(spec.resources.memory),
        data=spec.data,
        monitor=_build_monitor(spec),
        precision=Precision(compute, spec.precision.loss_scale, compress.activations, gradients, is_one_bit),
    )
    return msgspec.structs.replace(work, **overrides)


def _build_monitor(spec: JobFields) -> Monitor | None:
    best = spec.keep_best or KeepBest(metric="eval_loss")
    stopping = spec.early_stopping
    if stopping is not None:
        return Monitor(best.metric, best.mode or "min", stopping.patience, stopping.min_delta)
    return None if spec.keep_best is None else Monitor(best.metric, best.mode or "min")
