"""The scoreboard's rows, in the order in which they are measured and published."""

from benchmarks.scoreboard.training_rows import TRAINING_ROWS

ROWS = {row.name: row for row in TRAINING_ROWS}
