"""Line-by-line capture and rate limiting of a rank's output."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from service.settings import ROOT
from workers.common.storage.disks import DiskFullTolerantStream
from workers.common.wire.protocol import LOG_MIB_PER_HOUR
from workers.host.output import MAX_LINE_CHARACTERS, Output, RateLimit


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


def test_a_log_handler_outlives_the_replacement_of_its_stream() -> None:
    code = """
import gc, logging
from workers.common.storage.disks import replace_output_streams
logging.basicConfig(format="%(message)s")
replace_output_streams()
gc.collect()
logging.warning("logged")
print("printed")
"""
    ended = subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, check=True)
    assert (ended.stdout, ended.stderr) == ("printed\n", "logged\n")


def test_each_line_comes_once_and_whole(path: Path) -> None:
    output = Output(path)
    assert list(output.take()) == []
    write(path, "one\ntwo\nthr")
    assert list(output.take()) == ["one", "two"]
    write(path, "ee\n\n")
    assert list(output.take()) == ["three", ""]
    write(path, "last words")
    assert list(output.take()) == []
    assert list(output.take(is_over=True)) == ["last words"]
    assert list(output.take(is_over=True)) == []


def test_partial_line_stays_intact_after_long_output(path: Path) -> None:
    output = Output(path)
    write(path, "a line\n" * MAX_LINE_CHARACTERS + "loss is")
    assert list(output.take()) == ["a line"] * MAX_LINE_CHARACTERS
    write(path, " 0.5\n")
    assert list(output.take()) == ["loss is 0.5"]


def test_progress_bar_keeps_its_final_state(path: Path) -> None:
    write(path, "10%\r50%\r100%\nwindows\r\n")
    assert list(Output(path).take()) == ["100%", "windows"]


def test_unterminated_line_is_split(path: Path) -> None:
    write(path, "x" * (2 * MAX_LINE_CHARACTERS + 5))
    output = Output(path)
    assert [len(line) for line in output.take()] == [MAX_LINE_CHARACTERS, MAX_LINE_CHARACTERS, 3]
    assert list(output.take(is_over=True)) == ["xx"]


def test_unstorable_bytes_are_replaced(path: Path) -> None:
    path.write_bytes(b"a\0b\xff\n")
    assert list(Output(path).take()) == ["ab\ufffd"]


@pytest.mark.parametrize("is_over", [False, True])
def test_a_burst_of_10_mb_is_logged_whole(path: Path, is_over: bool) -> None:
    lines = [f"prediction {index:06d} " + "x" * 60 for index in range(135_000)]
    write(path, "\n".join(lines) + "\n")
    assert list(Output(path).take(RateLimit(LOG_MIB_PER_HOUR), is_over=is_over)) == lines


def test_a_long_line_is_split_between_characters(path: Path) -> None:
    output = Output(path)
    text = "损失" * 100_000
    write(path, text + "\r")
    lines = list(output.take())
    write(path, "\n")
    lines += output.take()
    assert ("".join(lines), all(lines)) == (text, True)


def test_a_flood_is_limited_and_its_disk_space_freed(path: Path) -> None:
    """A rank that prints 100 MB/s fills neither the database nor the disk, and its traceback is logged."""
    seconds = [0]
    lines = []
    output = Output(path)
    limit = RateLimit(1, lambda: seconds[0])
    for seconds[0] in (0, 1, 2, 1800):
        write(path, f"line {seconds[0]:04d} {'x' * 89}\n" * 50_000)
        lines += output.take(limit)
    assert len(lines) * 100 == pytest.approx(1.5 * 2**20, abs=2**17)
    assert os.stat(path).st_blocks * 512 < 1 << 20
    write(path, "ValueError: the cause")
    lines += output.take(limit, is_over=True)
    assert {len(line) for line in lines if line != limit.marker} == {99, len("ValueError: the cause")}
    assert (lines[-1], lines.count(limit.marker)) == ("ValueError: the cause", 2)
    assert "muster retention set --log-rate" in limit.marker


def test_empty_lines_count_toward_the_limit(path: Path) -> None:
    write(path, "\n" * (1 << 20))
    assert len(list(Output(path).take(RateLimit(1, lambda: 0)))) < 1 << 17


def test_logging_continues_after_a_program_truncates_its_output(tmp_path):
    output = Output(path := tmp_path / "output.log")
    path.write_text("a long first line\n")
    assert [*output.take()] == ["a long first line"]
    path.write_text("next\n")
    marker, line = output.take()
    assert ("/dev/stdout" in marker, line) == (True, "next")


def test_output_that_waited_for_a_blocked_reader_is_not_dropped(path: Path) -> None:
    seconds = [0]
    limit = RateLimit(1, lambda: seconds[0])
    write(path, f"{'x' * 999}\n" * 3000)
    seconds[0] = 3 * 3600
    assert list(Output(path).take(limit)) == ["x" * 999] * 3000
