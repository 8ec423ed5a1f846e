"""Line-by-line capture and rate limiting of a rank's output."""

import os
from pathlib import Path

import pytest

from workers.host.output import MAX_BYTES_AT_ONCE, MAX_LINE_CHARACTERS, Output
from workers.rank.rank_main import DiskFullTolerantStream


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "output.log"


def write(path: Path, text: str) -> None:
    with path.open("a") as file:
        file.write(text)


def test_a_program_may_print_though_the_disk_is_full() -> None:
    with Path("/dev/full").open("wb", 0) as full, full:
        stream = DiskFullTolerantStream(full, "utf-8", "replace", write_through=True)
        assert stream.write("so it goes") == 10
        stream.flush()
        stream.detach()


def test_each_line_comes_once_and_whole(path: Path) -> None:
    output = Output(path)
    assert output.take() == []
    write(path, "one\ntwo\nthr")
    assert output.take() == ["one", "two"]
    write(path, "ee\n\n")
    assert output.take() == ["three", ""]
    write(path, "last words")
    assert output.take() == []
    assert output.take(is_over=True) == ["last words"]
    assert output.take(is_over=True) == []


def test_partial_line_stays_intact_after_long_output(path: Path) -> None:
    output = Output(path)
    write(path, "a line\n" * MAX_LINE_CHARACTERS + "loss is")
    assert output.take() == ["a line"] * MAX_LINE_CHARACTERS
    write(path, " 0.5\n")
    assert output.take() == ["loss is 0.5"]


def test_progress_bar_keeps_its_final_state(path: Path) -> None:
    write(path, "10%\r50%\r100%\nwindows\r\n")
    assert Output(path).take() == ["100%", "windows"]


def test_unterminated_line_is_split(path: Path) -> None:
    write(path, "x" * (2 * MAX_LINE_CHARACTERS + 5))
    assert [len(line) for line in Output(path).take()] == [MAX_LINE_CHARACTERS, MAX_LINE_CHARACTERS, 5]


def test_unstorable_bytes_are_replaced(path: Path) -> None:
    path.write_bytes(b"a\0b\xff\n")
    assert Output(path).take() == ["ab\ufffd"]


def test_excessive_output_is_truncated_and_its_disk_space_freed(path: Path) -> None:
    """A rank that prints 100 MB/s fills neither the database nor the disk."""
    output = Output(path)
    count = 0
    for _ in range(3):
        write(path, "".join(f"line {count + index}\n" for index in range(500_000)))
        count += 500_000
        lines = output.take()
        markers = [line for line in lines if "bytes of output cut" in line]
        assert len(markers) == 1
        assert lines[-1] == f"line {count - 1}"
        assert sum(len(line) + 1 for line in lines) <= MAX_BYTES_AT_ONCE + 200
        assert all(line.startswith("line ") for line in lines if line not in markers), "no line is cut in two"
    write(path, "go on\n")
    assert output.take() == ["go on"]
    assert os.stat(path).st_blocks * 512 < 1 << 20
    assert output.tail().endswith("go on\n")
