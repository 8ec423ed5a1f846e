"""Trains a job in one process, with its defaults and then with each choice of a rank reversed.

As a module, it calls one of its functions on a CPU. Usage: choice_runs FUNCTION ARGUMENTS, with a JSON list.
"""

import json
import sys
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock, patch

import numpy as np
from msgspec import structs

from tests.numerics.recipes.recipe_micro_batch import COMPARE_ONCE, RECIPE
from tests.support.ranks import one_process
from workers.common.local_spec import checked, read_spec, work_of
from workers.common.wire.activity import ActivityPage
from workers.compute.engine import passes
from workers.compute.operators.ascend import OPERATORS
from workers.compute.operators.fused import OperatorSelector
from workers.data.feed import to_aligned
from workers.data.rollouts import Rollouts
from workers.kernels.bindings import Kernels
from workers.kernels.library import list_targets, load_library
from workers.rank.preparation import prepare
from workers.rollouts.decoding import decode_batch
from workers.rollouts.passes import PolicyRunner, holding_weights
from workers.tools.tiny_model import write_weights

KERNELS = "workers.compute.operators.kernels"
NO_PROFILE = patch("workers.rank.preparation.blocks.store_cost_profile")


@dataclass(frozen=True)
class Choice:
    """What differs from one rank with its defaults."""

    patches: dict = field(default_factory=dict)
    spec: dict = field(default_factory=dict)
    ranks: int = 1


SEPARATE = {"workers.program.Context._allow_joint_passes": lambda *_: None}
ON_ANY_DEVICE = {"two ranks": Choice(ranks=2), "three ranks": Choice(ranks=3)}
ON_ANY_DEVICE["recomputation"] = Choice(spec={"recompute": "all"})
ON_KERNELS = {
    "separate passes": Choice(SEPARATE),
    "memory for smaller joint passes": Choice(
        {"workers.rank.preparation.memory.MemoryPlanner.count_joint_tokens": lambda _, mesh, most: most // 3}
    ),
    "no skipped or shared tokens": Choice(
        SEPARATE | {"workers.program.Context._allow_token_selection": lambda *_: None}
    ),
    "unfused layers in the pool": Choice(
        {f"{KERNELS}.fusion.MAX_FUSED_ELEMENTS": 0, f"{KERNELS}.tape.MAX_HEAP_ELEMENTS": 0}
    ),
    "small chunks of logits": Choice({f"{KERNELS}.head.Logits._count_chunk_tokens": lambda _: 7}),
    "three threads with other instructions": Choice(
        {
            "workers.compute.loading.context.Kernels": lambda *_: Kernels(load_library(list_targets()[:2][-1]), 3),
            "workers.kernels.bindings.MIN_THREAD_PRODUCTS": 1 << 12,
        }
    ),
}
ON_NPUS = {
    "a bucket for each gradient": Choice({"workers.compute.engine.accumulation.MAX_JOINED_ELEMENTS": 0}),
    "no cast copies or frozen stacks": Choice(
        {
            "workers.compute.blocks.executor.select_cast_buckets": lambda *_: [],
            "workers.compute.blocks.construction.list_frozen_stacks": lambda _: [],
        }
    ),
}


def prepare_job(spec):
    """Start as a rank that joins a running job, which repeats fewer checks."""
    work = work_of(checked(read_spec(RECIPE) | spec, 1), RECIPE, 0, "")
    with COMPARE_ONCE, NO_PROFILE:
        return prepare(structs.replace(work, is_newcomer=True))


def write_models(config, folder):
    """Write a model and a teacher with random weights. The recipe gives their shapes."""
    folder = Path(folder)
    (data := folder / "shapes.jsonl").write_text(f"{json.dumps({'input_ids': [4, 5, 6]})}\n")
    params = {"config": config, "data": str(data), "validation": 0, "kernels": 1}
    prepared = prepare_job({"params": params, "shards": 1, "shard_batch": 1})
    shapes = {}
    for key, origin in prepared.origins.items():  # without partitions, a weight is sliced only along its rows
        rows, *others = prepared.state.arrays[key].shape
        shapes[origin.name] = origin.shape or (shapes.get(origin.name, [0])[0] + rows, *others)
    write_weights(folder / "model", config, shapes)
    write_weights(folder / "teacher", config, dict(reversed(shapes.items())))


def sample_completions(engine, step):
    """Return the `RolloutSource` of one step, with fixed advantages."""
    rollouts = engine.feed.dataset
    size = engine.sampling.shard_batch
    ids = engine.sampling.list_step_ids(step)
    prompts = [rollouts.text.train[index].ids for index in ids[:: rollouts.group_size] // rollouts.group_size]
    with holding_weights(engine, engine.executor, rollouts.policy):
        runner = PolicyRunner(engine, engine.executor, rollouts, lambda: None)
        batch = decode_batch(rollouts, prompts, [[step, row] for row in range(len(ids))], runner.sample_next)
    runner.close()

    def fetch(_, micro_batch):
        rows = slice(micro_batch * size, (micro_batch + 1) * size)
        columns = rollouts.policy.create_columns(batch.completions[rows], np.linspace(-1, 2, len(ids))[rows])
        return [*map(to_aligned, columns)]

    return SimpleNamespace(load=lambda *_: fetch)


def train(spec, choice, page):
    """Return each step's loss, gradients, weights and optimizer state by name."""
    found = {}
    with ExitStack() as stack:
        for target, value in choice.patches.items():
            stack.enter_context(patch(target, value))
        prepared = prepare_job(spec | choice.spec)
        engine = prepared.step
        model = engine.model

        def apply(step, apply=engine.apply):
            found.update({(step, f"gradient/{x.name}"): x.view(model.reduced).copy() for x in model.layout.gradients})
            apply(step)

        stack.enter_context(patch.object(engine, "apply", apply))
        for step in range(spec["steps"]):
            if isinstance(engine.feed.dataset, Rollouts):
                engine.rollouts = sample_completions(engine, step)
            found[step, "loss"] = np.array(one_process.step(prepared, step, choice.ranks, page))
            found.update({(step, name): array for name, array in prepared.state.copy().items()})
        engine.free_buffers()
    return found


def compare_choices(spec, folder):
    """Return the arrays that each choice changes, and the most lengths that one joint pass had."""
    page = ActivityPage(Path(folder) / "activity")
    choices = ON_ANY_DEVICE | (ON_NPUS if "resources" in spec else ON_KERNELS if "kernels" in spec["params"] else {})
    with patch.object(passes, "join_columns", wraps=passes.join_columns) as join:
        expected = train(spec, Choice(), page)
    moments = [array for (_, name), array in expected.items() if "exp_avg." in name]
    assert any(each.any() for each in moments)
    assert all(np.isfinite(each).all() for each in moments)
    changed = {}
    for name, choice in choices.items():
        found = train(spec, choice, page)
        assert found.keys() == expected.keys()
        changed[name] = [key for key, array in expected.items() if array.tobytes() != found[key].tobytes()]
    lengths = (len({columns[0].shape for columns in call.args[0]}) for call in join.call_args_list)
    return {name: keys for name, keys in changed.items() if keys}, max(lengths, default=0)


def accepts_failing_kernel(message):
    """On the emulator, return whether the startup comparison accepts a kernel that raises this error."""
    operator = replace(OPERATORS["swiglu"], fused=Mock(side_effect=RuntimeError(message)))
    return OperatorSelector("bf16").accepts(operator)


if __name__ == "__main__":
    sys.stdout.write(f"\n{json.dumps(globals()[sys.argv[1]](*json.loads(sys.argv[2])))}")
