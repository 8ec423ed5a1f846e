"""Scoring of completions in a child process, with timeouts, and with retries that isolate a bad completion.

The light client's dry run also uses this module, so it needs only the standard library of Python 3.10.
"""

import random
import sys
from collections.abc import Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass, field
from hashlib import blake2b
from pathlib import Path
from statistics import fmean
from typing import Any

from workers.common import entry_points
from workers.common.errors import ProgramError
from workers.common.messages.codes import Code
from workers.common.messages.reason import NOTHING, Json, Reason
from workers.common.rewards import RewardRequest, RewardSource, Scores
from workers.rollouts.rewards.answers import build_built_in_arguments
from workers.rollouts.rewards.pool import CallFailed, Child, Poll, Pool

BUILT_IN = ("exact", "math", "format")
"""Each is the function `score_NAME` of built_in.py."""
MIN_IMPORT_SECONDS = 300
"""The timeout of the imports, unless that of a call is longer. They may load a model."""
IMPORT_ATTEMPTS = 3
PROBED_COMPLETIONS = 16
"""A function that hangs or crashes on every group, and on this many single completions, has lost the batch."""


@dataclass(slots=True)
class Column:
    """The results of one function on a batch."""

    index: int
    rewards: list[float | None]
    errors: dict[int, Reason] = field(default_factory=dict)
    """The latest failure of each completion that has no result yet."""
    first_error: Reason = NOTHING
    has_replied: bool = False
    """Whether any call has ended without a timeout or a crash."""
    nans: set[int] = field(default_factory=set)
    metrics: list[tuple[str, float]] = field(default_factory=list)

    def add_failure(self, part: range, why: Reason) -> None:
        """Record a failed call."""
        self.errors |= dict.fromkeys(part, why)
        self.first_error = self.first_error or why

    def add_reply(self, part: range, reply: Json, name: str) -> None:
        """Record a call's rewards."""
        self.rewards[part.start : part.stop] = reply["rewards"]
        self.metrics += reply["metrics"]
        self.errors = {row: why for row, why in self.errors.items() if row not in part}
        for offset, value in reply["not_finite"]:
            self.errors[part[offset]] = Reason.of("reward_not_finite", name=name, value=value)
            if value == "nan":
                self.nans.add(part[offset])

    def excuse_nans(self, groups: Sequence[range]) -> None:
        """Take NaN for a whole group as None. In TRL, both mean that a function does not apply to the prompt."""
        excused = {row for group in groups if self.nans.issuperset(group) for row in group}
        self.errors = {row: why for row, why in self.errors.items() if row not in excused}


class RewardProcess:
    """Runs a job's reward functions. No result depends on earlier requests, unless the functions keep state.

    With `has_secrets`, errors omit the text of exceptions, because only the log is masked.
    """

    def __init__(
        self,
        sources: Sequence[RewardSource],
        timeout: float,
        seed: int,
        environment: Mapping[str, str] | None = None,
        *,
        has_secrets: bool = False,
    ) -> None:
        self._sources = sources
        self._timeout = timeout
        self._seed = seed
        self._environment = environment
        self._has_secrets = has_secrets
        self._pool = Pool(self._start_child, timeout)
        self._logging_extra: set[str] = set()
        """The functions whose calls of `log_extra` have been reported."""

    def score(self, request: RewardRequest, poll: Poll) -> Scores:
        """Return the rewards. `poll` is polled meanwhile, and may raise to abort.

        Raises ProgramError if a function cannot be imported, or has the wrong signature or result in the first batch.
        """
        try:
            columns = [self._score_column(index, request, poll) for index in range(len(self._sources))]
        finally:
            self._pool.shrink(1)
        rewards = [[each.rewards[row] for each in columns] for row in range(len(request.texts))]
        logged = [item for each in columns for item in each.metrics]
        metrics = {name: fmean(value for other, value in logged if other == name) for name in dict(logged)}
        if not (lost := sorted((row, each.index) for each in columns for row in each.errors)):
            return Scores(rewards, metrics=metrics)
        worst = max(columns, key=lambda each: len(each.errors))
        error = worst.errors[min(worst.errors)]
        return Scores(rewards, len(lost), str(error), metrics, error.parts, worst.index, lost)

    def close(self) -> None:
        """Stop the child, if it runs."""
        self._pool.shrink(0)

    def _score_column(self, index: int, request: RewardRequest, poll: Poll) -> Column:
        """Call a function on the batch. Repeat a failed call for each of its groups, then for each completion.

        Groups come first, since a function may compare the completions of one.
        """
        count = len(request.texts)
        column = Column(index, [None] * count)
        groups = split_part(range(count), count // len(request.prompts))
        failed = self._score_parts([range(count)], column, request, poll)
        if failed and len(groups) > 1:
            failed = self._score_parts(groups, column, request, poll)
        singles = [single for part in failed if len(part) > 1 for single in split_part(part, 1)]
        if not column.has_replied:
            random.Random(0).shuffle(singles)
            self._score_parts(singles[:PROBED_COMPLETIONS], column, request, poll)
            del singles[:PROBED_COMPLETIONS]
        if column.has_replied:
            self._score_parts(singles, column, request, poll)
        column.excuse_nans(groups)
        if why := column.first_error or next(iter(column.errors.values()), NOTHING):
            sys.stderr.write(Reason.of("reward_retried", why=why, lost=len(column.errors), count=count) + "\n")
        return column

    def _score_parts(self, parts: Sequence[range], column: Column, request: RewardRequest, poll: Poll) -> list[range]:
        """Call a function on each part of a batch, and return the parts on which it has failed."""
        if not parts:
            return []
        source = self._sources[column.index]
        calls = [self._build_call(column, request, part) for part in parts]
        replies = self._run_calls(calls, source.label, poll, 1 if request.is_first else IMPORT_ATTEMPTS)
        failed = []
        for part, reply in zip(parts, replies, strict=True):
            column.has_replied |= isinstance(reply, dict)
            if isinstance(reply, dict) and "error" not in reply:
                column.add_reply(part, reply, source.label)
                self._report_extra(reply, source.label)
                continue
            failure = self._convert_error(reply, source) if isinstance(reply, dict) else reply
            is_first_call = request.is_first and not column.first_error
            if failure.is_mistake and is_first_call:
                raise ProgramError(failure.why)
            column.add_failure(part, failure.why)
            failed.append(part)
        return failed

    def _run_calls(self, calls: Sequence[Json], name: str, poll: Poll, attempts: int) -> list[Json | CallFailed]:
        """A failed import never only loses rewards, because the weights would depend on when and where ranks start."""
        poll()
        try:
            return self._pool.run(calls, name, poll)
        except CallFailed as failure:
            if attempts == 1:
                raise ProgramError(failure.why) from None
        return self._run_calls(calls, name, poll, attempts - 1)

    def _start_child(self, poll: Poll) -> Child:
        functions = [locate_function(each) for each in self._sources]
        child = Child(self._environment)
        for source, (file, function) in zip(self._sources, functions, strict=True):
            request = {"file": str(file), "function": function, "seed": derive_seed(self._seed, source.label)}
            reply = child.ask(request, source.label, max(MIN_IMPORT_SECONDS, self._timeout), poll)
            if "error" in reply:
                child.stop()
                raise self._convert_error(reply, source)
        return child

    def _build_call(self, column: Column, request: RewardRequest, part: range) -> Json:
        source = self._sources[column.index]
        arguments = build_arguments(request, part)
        if source.file is None:
            by_group = build_built_in_arguments(source, request)
            arguments |= {name: [row[each] for each in _list_groups(request, part)] for name, row in by_group.items()}
        return {
            "index": column.index,
            "arguments": arguments,
            "state": {"global_step": request.step, "max_steps": request.steps_total, "epoch": request.epoch},
            "seed": derive_seed(self._seed, source.label, request.step, request.prompts, request.token_ids, part),
            "is_retry": bool(column.first_error),
        }

    def _report_extra(self, reply: Json, name: str) -> None:
        if reply["has_extra"] and name not in self._logging_extra:
            self._logging_extra.add(name)
            sys.stderr.write(Reason.of("reward_extra_dropped", name=name) + "\n")

    def _convert_error(self, reply: Mapping[str, Any], source: RewardSource) -> CallFailed:
        values = reply["values"]
        if self._has_secrets and "exception" in values:
            values["exception"] = values["exception"].partition(":")[0]
        why = Reason.of(reply["error"], name=source.label, **values)
        return CallFailed(why, is_mistake=reply["error"] != Code.REWARD_RAISED)


def locate_function(source: RewardSource) -> tuple[Path, str]:
    """Return the file and the name of a function. Raises ProgramError for an unknown built-in one."""
    if source.file is not None:
        return source.file.absolute(), source.function
    if source.function not in BUILT_IN:
        raise ProgramError(Reason.of("reward_unknown", name=source.function, names=", ".join(BUILT_IN)))
    return entry_points.BUILT_IN_REWARDS.file, f"score_{source.function}"


def build_arguments(request: RewardRequest, part: range) -> dict[str, list[Any]]:
    """Return the keyword arguments that have a value for each completion. A record that lacks a column gives None.

    Each value is a copy, because functions consume their rows, and pickle would preserve the sharing.
    """
    groups = _list_groups(request, part)
    names = dict.fromkeys(name for each in request.columns for name in each)
    arguments = {name: [deepcopy(request.columns[group].get(name)) for group in groups] for name in names}
    prompts = [deepcopy(request.prompts[group]) for group in groups]
    completions = [
        text if isinstance(prompt, str) else [{"role": "assistant", "content": text}]
        for prompt, text in zip(prompts, request.texts[part.start : part.stop], strict=True)
    ]
    token_ids = request.token_ids[part.start : part.stop]
    return arguments | {"prompts": prompts, "completions": completions, "completion_ids": token_ids}


def _list_groups(request: RewardRequest, part: range) -> list[int]:
    return [row * len(request.prompts) // len(request.texts) for row in part]


def split_part(part: range, size: int) -> list[range]:
    """Return consecutive parts of this size."""
    return [range(start, start + size) for start in part[::size]]


def derive_seed(*values: object) -> int:
    """Return a 32-bit seed."""
    return int.from_bytes(blake2b(ascii(values).encode(), digest_size=4).digest(), "big")
