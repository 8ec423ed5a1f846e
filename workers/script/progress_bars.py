"""Parsing of tqdm progress bars, such as `Epoch 2:  65%|###   | 13/20 [00:13<00:07, loss=0.7]`."""

import re
from dataclasses import replace

from workers.script.log_parsing import ELSE, EPOCH, LOSS, Progress, parse_progress

BAR = re.compile(r"\d{1,3}%\|[^|]*\|\s*(?:(?P<done>\d+)/(?P<total>\d+)(?![\w.]))?")
EVALUATION = re.compile(r"\b(?:validating|evaluating|evaluation|testing)\b", re.IGNORECASE)


class ProgressReader:
    """Reads training progress from log lines and from the frames of progress bars.

    Output that names a step takes precedence. Otherwise the first bar with a training loss is followed; bars with
    another total, such as an outer bar over epochs, are ignored.
    """

    def __init__(self) -> None:
        self._has_named_steps = False
        self._total = 0
        self._position = 0
        self._restarts = 0
        self._last: Progress | None = None

    def read(self, text: str) -> Progress | None:
        """Return the new progress in a line or frame, or None."""
        bar, label = BAR.search(text), BAR.sub("bar", text)  # In "Epoch: 30%|", 30 is not an epoch.
        progress = parse_progress(label)
        if progress is not None and progress.step is not None:
            self._has_named_steps = True
        elif bar is not None and bar["done"]:
            progress = None if self._has_named_steps else self._read_bar(int(bar["done"]), int(bar["total"]), label)
        elif self._total:
            return None  # An epoch summary: the bar has counted these steps.
        if progress is None or (bar is not None and self._is_redrawn(progress)):
            return None
        self._last = progress
        return progress

    def _is_redrawn(self, progress: Progress) -> bool:
        return self._last is not None and replace(self._last, loss=0.0) == replace(progress, loss=0.0)

    def _read_bar(self, done: int, total: int, label: str) -> Progress | None:
        loss, epoch = LOSS.search(label), EPOCH.search(label)
        prefix = label if loss is None else label[: loss.start()]
        if self._total not in (0, total) or ELSE.search(prefix) or EVALUATION.search(prefix):
            return None
        if done < self._position:
            self._restarts, self._position = self._restarts + 1, 0
        if loss is None or done in (0, self._position):
            return None
        self._total, self._position = total, done
        # Only a restart shows that the bar spans one epoch, and not the whole run.
        batches = total if self._restarts else 0
        return Progress(float(loss[1]), int(epoch[1]) if epoch else self._restarts, done, batches)
