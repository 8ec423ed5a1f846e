"""No choice that depends on the ranks or on free memory changes a gradient or a moment.

docs/decisions/reproducibility.md lists the choices. choice_runs.py reverses those of one rank.
Real ranks cover the layouts.
"""

import errno
import json
import random
from contextlib import closing
from unittest.mock import Mock

import numpy as np
import pytest

from service.settings import ROOT
from tests.cann.node import create_node
from tests.cann.worker import Worker, WorkerError
from tests.numerics.recipes import choice_runs
from tests.numerics.recipes.choice_draws import (
    STEPS,
    draw_record,
    find_seed,
    make_draw,
    moves_chains,
    predict_lengths,
    read_sizes,
    write_job,
)
from tests.numerics.recipes.recipe_micro_batch import RECIPE, start_runtime
from tests.numerics.recipes.recipe_runs import save_state
from tests.support.messages import has_code
from tests.support.ranks.forked import run_module
from tests.support.ranks.runs import train
from tests.support.selection.sampling import draw_seeds, session_seed
from workers.common.storage.checkpoints.verifying import find
from workers.common.storage.folder import FolderStorage
from workers.compute.device.trials import run_trial
from workers.compute.operators.kernels.products import Linear
from workers.kernels.bindings import CHAIN, Kernels
from workers.kernels.library import load_library
from workers.numerics.joining import join_columns, running_jointly
from workers.recipes.finetune.objectives.sft import list_close_lengths, trim_padding
from workers.text.dataset import load_dataset
from workers.text.documents import TextOptions

pytestmark = [pytest.mark.mindspore, pytest.mark.timeout(900)]
PADDED = ROOT / "tests" / "programs" / "padded"


def call_on_cpu(folder, function, *arguments):
    output = run_module(choice_runs.__name__, function, json.dumps([*arguments, str(folder)]), folder=folder)
    return json.loads(output.splitlines()[-1])


def train_on_ranks(spec, ranks, folder):
    """Return the bytes of each step's weights and moments, and its loss and gradient norm."""
    run = train(RECIPE, ranks, folder, **spec, checkpoint={"keep_every": 1})
    storage = FolderStorage(folder / "storage")
    found = {(each.step, each.name): each.value for each in run.records if each.name in ("loss", "gradient_norm")}
    for step in range(1, STEPS + 1):
        save_state(storage, find(storage, "local", step), folder)
    for path in folder.glob("*.npz"):
        with np.load(path) as arrays:
            found |= {(path.stem, name): array.tobytes() for name, array in arrays.items()}
    return found


def check_draw(seed, folder):
    draw = make_draw(seed)
    spec = write_job(draw, folder, lambda: call_on_cpu(folder, "write_models", draw.config))
    if draw.device == "cpu":
        changed, joined_lengths = call_on_cpu(folder, "compare_choices", spec)
    else:
        node = create_node(folder / "node", draw.ranks, tracing=False)
        with closing(Worker(node)) as worker:
            worker.call(start_runtime)
            changed, joined_lengths = worker.call(choice_runs.compare_choices, spec, folder)
        spec["environment"] = node.variables
    assert not changed, draw
    assert joined_lengths > 1 or not moves_chains(draw), "micro-batches of different lengths still share a pass"
    one = train_on_ranks(spec, 1, folder / "one")
    several = train_on_ranks(spec | draw.distributed, draw.ranks, folder / "several")
    assert one.keys() == several.keys()
    assert not [key for key, value in one.items() if value != several[key]], draw


def select_seeds(start):
    """Return a draw whose joint passes move the chains of a head norm, another on CPUs, and a small one on NPUs."""
    kinds = (
        moves_chains,
        lambda draw: draw.device == "cpu" and not moves_chains(draw),
        lambda draw: draw.device == "npu" and draw.ranks == 2 and sum(draw.lengths) < 1000,
    )
    return [find_seed(start, each) for each in kinds]


@draw_seeds(select_seeds(session_seed()))
def test_no_choice_changes_a_gradient_or_a_moment(tmp_path, seed):
    check_draw(seed, tmp_path)


@pytest.mark.endurance
@draw_seeds(range(session_seed(), session_seed() + 200))
def test_no_choice_changes_many_draws(tmp_path, seed):
    check_draw(seed, tmp_path)


def test_a_joint_product_of_several_chains_equals_separate_ones():
    """The recipe's limit on a pass keeps its products to one chain, but the results must not depend on that limit."""
    kernels = Kernels(load_library())
    lengths = [CHAIN // 2 + 20, CHAIN // 2 + 30]
    rng = np.random.default_rng(0)
    batches = [rng.standard_normal((2, 2, length), np.float32) for length in lengths]
    expected, found = np.zeros((2, 1, 1), np.float32)
    for left, right in batches:
        kernels.matmul(left.reshape(1, -1), right.reshape(-1, 1), found)
        expected += found
    left, right = join_columns(batches, (0, 1))
    with running_jointly(2, [left, left, left != 0], lengths=lengths):
        Linear(kernels, ()).add_row_products(left.reshape(-1, 1), right.reshape(-1, 1), found)
    assert found.tobytes() == expected.tobytes()


def test_a_block_that_runs_as_python_does_so_for_shapes_that_a_rank_first_sees_without_padding(tmp_path):
    params = {"lengths": [7, 5] * 10 + [6, 6, 6, 4]}
    runs = (train(PADDED, 1, tmp_path / mode, params=params, execution=mode) for mode in ("blocks", "eager"))
    assert len({run.result.weights_sha256 for run in runs}) == 1


def test_a_suspect_block_keeps_its_graph_for_the_calls_that_it_computes_correctly(tmp_path):
    """Of two ranks, one first sees the shorter shape with padding, and the other without."""
    params = {"lengths": [7, 5] * 8 + [6, 6, 6, 4, 6, 4, 6, 6], "graph_scale": 1.00001}
    one, two, eager = (
        train(PADDED, ranks, tmp_path / f"{mode}{ranks}", params=params, execution=mode).result.weights_sha256
        for ranks, mode in ((1, "blocks"), (2, "blocks"), (1, "eager"))
    )
    assert one == two != eager


@pytest.mark.parametrize(("block", "first"), [("scaling", [7, 2]), ("shifting", [7, 7])], ids=["scaling", "shifting"])
def test_a_suspect_block_is_correct_for_a_later_shape(tmp_path, block, first):
    """`scaling` takes the length as an integer, and is then wrong by less than 2%. `shifting` changes its input."""
    changes = {"params": {"lengths": first * 8 + [6, 5] * 4, "block": block}, "conformance": "off"}
    runs = (train(PADDED, 1, tmp_path / mode, **changes, execution=mode) for mode in ("blocks", "eager"))
    assert len({run.result.weights_sha256 for run in runs}) == 1


@pytest.mark.parametrize("error", [MemoryError(), OSError(errno.ENOMEM, ""), RuntimeError("std::bad_alloc")])
def test_a_trial_that_runs_out_of_host_memory_makes_no_choice(error):
    assert run_trial(Mock(side_effect=RuntimeError("index out of range"))) is None
    with pytest.raises(type(error)):
        run_trial(Mock(side_effect=error))


def test_a_job_is_warned_if_only_a_later_shape_shows_that_a_block_compiles_wrongly(tmp_path):
    """From then on, its calls are also correct for the shape that startup has compiled."""
    params = {"lengths": [7, 7] * 8 + [6, 4, 5, 3] + [7, 4] * 2}
    run, eager = (train(PADDED, 1, tmp_path / mode, params=params, execution=mode) for mode in ("blocks", "eager"))
    assert run.result.weights_sha256 == eager.result.weights_sha256
    [note] = (each for each in run.records if each.kind == "note")
    assert has_code(note.name, "blocks_partly_compiled")


def test_running_out_of_memory_does_not_select_portable_code(npu):
    assert npu.call(choice_runs.accepts_failing_kernel, "unknown operator") is False
    with pytest.raises(WorkerError, match="out of memory"):
        npu.call(choice_runs.accepts_failing_kernel, "out of memory")


def test_the_draws_have_the_sizes_in_the_sources():
    assert {16, 32, 96, 264, CHAIN, 1024} <= set(read_sizes("cpu"))
    assert {64, 128, 256, 1024} <= set(read_sizes("npu"))


def test_the_draws_predict_the_lengths_that_the_recipe_gives_their_micro_batches(tmp_path):
    """Otherwise some seeds expect a joint pass that the job rightly omits."""
    seed = 0
    for _ in range(40):
        seed = find_seed(seed + 1, moves_chains)
        draw = make_draw(seed)
        records = (draw_record(random.Random(each), "sft", 50, each) for each in draw.lengths)
        (path := tmp_path / f"{seed}.jsonl").write_text("".join(f"{json.dumps(record)}\n" for record in records))
        data = load_dataset([path], None, TextOptions(draw.params["length"], pack=False, shrink=True))
        batches = np.arange(draw.spec["shards"] * draw.spec["shard_batch"]).reshape(draw.spec["shards"], -1)
        lengths = list_close_lengths(data.counts.length)
        found = [trim_padding(lengths, [data.train[each] for each in batch])[0].shape[1] for batch in batches]
        assert found == predict_lengths(draw), draw
