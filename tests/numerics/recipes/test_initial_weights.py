"""Deferred initialization and pretrained weights, compared with plain MindSpore."""

import copy
import gc

import mindspore as ms
import numpy as np
import pytest
from mindspore import nn, ops
from mindspore.common.initializer import initializer
from safetensors.numpy import save_file

from tests.support.messages import has_code, pattern
from workers.common.errors import ProgramError
from workers.common.messages.reason import kind_of
from workers.compute.internals.deferral import is_deferred
from workers.compute.loading.initialization import InitialWeights, build_for_execution, defer_initialization
from workers.compute.loading.pretrained import describe_unused_tensors
from workers.program import Program
from workers.weights.pretrained.binding import bind_weight

pytestmark = pytest.mark.mindspore


def capture(network, seed=0, **fields):
    weights = InitialWeights(Program(network, None, None, **fields), seed)

    def read(parameter):
        out = np.full(parameter.shape, np.nan, np.float32)
        weights.fill(parameter, out)
        return out

    return read


def build_chain(layers=2):
    with defer_initialization():
        return nn.SequentialCell([nn.Dense(5, 3) for _ in range(layers)])


def test_values_depend_only_on_seed_and_name():
    short = build_chain()
    long = build_chain(4)
    reseeded = build_chain()
    read = capture(long)
    before = np.random.get_state()[1].copy()
    first = read(long[0].weight)
    second = read(long[1].weight)
    assert (np.random.get_state()[1] == before).all()
    assert (second == read(long[1].weight)).all()
    assert (second == capture(short)(short[1].weight)).all()
    assert (second != first).all()
    assert (second != capture(reseeded, 1)(reseeded[1].weight)).all()


def test_stock_layers_allocate_nothing():
    with defer_initialization():
        with nn.utils.no_init_parameters():
            dense = nn.Dense(3, 4)
        dense.weight.set_data(initializer(0.5, dense.weight.shape))
        table = nn.Embedding(7, 3, padding_idx=2)
        others = nn.Conv2d(2, 3, 3), nn.BatchNorm2d(3), nn.LayerNorm((3,)), nn.Transformer(4, 2, 1, 1, 8)
        network = nn.SequentialCell(dense, table, *others)
    read = capture(network)
    assert (read(dense.weight) == 0.5).all()
    assert read(table.embedding_table).any(1).tolist() == [row != 2 for row in range(7)]
    assert [item.name for item in network.get_parameters() if not is_deferred(item)] == []
    assert not is_deferred(nn.Dense(3, 4).weight)

    with defer_initialization():  # a graph allocates the parameters that it uses
        layer = nn.Dense(3, 2, weight_init="ones", has_bias=False)

        @ms.jit
        def score(inputs):
            return layer(inputs).sum()

        assert float(score(ops.ones((1, 3)))) == 6
    assert (capture(layer)(layer.weight) == 1).all()


@pytest.mark.parametrize("is_read", [False, True])
def test_copies_equal_their_original(is_read):
    with defer_initialization():
        online = nn.Dense(5, 3)
        assigned = nn.Dense(5, 3)
        target = copy.deepcopy(online)
        average = online.weight.clone()
        zeros = online.weight.clone("zeros")
        assigned.weight.set_data(online.weight)
        if is_read:
            online.weight.asnumpy()
    read = capture(nn.SequentialCell(online, target, assigned), extra_state=[average, zeros])
    for item in (target.weight, assigned.weight, average):
        assert (read(item) == read(online.weight)).all()
    assert read(online.weight).all()
    assert not read(zeros).any()


@pytest.mark.parametrize(
    "edit",
    [
        lambda weight: weight.set_data(weight * 3),
        lambda weight: weight.set_data(weight.value() + 1),
        lambda weight: weight.set_data(weight.data + 1),
        lambda weight: weight.set_data(ms.Tensor(ms.Tensor(weight).asnumpy() + 1)),
        lambda weight: weight.set_data(ms.Tensor(weight.view(-1).asnumpy() + 1).view(3, 5)),
        lambda weight: weight.set_data(weight.half().float() + 1),
        lambda weight: weight.__setitem__(1, 0),
        lambda weight: weight.assign_value(ops.ones((3, 5))),
        lambda weight: ops.assign(weight, ops.ones((3, 5))).asnumpy(),
        lambda weight: weight.set_data(ops.sqrt(weight.init_data())),
    ],
)
def test_edits_in_build_are_kept(edit):
    plain = nn.Dense(5, 3, 2.0)
    edit(plain.weight)
    with defer_initialization():
        deferred = nn.Dense(5, 3, 2.0)
        edit(deferred.weight)
    read = capture(deferred)
    deferred.weight.assign_value(ops.zeros((3, 5)))
    gc.collect()
    assert (read(deferred.weight) == plain.weight.asnumpy()).all()


def test_other_operators_are_refused_with_blocks_and_end_the_deferral_in_eager_mode():
    def build():
        return ops.sqrt(nn.Dense(5, 3, 4.0).weight)

    with pytest.raises(ProgramError, match=pattern("weights_deferred_read")):
        build_for_execution(build, "blocks")
    roots, notes = build_for_execution(build, "eager")
    assert (roots.asnumpy() == 2).all()
    assert [*map(kind_of, notes)] == ["weights_not_deferred"]


@pytest.mark.parametrize("kind", ["ckpt", "safetensors"])
@pytest.mark.parametrize("dtype", ["float32", "float16", "bfloat16"])
def test_slices_of_mindspore_files(tmp_path, monkeypatch, kind, dtype):
    monkeypatch.setattr(ms.train.serialization, "SLICE_SIZE", 1)  # records of 1 KiB
    whole = ms.Tensor(np.random.default_rng(0).normal(size=(37, 41)).astype(np.float32), getattr(ms, dtype))
    saved = [{"name": "whole", "data": whole}, {"name": "scale", "data": ms.Tensor(1.5)}]
    notes = {"append_dict": {"note": "text", "epoch": 3}, "crc_check": True} if kind == "ckpt" else {}
    ms.save_checkpoint(saved, str(tmp_path / f"a.{kind}"), format=kind, **notes)
    with defer_initialization():
        network = nn.SequentialCell([nn.Dense(width, 37, bias_init=7.0) for width in (30, 11)])
        network.scale = ms.Parameter(0.0)
    bind_weight("whole", [layer.weight for layer in network], -1)
    read = capture(network, weights=tmp_path, new_parameters=["*.bias"])
    assert (np.hstack([read(layer.weight) for layer in network]) == whole.asnumpy().astype(np.float32)).all()
    assert read(network.scale) == 1.5
    assert (read(network[1].bias) == 7).all()


def test_matrices_load_from_a_stacked_tensor(tmp_path):
    network = build_chain(4)
    stacked = np.arange(60, dtype=np.float32).reshape(2, 6, 5)
    weights = [layer.weight for layer in network]
    for shape in ((2, 5, 6), (3, 6, 5), (60,), (-2, -6, 5), 60):
        with pytest.raises(ProgramError, match=pattern("weights_bind_reshape")):
            bind_weight("experts", weights, 0, shape=shape)
    bind_weight("experts", weights, 0, shape=stacked.shape)
    save_file({"experts": stacked}, tmp_path / "a.safetensors")
    assert (capture(network, weights=tmp_path, new_parameters="*bias")(weights[2]) == stacked[1, :3]).all()
    save_file({"experts": stacked.reshape(4, 3, 5)}, tmp_path / "a.safetensors")
    with pytest.raises(ProgramError, match=pattern("weights_shape")):
        capture(network, weights=tmp_path, new_parameters="*bias")


@pytest.mark.parametrize("name", ["0.weight", "1.weight"])
def test_tied_weight_loads_under_either_name(tmp_path, name):
    network = build_chain()
    network[1].weight = network[0].weight
    save_file({name: np.ones((3, 5), np.float32)}, tmp_path / "a.safetensors")
    assert (capture(network, weights=tmp_path, new_parameters="*bias")(network[0].weight) == 1).all()


@pytest.mark.parametrize(
    ("stored", "new", "code"),
    [
        (np.ones((3, 5)), (), "weights_missing"),
        (np.ones((3, 5)), "bias", "weights_unmatched_pattern"),
        (np.ones((5, 3)), "0.bias", "weights_shape"),
        (np.ones((3, 5), np.int8), "0.bias", "weights_dtype"),
    ],
)
def test_mismatches_are_refused(tmp_path, stored, new, code):
    save_file({"0.weight": stored}, tmp_path / "a.safetensors")
    with pytest.raises(ProgramError, match=pattern(code)):
        capture(build_chain(1), weights=tmp_path, new_parameters=new)


def test_unused_stored_weights_are_noted(tmp_path):
    stored = {name: np.ones(2, np.float32) for name in ("0.weight", "0.bias", "1.weight", "rotary.inv_freq")}
    save_file(stored | {"position_ids": np.arange(2)}, tmp_path / "model.safetensors")
    one, two = (
        Program(network=build_chain(layers), loss=None, optimizer=nn.SGD, dataset=[], weights=tmp_path)
        for layers in (1, 2)
    )
    [note] = describe_unused_tensors(one, None)
    assert has_code(note, "weights_unused", names=r"1\.weight")
    assert describe_unused_tensors(two, None) == ()


def test_invalid_bindings_are_refused():
    layer = build_chain()[0]
    bind_weight("first", [layer.weight], 0)
    for parameters, code in (([layer], "type"), ([layer.weight, layer.bias], "shapes"), ([layer.weight], "twice")):
        with pytest.raises(ProgramError, match=pattern(f"weights_bind_{code}")):
            bind_weight("second", parameters, 0)


def test_parallel_loading_fills_every_parameter_and_raises_read_errors(tmp_path, monkeypatch):
    monkeypatch.setattr("workers.compute.loading.initialization.MIN_THREADED_BYTES", 0)
    network = build_chain(7)
    path = tmp_path / "a.safetensors"
    save_file({f"{index}.weight": np.full((3, 5), index, np.float32) for index in range(7)}, path)
    fields = {"weights": path, "new_parameters": "*.bias"}
    weights = InitialWeights(Program(network, None, None, **fields), 0)
    read = capture(network, **fields)
    targets = [(item, np.full(item.shape, np.nan, np.float32)) for item in network.get_parameters()]
    weights.fill_all(targets)
    assert all((out == read(item)).all() for item, out in targets)
    path.write_bytes(path.read_bytes()[:-1])
    with pytest.raises(ProgramError, match=pattern("weights_truncated")):
        weights.fill_all(targets)
