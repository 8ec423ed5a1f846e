"""The digits example with an adjustable delay, which keeps it training while demo.py waits for ranks to start.

The file that `params.delay_file` names holds the delay per micro-batch, in seconds. It does not affect the weights.
"""

import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import program as digits


def build(ctx: Any) -> Any:
    """Return the digits program with the delay in `count_tokens`, which runs once for each micro-batch."""
    delay_file = Path(ctx.params["delay_file"])

    def sleep_and_count(images: Any, labels: Any) -> int:
        time.sleep(float(delay_file.read_text()))
        return len(labels)

    return replace(digits.build(ctx), count_tokens=sleep_and_count)
