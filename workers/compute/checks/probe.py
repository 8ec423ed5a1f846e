"""The startup probe of graph mode, and the numeric class of all execution modes.

The probe computes and applies the first micro-batch, which compiles the graphs, and then rolls the state back. Its
digests must match those of the job's first ranks. The numeric class lists the software, hardware, code and data that
determine bitwise results.
"""

import hashlib
from collections import deque

import mindspore as ms
import numpy as np

from workers.common.errors import ProgramError
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason
from workers.common.wire.activity import ActivityPage
from workers.compute.device.cpu import numeric_cpu
from workers.compute.engine.evaluation import batches_of_each_size, warm_up_evaluation
from workers.compute.engine.model import Model
from workers.compute.engine.passes import Clock
from workers.compute.engine.side_effects import refuse_undeclared
from workers.compute.engine.step import Step
from workers.compute.graph.executor import GraphExecutor
from workers.compute.optimizers.eager.update import list_hyperparameters
from workers.data.digests import columns_digest, data_digest
from workers.data.feed import Feed
from workers.data.stream import StreamSampling
from workers.numerics.flat_buffer import average
from workers.numerics.sampling import Sampling
from workers.numerics.state import Array, State, sha256_of

RULES = "7"
"""The numerics version. Increment it when a release changes a program's results."""


def probe(
    engine: Step, state: State, page: ActivityPage, *, is_repeated: bool = False, defers_evaluation: bool = False
) -> tuple[dict[str, str], list[str]]:
    """Run and roll back the first micro-batch.

    Return digests of the initial weights, sample ids, gradient and result, and notes about the update.
    `is_repeated`: other ranks have passed the probe in this layout. `defers_evaluation` omits the evaluation's graphs.
    """
    model = engine.model
    executor = engine.executor
    assert isinstance(executor, GraphExecutor)
    before = state.copy()
    initial = state.weights_sha256()
    if defers_evaluation:  # a node that cannot read the evaluation's data must still fail before it joins
        deque(batches_of_each_size(model.program, engine.sampling.shard_batch), maxlen=0)
    else:
        warm_up_evaluation(engine, engine.sampling.shard_batch)
    engine.drop_metrics()
    if changed := _list_changed(model, before):
        raise ProgramError(Reason.of("refused_evaluation_changes", names=", ".join(changed)))
    # The first run compiles and may relocate parameters. The next two must be bitwise identical.
    compiling = _digest_micro_batch(engine, page)
    executor.check_shared_generators()
    refuse_undeclared(_list_changed(model, before))
    _compile_tail(engine, page)
    state.write(before)
    gradient = _digest_micro_batch(engine, page)
    is_confirmed = is_repeated and gradient == compiling  # a joining rank already has two equal runs
    if not is_confirmed and gradient != _digest_micro_batch(engine, page):
        raise ProgramError(Reason.of(Code.REFUSED_GRADIENTS))
    if model.scaler is not None:  # an overflow would skip the update and its compilation
        np.nan_to_num(model.reduced, copy=False, posinf=0.0, neginf=0.0)
    reduced = model.reduced.copy()
    with executor.watch_compilation():
        engine.apply()  # warmup run (see GraphExecutor)
    model.transfer.bind()
    state.write(before)
    model.reduced[:] = reduced  # on_gradients may have overwritten it
    engine.apply()
    if detached := model.transfer.detached():
        raise ProgramError(Reason.of("refused_detached", names=", ".join(detached)))
    executor.refuse_hidden()
    result = sha256_of(state.describe_all(state.names))
    notes = _describe_changed_rates(model, before)
    state.write(before)
    model.reduced[:] = reduced
    engine.apply()
    if sha256_of(state.describe_all(state.names)) != result:
        raise ProgramError(Reason.of("refused_update"))
    state.write(before)
    # Exclude the probe from the step statistics.
    engine.clock = Clock()
    executor.is_probed = True
    ids = hashlib.sha256(engine.sampling.ids(0, 0).tobytes()).hexdigest()
    return {"initial_weights": initial, "sample_ids": ids, "gradient": gradient, "result": result}, notes


def _describe_changed_rates(model: Model, before: dict[str, Array]) -> list[str]:
    """Return a note if the update has changed a learning rate, which `*=` on another name does in compiled code."""
    rates = {id(item) for item in list_hyperparameters(model.optimizer)}
    keys = (key for key, item in model.parameters.items() if id(item) in rates)
    changed = [model.parameters[key].name for key in keys if not np.array_equal(before[key], model.transfer.read(key))]
    return [Reason.of(Code.NOTE_RATE_IN_PLACE, name=changed[0])] if changed else []


def mark_corrections(
    digests: dict[str, str], model: Model, *, has_lazy_rows: bool, repeats_bprop: bool = False
) -> dict[str, str]:
    """Make the digests differ from those of releases that computed this program differently.

    The probe itself does not show these corrections, which an `UPGRADED` event must report.
    """
    applies = {
        "scale of the mean": model.scales_mean,
        "ignored scalar": model.network.ignores_scalars,
        "metrics of the loss": model.network.reports_scalars,
        "lazy rows": has_lazy_rows,
        "ids out of range": bool(model.network.sparse_tables),
        "repeated bprop": repeats_bprop,
        "statistics on the device": model.device_gradients is not None,
    }
    marks = "".join(f", {name}" for name, is_applied in applies.items() if is_applied)
    return digests | {"gradient": digests["gradient"] + marks}


def _compile_tail(engine: Step, page: ActivityPage) -> None:
    """Run an epoch's last, smaller batch once, or its compilation would delay all ranks for seconds in training."""
    sampling = engine.sampling
    last = sampling.steps_per_epoch - 1
    micro_batch = sampling.occupied(last) - 1
    if len(sampling.ids(last, micro_batch)) != len(sampling.ids(0, 0)):
        engine.release(list(engine.compute(last, (micro_batch, micro_batch + 1), page, lambda: None).sums.values()))


def _digest_micro_batch(engine: Step, page: ActivityPage) -> str:
    computed = engine.compute(0, (0, 1), page, lambda: None)
    total = hashlib.sha256()
    micro_batch_count = engine.sampling.occupied(0)
    for node, flat in computed.sums.items():
        np.copyto(engine.model.reduced, flat)
        total.update(repr((node, micro_batch_count)).encode() + flat.tobytes())
    engine.release(list(computed.sums.values()))
    record = computed.records[0]
    # Until the loss's form is settled, the weight may be a negative logit, which would flip the padding's zeros.
    for section in engine.model.layout.sections:
        part = engine.model.reduced[section.begin : section.end]
        average(section.kind, part, abs(record.weight), float(record.samples), part)
    return total.hexdigest()


def _list_changed(model: Model, before: dict[str, Array]) -> list[str]:
    model.transfer.bind()
    return [
        name for name, value in before.items() if not np.array_equal(value, model.transfer.read(name), equal_nan=True)
    ]


def numeric_class(code_digest: str, feed: Feed, sampling: Sampling, threads: int) -> dict[str, str]:
    """Return the properties that determine this job's bitwise results."""
    fingerprint = getattr(feed.dataset, "fingerprint", None)
    if isinstance(sampling, StreamSampling):
        fingerprint = sampling.digest_data
    return {
        **numeric_cpu(),
        "mindspore": ms.__version__,
        "numpy": np.__version__,
        "threads": str(threads),
        "rules": RULES,
        "code": code_digest,
        "data": str(fingerprint()) if callable(fingerprint) else data_digest(feed, sampling.seed),
        **({"rows": digest} if (digest := columns_digest(feed)) else {}),
    }
