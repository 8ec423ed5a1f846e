"""Indexed sequential sources give the rows of MindSpore's own iterator."""

import random
import struct

import mindspore.dataset as ds
import numpy as np
import pytest

from workers.data import order, pipeline, sequential
from workers.data.sequential import SequentialSource

pytestmark = pytest.mark.mindspore
SERIAL = {"shuffle": False, "num_parallel_workers": 1}


def describe(rows):
    return [[(name, type(x), x.dtype, x.shape, x.tobytes()) for name, x in row.items()] for row in rows]


def assert_same_rows(dataset):
    expected = describe(dataset.create_dict_iterator(num_epochs=1, output_numpy=True))
    states = random.getstate(), np.random.get_state()[2]
    source = SequentialSource(dataset)
    assert (random.getstate(), np.random.get_state()[2]) == states, "a cache miss would change the initial weights"
    assert describe(map(source.row, range(len(source)))) == expected != []


@pytest.mark.parametrize("text", ["a\n\n\nbb \n \n\tc", "\ufeff你好😀\r\n\r\nx\ry\x0b\x1a\u2028z\r\n", "a\0b\nc\0\n"])
def test_text_lines(text, tmp_path, monkeypatch):
    monkeypatch.setattr(sequential, "BUFFER_BYTES", 4)
    for name, content in {"b": text, "a": "one\ntwo", "ab": "", "c": "last\n"}.items():
        (tmp_path / name).write_bytes(content.encode())
    assert_same_rows(ds.TextFileDataset(str(tmp_path / "*"), **SERIAL))
    assert_same_rows(ds.TextFileDataset(str(tmp_path / "*"), num_samples=3, **SERIAL))


def test_tables_are_keyed_by_their_options(tmp_path):
    (table := tmp_path / "train.csv").write_text('1,2.5,"a,\n好"\n3,4,\n5,6,c\n')
    for options in ({}, {"column_defaults": [0, 0.0, ""]}, {"column_defaults": [0.0, 0.0, ""]}):
        assert_same_rows(ds.CSVDataset(str(table), column_names=["z", "y", "x"], **options, **SERIAL))
    assert_same_rows(ds.AGNewsDataset(str(tmp_path), "train", **SERIAL))


def test_tfrecords_are_keyed_by_their_schema(tmp_path):
    from tensorboardX.record_writer import masked_crc32c

    def field(number, body):
        return bytes([number << 3 | 2, len(body)]) + body

    with (tmp_path / "rows").open("wb") as file:
        for values in (b"\1\2\3", b"\4"):
            record = field(1, field(1, field(1, b"ids") + field(2, field(3, field(1, values)))))
            for part in (struct.pack("<Q", len(record)), record):
                file.write(part + struct.pack("<I", masked_crc32c(part)))
    for dtype in ("int64", "int32"):
        schema = ds.Schema()
        schema.add_column("ids", dtype, [-1])
        assert_same_rows(ds.TFRecordDataset(str(tmp_path / "rows"), schema, **SERIAL))


def test_shuffled_skip_in_an_evaluation_keeps_its_samples(tmp_path, monkeypatch):
    monkeypatch.setattr(order, "MIN_MAPPED_SAMPLES", 8)
    (tmp_path / "lines").write_text("\n".join(map(str, range(37))))
    rest = pipeline.Pipeline(ds.TextFileDataset(str(tmp_path / "lines")).skip(5))
    rest.configure(shuffle=True, is_evaluation=True)
    expected = np.random.Generator(np.random.Philox(key=37)).permutation(37)[5:]
    assert [int(rest[index]) for index in range(len(rest))] == expected.tolist()
