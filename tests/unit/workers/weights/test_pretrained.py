"""Reading weight files that the safetensors library wrote."""

import errno
import json

import numpy as np
import pytest
from safetensors.numpy import save, save_file

from tests.support.allocations import allocating_less_than
from tests.support.messages import pattern
from workers.common.errors import ProgramError
from workers.weights.pretrained import tensors
from workers.weights.pretrained.files import index_weights

VALUES = np.arange(7 * 5 * 3, dtype=np.float16).reshape(7, 5, 3)
FILE = save({"a": VALUES})
CKPT = b"\n\x16\n\x01a\x12\x11\x08\x01\x12\x07Float32\x1a\x04\x00\x00\x80?"


@pytest.mark.parametrize("buffer", [8, 50, 4096])
def test_slices_along_each_axis(tmp_path, monkeypatch, buffer):
    monkeypatch.setattr(tensors, "BUFFER_BYTES", buffer)
    (tmp_path / "a.safetensors").write_bytes(FILE)
    for axis in range(3):
        expected = VALUES.take([1, 2], axis)
        out = np.zeros(expected.shape, np.float32)
        index_weights([tmp_path])["a"].read_into(out, axis, 1)
        assert (out == expected).all()


def test_memory_is_bounded(tmp_path):
    out = np.zeros((2, tensors.BUFFER_BYTES), np.float32)
    save_file({"a": out + 1}, tmp_path / "a.safetensors")
    with allocating_less_than(2 * tensors.BUFFER_BYTES):
        index_weights([tmp_path])["a"].read_into(out)
    assert out.all()


def test_index_selects_the_shards(tmp_path):
    for file, name in (("1", "a"), ("2", "b"), ("consolidated", "a")):
        save_file({name: VALUES}, tmp_path / f"{file}.safetensors")
    index = {"weight_map": {"a": "1.safetensors", "b": "2.safetensors"}}
    (tmp_path / "model.safetensors.index.json").write_text(json.dumps(index), "utf-8-sig")
    assert {name: tensor.path.name for name, tensor in index_weights([tmp_path]).items()} == index["weight_map"]


@pytest.mark.parametrize(
    ("files", "code"),
    [
        ({"pytorch_model.bin": b"PK", "._a.safetensors": b""}, "no_files"),
        ({"a.safetensors": b"version https://git-lfs.github.com/spec/v1\n"}, "lfs_pointer"),
        ({"a.safetensors": b""}, "truncated"),
        ({"a.safetensors": FILE[:20]}, "truncated"),
        ({"a.safetensors": FILE[:-1]}, "truncated"),
        ({"a.ckpt": CKPT[:-1]}, "truncated"),
        ({"a.ckpt": CKPT + bytes(8)}, "corrupt"),
        ({"a.safetensors": FILE + b"\r"}, "corrupt"),
        ({"a.safetensors": FILE.replace(b"F16", b"F32")}, "corrupt"),
        ({"a.ckpt": b"PK\x03\x04" + bytes(30)}, "format"),
        ({"a.ckpt": CKPT, "b.ckpt": CKPT}, "duplicate"),
        ({"a.safetensors.index.json": b"{}"}, "index"),
        ({"a.safetensors.index.json": b'{"weight_map": {"a": "absent"}}'}, "unreadable"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_invalid_files_are_refused(tmp_path, files, code):
    for name, data in files.items():
        (tmp_path / name).write_bytes(data)
    with pytest.raises(ProgramError, match=pattern(f"weights_{code}")):
        index_weights([tmp_path])


def test_a_private_file_is_refused_with_the_remedy_for_its_permissions(tmp_path, monkeypatch):
    def deny(file):
        raise PermissionError(errno.EACCES, "Permission denied", str(file))

    monkeypatch.setattr("workers.weights.pretrained.files.index_file", deny)  # root may read any file
    with pytest.raises(ProgramError, match=pattern("weights_denied", path=".*a.safetensors")):
        index_weights([tmp_path / "a.safetensors"])
