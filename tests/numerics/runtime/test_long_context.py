"""Blockwise attention and chunked cross-entropy, compared with MindSpore's operators on whole matrices."""

import json
from contextlib import contextmanager

import mindspore as ms
import numpy as np
import pytest
from mindspore import Parameter, Tensor, nn, ops

from service.settings import ROOT
from tests.numerics.finetune import pretraining
from tests.numerics.layouts.test_vocabulary import PlainSum
from tests.support.messages import has_code, pattern
from tests.support.ranks.forked import run_module
from tests.support.ranks.runs import train
from workers.common.errors import ProgramError
from workers.compute.internals.memory_pool import PEAK, RESET_PEAK, USED, read_pool
from workers.compute.internals.runtime import discard_tape
from workers.compute.loading.error_hints import of_graph
from workers.compute.operators import attention, device_logits, logits, tiles
from workers.compute.operators.attention import BlockwiseAttention
from workers.compute.operators.tiles import TILE_SAMPLER
from workers.compute.tensor_parallel import vocabulary
from workers.compute.tensor_parallel.vocabulary import VocabCrossEntropy
from workers.program import Program
from workers.recipes.finetune.models import long_context
from workers.recipes.finetune.models.operators import SwiGLU

pytestmark = pytest.mark.mindspore
PROGRAM = ROOT / "tests" / "programs" / "long_context"
TOKENS = np.arange(13)
POSITIONS = {
    "causal": [TOKENS, TOKENS + 5],
    "packed": [[0, 1, 2, 3, 4, 0, 1, 2, 3, 0, 0, 1, 2], TOKENS % 8],
    "window": [np.minimum(TOKENS, 2), [0, 0, 2, 0, 0, 1, 0, 7, 0, 0, 10, 1, 0]],
}


def draw(*shapes, scale=1.0):
    rng = np.random.default_rng(0)
    return [Tensor(rng.normal(0, scale, shape).astype(np.float32)) for shape in shapes]


def assert_close(found, expected, tolerance=2e-5):
    for one, other in zip(found, expected, strict=True):
        one = one.asnumpy()
        other = other.asnumpy()
        np.testing.assert_allclose(one, other, atol=tolerance * max(1, np.abs(other).max()))


def differentiate(function, inputs, gradient):
    """Return the output, and the gradients of all inputs for the output's `gradient`."""
    found = ms.grad(lambda *each: (function(*each) * gradient).sum(), tuple(range(len(inputs))))(*inputs)
    return function(*inputs), *found


@pytest.fixture(params=["cpu", "accelerator"])
def each_device(request, monkeypatch):
    """On the CPU, each key-value head gets its own tiles. An accelerator's loss has several chunks."""
    monkeypatch.setattr(attention, "CPU_TILE_SCORES", 1)
    monkeypatch.setattr(device_logits, "CHUNK_LOGITS", 200)
    for module in (attention, vocabulary) if request.param == "accelerator" else ():
        monkeypatch.setattr(module, "is_cpu_target", lambda: False)


@contextmanager
def limiting_memory(limit):
    read_pool(RESET_PEAK)
    before = read_pool(USED)
    yield
    assert 0 < read_pool(PEAK) - before < limit


@pytest.mark.parametrize(("case", "block_size", "scale"), [("causal", 4, None), ("packed", 3, 9), ("window", 2, 0.3)])
@pytest.mark.usefixtures("each_device")
def test_attention_and_its_gradients(case, block_size, scale):
    positions = np.array(POSITIONS[case])
    distance = TOKENS[:, None] - TOKENS
    mask = Tensor(np.where((distance >= 0) & (distance <= positions[:, None, :, None]), 0, -1e9), ms.float32)
    *inputs, gradient = draw((2, 6, 13, 4), (2, 2, 13, 4), (2, 2, 13, 5), (2, 6, 13, 5))
    attend = attention.create_blockwise(block_size, scale)
    groups = Tensor(np.arange(6) // 3)

    def attend_densely(queries, keys, values):
        scores = ops.matmul(queries, ops.gather(keys, groups, 1).swapaxes(2, 3)) * (scale or 0.5)
        return ops.matmul(ops.softmax(scores + mask), ops.gather(values, groups, 1))

    found = differentiate(lambda *each: attend(*each, Tensor(positions)), inputs, gradient)
    assert_close(found, differentiate(attend_densely, inputs, gradient))


def test_attention_skips_the_blocks_of_other_documents():
    """A NaN would spread through any score that is computed and then masked."""
    x = np.ones((1, 1, 13, 2), np.float32)
    x[:, :, [3, 12]] = np.nan
    attend = BlockwiseAttention(4, None)
    positions = Tensor([[*range(4), *range(9)]])
    out = attend(Tensor(x), Tensor(x), Tensor(x), positions).asnumpy()
    np.testing.assert_allclose(out[:, :, 4:12], 1, rtol=1e-5)


def test_attention_never_holds_all_scores():
    [x] = draw((1, 1, 2048, 4))
    positions = Tensor(np.arange(2048)[None])
    attend = BlockwiseAttention(128, None)
    with limiting_memory(4 * 2048**2 // 2):
        ms.grad(lambda x: attend(x, x, x, positions).sum())(x).asnumpy()


def test_attention_reads_a_tile_without_copying_all_heads():
    [x] = draw((8, 512, 128))
    view = (x + 0).reshape(-1, 128)
    with limiting_memory(x.nbytes // 8):
        rows = attention._read_tile(view, np.arange(600, 608)).asnumpy()
    np.testing.assert_array_equal(rows, x.asnumpy()[1, 88:96])


def create_loss(table, parts, is_trained=True, **options):
    tables = [Parameter(each, requires_grad=is_trained) for each in np.array_split(table.asnumpy(), parts)]
    return VocabCrossEntropy(PlainSum, tables, -100, **options), tables


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("parts", "chunk_size", "masked", "scale"),
    [(1, 7, 0.0, 1.0), (3, 5, 0.6, 1.0), (2, 64, 0.3, 6.0), (2, 8, 1.0, 1.0), (2, None, 0.3, 1.0)],
)
@pytest.mark.usefixtures("each_device")
def test_token_losses_and_their_gradients(parts, chunk_size, masked, scale):
    hidden, table, gradient = draw((3, 15, 6), (23, 6), (3, 15), scale=scale)
    rng = np.random.default_rng(1)
    labels = Tensor(np.where(rng.random((3, 15)) < masked, -100, rng.integers(0, 23, (3, 15))), ms.int32)

    def compute_densely(hidden, table):
        logs = ops.log_softmax(ops.matmul(hidden, table.T))
        return -ops.gather_elements(logs, 2, ops.maximum(labels, 0)[..., None])[..., 0] * (labels >= 0)

    expected = differentiate(compute_densely, (hidden, table), gradient)
    loss, tables = create_loss(table, parts, reduction="none", chunk_size=chunk_size)
    d_hidden, d_tables = ms.grad(lambda x: (loss(x, labels) * gradient).sum(), 0, tables)(hidden)
    assert_close((loss(hidden, labels), d_hidden, ops.concat(d_tables)), expected)


@pytest.mark.parametrize(("parts", "chunk_size"), [(1, None), (3, None), (1, 4), (3, 4)])
@pytest.mark.usefixtures("each_device")
def test_the_z_loss_has_the_gradients_of_pytorch_and_leaves_the_loss(parts, chunk_size):
    hidden, table, labels = map(Tensor, pretraining.draw_head_inputs())
    expected = json.loads((pretraining.FOLDER / "pretraining.json").read_bytes())["z-loss"]
    loss, tables = create_loss(table, parts, chunk_size=chunk_size, z_loss=pretraining.Z_LOSS)
    total, (d_hidden, d_tables) = ms.value_and_grad(lambda x: loss(x, labels)[0], 0, tables)(hidden)
    assert_close((total, d_hidden, ops.concat(d_tables)), map(Tensor, expected))
    assert float(total) == float(create_loss(table, parts, chunk_size=chunk_size)[0](hidden, labels)[0])


def test_chunks_skip_ignored_labels_but_not_invalid_ones():
    hidden, table = draw((64, 6), (23, 6))
    loss, _ = create_loss(table, 2, chunk_size=16)
    hidden = ops.concat([hidden * np.nan, hidden])
    total, count = loss(hidden, Tensor([-100] * 64 + [22] * 64))
    assert (np.isfinite(float(total)), float(count)) == (True, 64)
    assert np.isnan(float(loss(hidden, Tensor([-100] * 64 + [23] * 64))[0]))


@pytest.mark.sample(1)
@pytest.mark.parametrize("chunk_size", [1024, None])
def test_a_frozen_head_needs_neither_all_logits_nor_its_gradient(chunk_size, monkeypatch):
    """Both take 32 MiB. Without a chunk size, chunks begin where MindSpore's kernels would fail."""
    monkeypatch.setattr(vocabulary, "MAX_CPU_LOGITS", 128 << 16)
    hidden, table = draw((128, 128), (1 << 16, 128))
    loss, _ = create_loss(table, 1, is_trained=False, chunk_size=chunk_size)
    labels = Tensor(np.arange(128) * 500)
    loss(hidden, labels)  # moves the table into the pool
    with limiting_memory(8 << 20):
        assert ms.grad(lambda x: loss(x, labels)[0])(hidden).asnumpy().any()


@pytest.fixture
def products(monkeypatch):
    """Records the work of each of the tiles' matrix products, and makes that the sampler's clock."""
    work = []

    def multiply(product, left, right):
        result = tiles.multiply(product, left, right)
        work.append(round((left.size * right.size * result.size) ** 0.5))
        return result

    monkeypatch.setattr(attention, "multiply", multiply)
    monkeypatch.setattr(logits, "multiply", multiply)
    monkeypatch.setattr(tiles, "read_clock", lambda: sum(work))
    return work


def run_sampled(products, run, is_generated=True):
    """Return the results of a sampled run, and its share of the work. Its clock must show all the work."""
    products.clear()
    run()
    full = sum(products)
    began = TILE_SAMPLER.read_clock()
    with TILE_SAMPLER.sampling(lambda weight: is_generated):
        results = run()
    assert TILE_SAMPLER.read_clock() - began == pytest.approx(full)
    return results, sum(products) / full - 1


def test_startup_samples_the_logits_of_generated_tables_only(products):
    hidden, table = draw((5, 6), (83, 6))
    loss, tables = create_loss(table, 1, chunk_size=8)

    def run():
        return ms.grad(lambda x: loss(x, Tensor([0, 9, 40, 70, 82]))[0], 0, tables)(hidden)

    (d_hidden, [d_table]), share = run_sampled(products, run)
    assert share == pytest.approx(19 / 83)
    assert d_hidden.asnumpy().all()
    assert np.flatnonzero(d_table.asnumpy().any(1)).tolist() == [*range(16), 80, 81, 82]
    assert run_sampled(products, run, is_generated=False)[1] == 1


def test_sampled_attention_still_reads_every_query_key_and_value(products, monkeypatch):
    monkeypatch.setattr(attention, "CPU_TILE_SCORES", 1)
    *inputs, gradient = draw((1, 8, 14, 4), (1, 4, 14, 4), (1, 4, 14, 4), (1, 8, 14, 4))
    attend = BlockwiseAttention(4, None)

    def run():
        return differentiate(lambda *each: attend(*each, Tensor(np.arange(14)[None])), inputs, gradient)

    (out, d_queries, d_keys, d_values), share = run_sampled(products, run)
    assert share < 0.6
    assert_close([out[:, :2]], [run()[0][:, :2]], 0)
    assert d_keys.asnumpy().all()
    assert d_values.asnumpy().all()
    assert d_queries.asnumpy()[:, :, np.arange(14) % 4 > 0].all()  # the first query of a block sees only itself


def test_the_gate_holds_each_gradient_once(monkeypatch):
    monkeypatch.setattr(long_context, "CHUNK_ELEMENTS", 1 << 12)
    gate, up, gradient = (x + 0 for x in draw(*[(500, 256)] * 3))
    expected = [each.asnumpy() for each in SwiGLU().bprop(gate, up, None, gradient)]
    with limiting_memory(1.5 * gate.nbytes):
        found = long_context.ChunkedGate(SwiGLU()).bprop(gate, up, None, gradient)
        found[1].asnumpy()
    assert_close(found, map(ms.Tensor, expected), 0)


def test_the_trace_samples_tiles_and_recomputed_blocks_free_their_activations_early(tmp_path):
    found = json.loads(run_module("tests.numerics.runtime.long_context_check", folder=tmp_path).splitlines()[-1])
    kept = found["none"]
    freed = found["all"]
    assert (kept["startup_tiles"], kept["step_tiles"]) == (3, 10)
    assert freed["gradients"] == kept["gradients"]
    # A layer saves 12 activations. The first two keep them, because their tapes share an operator.
    assert [count > 12 for count in freed["in_use"]] == [False, True, True], freed


def test_kernels_that_fail_from_2_gib_on_get_a_remedy():
    """The zeros take no memory, because no kernel writes them."""
    x = ms.from_numpy(np.zeros((1 << 15, 1 << 14), np.float32))
    ids = ops.zeros(1 << 15, ms.int32)
    for select in (
        lambda x: ops.gather_nd(x, ids.reshape(-1, 2)),
        lambda x: ops.gather_elements(x, 1, ids.reshape(-1, 1)),
        lambda x: x[:2],
        lambda x: ops.NLLLoss()(x, ids, ops.ones(1 << 14))[0],
    ):
        with pytest.raises(RuntimeError) as caught:
            ms.grad(select)(x).asnumpy()
        discard_tape()
        assert has_code(of_graph(caught.value, [], 1), "advice_large_tensor")


def test_invalid_arguments_are_refused():
    table, x = draw((5, 2), (1, 3, 4, 2))
    attend = BlockwiseAttention(2, None)
    for code, call in [
        ("operator_tile_size", lambda: BlockwiseAttention(0, None)),
        ("operator_tile_size", lambda: create_loss(table, 1, chunk_size=1.5)),
        ("vocabulary_reduction", lambda: create_loss(table, 1, reduction="mean")),
        ("attention_shapes", lambda: attend(x, x, x, Tensor([0, 1, 2, 3]))),
        ("attention_shapes", lambda: attend(x, x[:, :2], x[:, :2], Tensor([[0, 1, 2, 3]]))),
        ("attention_graph", lambda: vocabulary.refuse_uncompilable_cells(Program(nn.CellList([attend]), id, ()))),
    ]:
        with pytest.raises(ProgramError, match=pattern(code)):
            call()


@pytest.mark.parametrize(
    "spec",
    [{"precision": {"compute": "fp16", "loss_scale": 8}}, {"execution": "eager"}],
    ids=["blocks-fp16", "eager"],
)
def test_layouts_and_recomputation_give_one_hash_and_pass_the_conformance_check(tmp_path, spec):
    single = train(PROGRAM, 1, tmp_path / "single", conformance="on", **spec)
    assert has_code(single.result.conformance[0].reason, "conformance_passed_pynative")
    assert not single.reports[0].notes  # no block has failed to compile
    parallel = train(PROGRAM, 4, tmp_path / "parallel", layout={"tensor": 2, "stages": 2}, recompute="all", **spec)
    assert parallel.result.weights_sha256 == single.result.weights_sha256
