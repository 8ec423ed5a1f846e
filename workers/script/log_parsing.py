"""Parsing of step and loss from a script's log lines, as printed by MindSpore's tutorials, mindcv and mindformers."""

import re
from dataclasses import dataclass, replace

NUMBER = r"[-+]?(?:\d+\.?\d*(?:e[-+]?\d+)?|\.\d+|nan|inf)"
COUNT = r"\W{0,9}(\d+)(?:\s*/\s*(\d+))?"
EPOCH = re.compile(rf"\bepoch{COUNT}", re.IGNORECASE)
STEP = re.compile(rf"\b(?:step|batch|iter(?:ation)?){COUNT}", re.IGNORECASE)
EVALUATION_PREFIX = re.compile(r"\b(?:test|val|valid|validation|eval|evaluate)\b", re.IGNORECASE)
"""Marks a following loss as an evaluation loss."""
LOSS = re.compile(rf"\b(?:train_)?loss(?:\s+is)?[^\w+.-]{{0,4}}({NUMBER})", re.IGNORECASE)
BAR = re.compile(r"\d{1,3}%\|[^|]*\|\s*(?:(?P<done>\d+)/(?P<total>\d+)(?![\w.]))?")
EVALUATION = re.compile(r"\b(?:validating|evaluating|evaluation|testing)\b", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class LoggedProgress:
    """The progress parsed from one line."""

    loss: float
    epoch: int | None = None
    step: int | None = None
    """The step within its epoch."""
    batches: int = 0
    """Steps per epoch, or 0 if the line omits it."""


@dataclass(frozen=True, slots=True)
class Epochs:
    """The number of steps per epoch, valid from epoch `first`."""

    first: int
    steps: int
    before: int = 0
    """The steps made before the first of these epochs."""
    ranks: int = 0
    """The rank count for which this epoch length holds, or 0 for any."""

    def begin(self, epoch: int) -> int:
        """Return the steps made before an epoch."""
        return self.before + max(0, epoch - self.first) * self.steps


def parse_progress(line: str) -> LoggedProgress | None:
    """Parse a log line. Return None unless it has a training loss and an epoch or step."""
    loss = LOSS.search(line)
    epoch = EPOCH.search(line)
    step = STEP.search(line)
    has_position = epoch is not None or step is not None
    if loss is None or not has_position:
        return None
    if EVALUATION_PREFIX.search(line, 0, loss.start()):
        return None
    batches = int(step[2] or 0) if step is not None else 0
    return LoggedProgress(float(loss[1]), epoch and int(epoch[1]), step and int(step[1]), batches)


class ProgressReader:
    """Reads training progress from log lines and from tqdm frames, such as `65%|### | 13/20 [00:13, loss=0.7]`.

    Output that names a step takes precedence. Otherwise the first bar with a training loss is followed; bars with
    another total, such as an outer bar over epochs, are ignored.
    """

    def __init__(self) -> None:
        self._has_named_steps = False
        self._total = 0
        self._position = 0
        self._restarts = 0
        self._last: LoggedProgress | None = None

    def read(self, text: str) -> LoggedProgress | None:
        """Return the new progress in a line or frame, or None."""
        # In "Epoch: 30%|", 30 is not an epoch.
        bar = BAR.search(text)
        label = BAR.sub("bar", text)
        progress = parse_progress(label)
        if progress is not None and progress.step is not None:
            self._has_named_steps = True
        elif bar is not None and bar["done"]:
            progress = None if self._has_named_steps else self._read_bar(int(bar["done"]), int(bar["total"]), label)
        elif self._total:
            return None  # An epoch summary: the bar has counted these steps.
        if progress is None:
            return None
        if bar is not None and self._is_redrawn(progress):
            return None
        self._last = progress
        return progress

    def _is_redrawn(self, progress: LoggedProgress) -> bool:
        return self._last is not None and replace(self._last, loss=0.0) == replace(progress, loss=0.0)

    def _read_bar(self, done: int, total: int, label: str) -> LoggedProgress | None:
        loss = LOSS.search(label)
        epoch = EPOCH.search(label)
        prefix = label if loss is None else label[: loss.start()]
        is_other_bar = self._total not in (0, total)
        if is_other_bar or _names_evaluation(prefix):
            return None
        if done < self._position:
            self._restarts += 1
            self._position = 0
        if loss is None or done in (0, self._position):
            return None
        self._total = total
        self._position = done
        # Only a restart shows that the bar spans one epoch, and not the whole run.
        batches = total if self._restarts else 0
        return LoggedProgress(float(loss[1]), int(epoch[1]) if epoch else self._restarts, done, batches)


def _names_evaluation(label: str) -> bool:
    return bool(EVALUATION_PREFIX.search(label) or EVALUATION.search(label))


class Counter:
    """Converts per-epoch step numbers in log lines to a global step count.

    `known` is the epoch length from earlier attempts, and `ranks` is the current rank count.
    """

    def __init__(self, known: Epochs | None = None, ranks: int = 0) -> None:
        is_valid = known is not None and known.ranks in (0, ranks)
        self.epochs = known if is_valid else None
        self._known = known
        self._ranks = ranks
        self._unmeasured = Epochs(0, 0)
        """The first epoch of unknown length, and the steps before it."""
        self._is_from_zero = False
        self._last = 0
        """The steps made in the epoch of the last line."""
        self._stride = 1
        self._epoch: int | None = None

    def count(self, progress: LoggedProgress) -> int:
        """Return the number of steps made by the time of a line."""
        self._is_from_zero |= progress.step == 0
        offset = 1 if self._is_from_zero else 0
        done = 1 if progress.step is None else progress.step + offset
        epoch = progress.epoch or 0
        if self._epoch is None:
            known = self._known
            self._unmeasured = Epochs(min(epoch, 1), 0) if known is None else Epochs(epoch, 0, known.begin(epoch))
        has_other_length = self.epochs is None or self.epochs.steps != progress.batches
        is_new_epoch = self._epoch is not None and epoch > self._epoch
        if progress.batches and has_other_length:
            self._set_epoch_length(progress.batches)
        elif is_new_epoch and self._needs_epoch_length(done):
            if self._known is None:
                self._unmeasured = Epochs(self._epoch or 0, 0)
            # Global step numbers need no offset. Otherwise estimate the epoch's remaining steps from the logging
            # interval.
            are_steps_global = done > self._last
            self._set_epoch_length(0 if are_steps_global else self._last + self._stride - 1)
        if epoch == self._epoch:
            self._stride = max(1, done - self._last)
        self._epoch = epoch
        self._last = done
        epochs = self._unmeasured if self.epochs is None else self.epochs
        return epochs.begin(epoch) + done

    def _needs_epoch_length(self, done: int) -> bool:
        """Return whether the epoch length is unknown, or step numbers assumed to be global have reset."""
        if self.epochs is None:
            return True
        return self.epochs.steps == 0 and done < self._last

    def _set_epoch_length(self, steps: int) -> None:
        self.epochs = replace(self._unmeasured, steps=steps, ranks=self._ranks)
