"""Progress parsing from a script's output."""

import io
from pathlib import Path
from typing import Any

import pytest

from tests.unit.workers.script.test_script_training import Cells, Channel, training
from workers.script.output_capture import MAX_UNENDED_CHARACTERS, CapturedStream, OutputParser, capture_stream


@pytest.fixture
def printed() -> OutputParser:
    return OutputParser()


@pytest.fixture
def stream(printed: OutputParser) -> CapturedStream:
    return capture_stream(io.TextIOWrapper(io.BytesIO()), printed)


def test_lines_are_captured_when_complete(printed: OutputParser, stream: CapturedStream) -> None:
    print("epoch", 1, file=stream, end="")
    assert list(printed.last) == []
    print(" loss 0.5\nand", file=stream)
    assert list(printed.last) == ["epoch 1 loss 0.5", "and"]


def test_last_progress_bar_state_is_captured(printed: OutputParser, stream: CapturedStream) -> None:
    for step in range(10_000):
        stream.write(f"\repoch 1: {step}/10000 loss={1 / (1 + step):.4f}")
        assert len(stream._rest) < 100, "it does not grow"
    stream.write("\n")
    stream.write("windows\r")
    stream.write("\n")
    assert list(printed.last) == ["epoch 1: 9999/10000 loss=0.0001", "windows"]


def test_a_line_that_never_ends_does_not_fill_the_memory(stream: CapturedStream) -> None:
    for _ in range(2 * MAX_UNENDED_CHARACTERS):
        stream.write(".")
    assert len(stream._rest) == MAX_UNENDED_CHARACTERS


def test_first_loss_is_reported_immediately(tmp_path: Path, printed: OutputParser) -> None:
    """A rate-limited report would wait for the next line, which may come an epoch later."""

    class Counting(Channel):
        def update_report(self, **changes: Any) -> None:
            reports.append(changes)

    reports = list[dict[str, Any]]()
    channel = Counting()
    printed.listen(training(tmp_path, 0, 1, None, Cells(), channel)._attempt)
    printed.add_line("epoch 3, step 7, loss 0.5")
    (once,) = reports
    assert (once["entered"], once["step"], once["metrics"]) == (6, 7, {"loss": 0.5})
