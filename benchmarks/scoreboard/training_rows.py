"""The scoreboard's rows for training on CPUs and on the NPU emulator."""

from benchmarks.scoreboard.model import Row

TRAINING_ROWS: tuple[Row, ...] = ()
