"""Measurement of a step's rollouts, for straggler detection."""

import math
import time
from collections.abc import Callable, Sequence
from statistics import fmean, median
from typing import Any

import numpy as np

from workers.common.wire.rollout_times import RolloutTimes
from workers.numerics.state import Array
from workers.rollouts.decoding import SampleNext
from workers.rollouts.sampler import Choices

COMPARED_PASSES = 8
"""The passes of each batch that measure the node. Only long completions run later ones, with a longer cache."""


class RolloutTimer:
    """Times the decoding passes of one step. `read_waits` returns the total seconds spent waiting for other ranks."""

    def __init__(self, batch_size: int, read_waits: Callable[[], float]) -> None:
        self._batch_size = batch_size
        self._read_waits = read_waits
        self._seconds = 0.0
        self._token_seconds: list[float] = []
        self._prompt_lengths: list[int] = []
        self.trained_lengths: list[int] = []
        """The padded length of each of the rank's micro-batches."""

    def time_batch(self, sample_next: SampleNext, prompt_length: int) -> SampleNext:
        """Return `sample_next` with a timer, for one rollout batch."""
        end = len(self._token_seconds) + COMPARED_PASSES

        def sample_timed(ids: Array, cache: Any, generators: Sequence[np.random.Generator]) -> Choices:
            began = self._read_clock()
            choices = sample_next(ids, cache, generators)
            seconds = self._read_clock() - began
            self._seconds += seconds
            if ids.shape == (self._batch_size, 1) and len(self._token_seconds) < end:
                self._token_seconds.append(seconds)
                self._prompt_lengths.append(prompt_length)
            return choices

        return sample_timed

    def summarize(self) -> RolloutTimes:
        """Return the step's times."""
        return RolloutTimes(
            self._seconds,
            median(self._token_seconds or [0.0]),
            median(self._prompt_lengths or [0]),
            math.sqrt(fmean(length**2 for length in self.trained_lengths or [0])),
        )

    def _read_clock(self) -> float:
        return time.perf_counter() - self._read_waits()
