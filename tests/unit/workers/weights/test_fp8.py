"""Reading block-scaled FP8 weights, compared with transformers (tests/numerics/finetune/generate_fp8.py)."""

import json
from dataclasses import replace

import numpy as np
import pytest
from safetensors import deserialize

from tests.support.allocations import allocating_less_than
from tests.support.datasets.tiny_chat_model import VOCABULARY, WIDTH, write_model
from tests.support.messages import pattern
from tests.unit.workers.weights.test_adapters import EMBEDDING, FIXTURES, extend, read_tensor
from workers.common.errors import ProgramError
from workers.weights.pretrained import tensors
from workers.weights.pretrained.files import index_weights

STORED = dict(deserialize((FIXTURES / "fp8.safetensors").read_bytes()))
NAMES = sorted(name for name, entry in STORED.items() if entry["dtype"] == "F8_E4M3")
QUANTIZATION = {"quant_method": "fp8", "fmt": "e4m3", "activation_scheme": "dynamic", "weight_block_size": [4, 8]}
ONE = 0x38


def write_file(path, entries):
    """The safetensors library cannot write FP8 from NumPy."""
    header = {}
    data = b""
    for name, entry in entries.items():
        offsets = [len(data), len(data) + len(entry["data"])]
        header[name] = {"dtype": entry["dtype"], "shape": entry["shape"], "data_offsets": offsets}
        data += entry["data"]
    text = json.dumps(header).encode()
    path.write_bytes(len(text).to_bytes(8, "little") + text + data)


def write_shards(folder, entries, config=None, **quantization):
    """Write the weights and their scales to different files."""
    scales = {name: entry for name, entry in entries.items() if name.endswith("_scale_inv")}
    write_file(folder / "scales.safetensors", scales)
    write_file(folder / "weights-1.safetensors", {name: x for name, x in entries.items() if name not in scales})
    config = (config or {}) | {"quantization_config": QUANTIZATION | quantization}
    (folder / "config.json").write_text(json.dumps(config), "utf-8-sig")
    return folder


def fill_matrix(name, shape, block, scale):
    scales = np.full([-(-size // step) for size, step in zip(shape, block, strict=True)], scale, np.float32)
    return {
        name: {"dtype": "F8_E4M3", "shape": shape, "data": bytes([ONE]) * (shape[0] * shape[1])},
        f"{name}_scale_inv": {"dtype": "F32", "shape": scales.shape, "data": scales.tobytes()},
    }


def assert_same_bits(found, expected):
    """NaN has several encodings."""
    np.testing.assert_array_equal(*(np.where(np.isnan(x), np.nan, x).view(np.uint32) for x in (found, expected)))


@pytest.mark.parametrize("buffer", [6, 50, 4096])
def test_whole_and_sliced_tensors_equal_those_of_transformers(tmp_path, monkeypatch, buffer):
    monkeypatch.setattr(tensors, "BUFFER_BYTES", buffer)
    index = index_weights([write_shards(tmp_path, STORED)])
    assert sorted(index) == sorted([*NAMES, *(f"{name}.expected" for name in NAMES)])
    for name in NAMES:
        tensor = index[name]
        expected = read_tensor(tmp_path, f"{name}.expected")
        assert (tensor.dtype, tensor.shape) == ("bfloat16", expected.shape)
        bits = np.frombuffer(b"".join(map(bytes, tensor.read_chunks())), np.uint16)
        assert_same_bits((bits.astype(np.uint32) << 16).view(np.float32), expected.ravel())
        flattened = expected.reshape(-1, expected.shape[-1])  # as stacked experts are loaded
        for whole in (expected, flattened):
            for axis, size in enumerate(whole.shape):
                part = whole.take(range(size // 3, size - 1), axis)
                replace(tensor, shape=whole.shape).read_into(out := np.zeros_like(part), axis, size // 3)
                assert_same_bits(out, part)


def test_memory_is_bounded(tmp_path):
    out = np.zeros((1024, 4096), np.float32)
    write_shards(tmp_path, fill_matrix("a", out.shape, (128, 128), 3), weight_block_size=[128, 128])
    with allocating_less_than(2 * tensors.BUFFER_BYTES):
        index_weights([tmp_path])["a"].read_into(out)
    assert (out == 3).all()


@pytest.mark.parametrize(
    ("changes", "code"),
    [
        ({"a_scale_inv": None}, "no_scales"),
        ({"a_scale_inv": {"shape": [4, 2]}}, "scales"),
        ({"a_scale_inv": {"dtype": "U8", "data": bytes(8)}}, "scales"),
        ({"a": {"shape": [8 * 32]}}, "scales"),
        ({"a": {"data": bytes(8)}}, "corrupt"),
    ],
    ids=["missing", "transposed", "integers", "vector", "short"],
)
def test_scales_that_do_not_fit_are_refused(tmp_path, changes, code):
    entries = fill_matrix("a", (8, 32), (4, 8), 1)
    changed = {name: x | changes.get(name, {}) for name, x in entries.items() if changes.get(name, {}) is not None}
    with pytest.raises(ProgramError, match=pattern(f"weights_{code}")):
        index_weights([write_shards(tmp_path, changed)])


@pytest.mark.parametrize("change", [{"weight_block_size": None}, {"quant_method": "compressed-tensors"}], ids=str)
def test_other_fp8_formats_keep_a_dtype_that_nothing_loads(tmp_path, change):
    assert index_weights([write_shards(tmp_path, STORED, **change)])["stack"].dtype not in tensors.STORAGE_TYPES


def test_a_model_with_new_tokens_keeps_its_scales_except_those_of_the_tables(tmp_path):
    base = write_model(tmp_path / "base", tie_word_embeddings=True)
    (base / "model.safetensors").unlink()
    entries = fill_matrix(EMBEDDING, (VOCABULARY, WIDTH), (4, 8), 2) | fill_matrix("a", (5, 9), (4, 8), 3)
    write_shards(base, entries, json.loads((base / "config.json").read_bytes()))
    folder = extend(tmp_path, base, tokens=["<new>"]).folder
    assert sorted(index_weights([folder])) == ["a", EMBEDDING]
    np.testing.assert_array_equal(read_tensor(folder, EMBEDDING), np.full((VOCABULARY + 1, WIDTH), 2))
    assert (read_tensor(folder, "a") == 3).all()
