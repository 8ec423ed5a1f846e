"""Scoring of completions in a child process, with timeouts, and with retries that isolate a bad completion.

The light client's dry run also uses this module, so it needs only the standard library of Python 3.10.
"""

import json
import pickle
import queue
import subprocess
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from hashlib import blake2b
from pathlib import Path
from statistics import fmean
from typing import Any

from workers.common.errors import ProgramError, WorkerError
from workers.common.messages.reason import NOTHING, Reason
from workers.common.rewards import RewardRequest, RewardSource, Scores
from workers.rollouts.rewards.answers import build_built_in_arguments
from workers.rollouts.rewards.child import REPLY_PREFIX, SIGNAL_BASE

FOLDER = Path(__file__).parent
BUILT_IN = ("exact", "math", "format")
"""Each is the function `score_NAME` of built_in.py."""
MIN_IMPORT_SECONDS = 300
"""The timeout of the imports, unless that of a call is longer. They may load a model."""
MAX_TIMEOUTS = 4
"""The time that one function gets for a batch, with its retries, in timeouts. One bad completion takes three."""
MAX_RESTARTS = 8
"""The crashes after which a function is not retried on a batch, since each repeats the imports."""
POLL_SECONDS = 0.05


class CallFailed(WorkerError):
    """A request to the child has failed. `is_mistake`: the cause is probably the code, whatever the completions."""

    def __init__(self, why: Reason, *, is_mistake: bool = False) -> None:
        super().__init__(why)
        self.why = why
        self.is_mistake = is_mistake


@dataclass(slots=True)
class Column:
    """The results of one function on a batch."""

    rewards: list[float | None]
    failures: int
    error: Reason = NOTHING
    metrics: list[tuple[str, float]] = field(default_factory=list)


class Child:
    """A running child.py. A thread uses the pipes, because either may block."""

    def __init__(self, environment: Mapping[str, str] | None) -> None:
        command = [sys.executable, "-u", str(FOLDER / "child.py")]
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment)
        self._requests: queue.SimpleQueue[bytes] = queue.SimpleQueue()
        self._replies: queue.SimpleQueue[bytes] = queue.SimpleQueue()
        threading.Thread(target=self._relay, name="rewards", daemon=True).start()

    @property
    def is_running(self) -> bool:
        """Whether the process has not ended."""
        return self._process.poll() is None

    def ask(self, request: Mapping[str, Any], name: str, timeout: float, poll: Callable[[], None]) -> Any:
        """Return the reply. Without one, stop the process, so that it cannot answer a later request."""
        self._requests.put(pickle.dumps(request))
        deadline = time.monotonic() + timeout
        try:
            while True:
                with suppress(queue.Empty):
                    return json.loads(self._replies.get(timeout=POLL_SECONDS))
                poll()
                if not self.is_running:
                    raise CallFailed(Reason.of("reward_crashed", name=name, how=self._describe_exit()))
                if time.monotonic() > deadline:
                    raise CallFailed(Reason.of("reward_timed_out", name=name, seconds=f"{timeout:.3g}"))
        except BaseException:
            self.stop()
            raise

    def stop(self) -> None:
        """End the process and its children."""
        self._requests.put(b"")
        self._process.terminate()
        self._process.wait()

    def _describe_exit(self) -> Reason:
        code = self._process.returncode
        number = -code if code < 0 else code - SIGNAL_BASE
        return Reason.of("by_signal", number=number) if number > 0 else Reason.of("by_code", number=code)

    def _relay(self) -> None:
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        with suppress(OSError), self._process.stdin as requests, self._process.stdout as output:  # `ask` sees the exit
            replies = (line for line in output if line.startswith(REPLY_PREFIX) and line.endswith(b"\n"))
            while request := self._requests.get():
                requests.write(request)
                requests.flush()
                if reply := next(replies, b""):
                    self._replies.put(reply.removeprefix(REPLY_PREFIX))


class RewardProcess:
    """Runs a job's reward functions. The child starts with the first request, and again after a hang or a crash.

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
        self._child: Child | None = None
        self._proven: set[int] = set()
        """The functions that have returned a valid result. Their later mistakes only lose rewards."""
        self._logging_extra: set[int] = set()
        """The functions whose calls of `log_extra` have been reported."""

    def score(self, request: RewardRequest, poll: Callable[[], None]) -> Scores:
        """Return the rewards. `poll` is polled meanwhile, and may raise to abort.

        Raises ProgramError if a function cannot be imported or called, or if its first result is invalid.
        """
        columns = [self._score_column(index, request, poll) for index in range(len(self._sources))]
        rewards = [[each.rewards[row] for each in columns] for row in range(len(request.texts))]
        logged = [item for each in columns for item in each.metrics]
        metrics = {name: fmean(value for other, value in logged if other == name) for name in dict(logged)}
        if not (failures := sum(each.failures for each in columns)):
            return Scores(rewards, metrics=metrics)
        worst = max(range(len(columns)), key=lambda index: columns[index].failures)
        error = columns[worst].error
        return Scores(rewards, failures, str(error), metrics, error.parts, worst)

    def close(self) -> None:
        """Stop the child, if it runs."""
        if self._child is not None:
            self._child.stop()
            self._child = None

    def _score_column(self, index: int, request: RewardRequest, poll: Callable[[], None]) -> Column:
        """Call a function on the batch. Repeat a failed call for each of its groups, then for each completion."""
        count = len(request.texts)
        column = Column([None] * count, failures=count)
        parts = deque([range(count)])
        seconds_left = MAX_TIMEOUTS * self._timeout
        restarts = 0
        while parts and seconds_left > 0 and restarts < MAX_RESTARTS:
            poll()
            part = parts.popleft()
            try:
                child = self._start(poll)
            except CallFailed as failure:
                column.error = column.error or self._excuse(failure, bool(self._proven))
                break
            began = time.monotonic()
            try:
                self._call(child, index, request, part, column, min(self._timeout, seconds_left), poll)
            except CallFailed as failure:
                why = self._excuse(failure, index in self._proven or not failure.is_mistake or len(part) < count)
                column.error = column.error or why
                parts += split_part(part, count // len(request.prompts))
                restarts += not child.is_running
            seconds_left -= time.monotonic() - began
        if column.error:
            sys.stderr.write(Reason.of("reward_retried", why=column.error, lost=column.failures, count=count) + "\n")
        return column

    def _excuse(self, failure: CallFailed, is_excused: bool) -> Reason:
        """Return the cause of a failure that only loses rewards, or raise it as the user's error."""
        if is_excused:
            return failure.why
        self.close()
        raise ProgramError(failure.why) from None

    def _start(self, poll: Callable[[], None]) -> Child:
        if self._child is not None and self._child.is_running:
            return self._child
        self.close()
        functions = [locate_function(each) for each in self._sources]
        child = Child(self._environment)
        for source, (file, function) in zip(self._sources, functions, strict=True):
            request = {"file": str(file), "function": function, "seed": derive_seed(self._seed, source.label)}
            reply = child.ask(request, source.label, max(MIN_IMPORT_SECONDS, self._timeout), poll)
            if "error" in reply:
                child.stop()
                raise self._convert_error(reply, source)
        self._child = child
        return child

    def _call(  # noqa: PLR0913
        self,
        child: Child,
        index: int,
        request: RewardRequest,
        part: range,
        column: Column,
        timeout: float,
        poll: Callable[[], None],
    ) -> None:
        source = self._sources[index]
        arguments = build_arguments(request, part)
        if source.file is None:
            by_group = build_built_in_arguments(source, request)
            arguments |= {name: [row[each] for each in _list_groups(request, part)] for name, row in by_group.items()}
        seed = derive_seed(self._seed, source.label, request.step, request.prompts, request.token_ids, part)
        state = {"global_step": request.step, "max_steps": request.steps_total, "epoch": request.epoch}
        call = {"index": index, "arguments": arguments, "state": state, "seed": seed, "is_retry": bool(column.error)}
        reply = child.ask(call, source.label, timeout, poll)
        if "error" in reply:
            raise self._convert_error(reply, source)
        self._proven.add(index)
        if reply["has_extra"] and index not in self._logging_extra:
            self._logging_extra.add(index)
            sys.stderr.write(Reason.of("reward_extra_dropped", name=source.label) + "\n")
        column.rewards[part.start : part.stop] = reply["rewards"]
        column.failures -= len(part) - len(reply["not_finite"])
        column.metrics += reply["metrics"]
        if reply["not_finite"] and not column.error:
            column.error = Reason.of("reward_not_finite", name=source.label, value=reply["not_finite"][0])

    def _convert_error(self, reply: Mapping[str, Any], source: RewardSource) -> CallFailed:
        values = reply["values"]
        if self._has_secrets and "exception" in values:
            values["exception"] = values["exception"].partition(":")[0]
        why = Reason.of(reply["error"], name=source.label, **values)
        return CallFailed(why, is_mistake=reply["error"] != "reward_raised")


def find_broken_functions(scores: Sequence[Scores]) -> dict[int, Reason]:
    """Return, by index, the failure of each function that has failed in a step and given none of its rewards."""
    failed = {each.failed_function: Reason(each.error, each.error_parts) for each in reversed(scores)}
    rows = [row for each in scores for row in each.rewards]
    return {
        index: why for index, why in failed.items() if index is not None and all(row[index] is None for row in rows)
    }


def locate_function(source: RewardSource) -> tuple[Path, str]:
    """Return the file and the name of a function. Raises ProgramError for an unknown built-in one."""
    if source.file is not None:
        return source.file.absolute(), source.function
    if source.function not in BUILT_IN:
        raise ProgramError(Reason.of("reward_unknown", name=source.function, names=", ".join(BUILT_IN)))
    return FOLDER / "built_in.py", f"score_{source.function}"


def build_arguments(request: RewardRequest, part: range) -> dict[str, list[Any]]:
    """Return the keyword arguments that have a value for each completion. A record that lacks a column gives None."""
    groups = _list_groups(request, part)
    names = dict.fromkeys(name for each in request.columns for name in each)
    arguments = {name: [request.columns[group].get(name) for group in groups] for name in names}
    prompts = [request.prompts[group] for group in groups]
    completions = [
        text if isinstance(prompt, str) else [{"role": "assistant", "content": text}]
        for prompt, text in zip(prompts, request.texts[part.start : part.stop], strict=True)
    ]
    token_ids = request.token_ids[part.start : part.stop]
    return arguments | {"prompts": prompts, "completions": completions, "completion_ids": token_ids}


def _list_groups(request: RewardRequest, part: range) -> list[int]:
    return [row * len(request.prompts) // len(request.texts) for row in part]


def split_part(part: range, group_size: int) -> list[range]:
    """Return the parts on which a failed call is repeated. Groups come first, since a function may compare in them."""
    size = group_size if len(part) > group_size else 1
    return [range(start, start + size) for start in part[::size]] if len(part) > 1 else []


def derive_seed(*values: object) -> int:
    """Return a 32-bit seed."""
    return int.from_bytes(blake2b(ascii(values).encode(), digest_size=4).digest(), "big")
