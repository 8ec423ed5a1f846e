"""The hook that generates a step's samples, and the evaluation on validation prompts.

One rank scores each rollout batch, and stores its rewards before any rank uses them. So a step has the same rewards
whenever it is computed again with the same tokens, whatever the reward functions do.
"""

import math
import time
from collections.abc import Mapping, Sequence
from statistics import fmean

import msgspec
import numpy as np
import xxhash

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.common.rewards import RewardRequest, Scores
from workers.common.storage import rollouts as stored
from workers.common.wire.activity import Activity
from workers.common.wire.reports import Record
from workers.common.wire.rollout_times import RolloutTimes
from workers.data.rollouts import DISTILLATION_METRICS, SAMPLER_METRICS, Completion, Rollouts
from workers.numerics.metrics import EVALUATION_PREFIX
from workers.numerics.sampling import split_evenly
from workers.numerics.state import Array
from workers.rank.checkpointer import Checkpointer, Guarantee
from workers.rank.generation import Generation
from workers.rank.hooks import Hook
from workers.rollouts.decoding import Assessment, DecodedBatch, Round, select_prompts
from workers.rollouts.rewards.process import find_broken_functions

MAX_FLAT_STEPS = 10
"""A job fails at this step, or at its last, if no advantage so far was other than zero."""
MAX_FAILED_STEPS = 5
"""A job saves its state and fails once a function has failed, and given no reward, in this many steps in a row."""
LOGGED_PREFIX = "logged/"
"""Keeps the names that reward functions pass to `log_metric` apart from all other metrics."""


class BatchSummary(msgspec.Struct, frozen=True, array_like=True):
    """What all ranks learn of a rollout batch."""

    number: int
    scores: Scores
    is_truncated: list[bool]
    tokens: int
    entropy: float


class RolloutHook(Hook):
    """Decodes and scores before each step. It must precede the hooks that compute micro-batches."""

    def __init__(self, generation: Generation, rollouts: Rollouts, checkpointer: Checkpointer) -> None:
        from workers.rollouts.runner import RolloutRunner  # graph mode supports older MindSpore releases

        super().__init__(generation)
        rank_state = self._rank_state
        peers = generation.groups.weight_group
        self._rollouts = rollouts
        self._runner = RolloutRunner(
            rank_state.engine, rollouts, generation.group, peers, rank_state.page, rank_state.work.threads
        )
        self._has_signal = not rollouts.rewards or rank_state.replay is not None
        self._has_warned = False
        self._checkpointer = checkpointer
        self._failed_steps: dict[int, int] = {}
        """For each function that is broken at present, the steps of this generation for which that has lasted."""
        self.seconds = 0.0
        """The time that the latest step took to generate and score its samples."""
        rank_state.engine.rollouts = self._runner

    def before_step(self) -> None:
        """Give the runner the step's completions and advantages. Raises ProgramError if the job cannot learn."""
        began = time.perf_counter()
        rank_state = self._rank_state
        step = rank_state.state.step
        begin, end = self._generation.groups.micro_batches
        decoded = self._runner.begin_step(step, (begin, end))
        # Replicas that share a batch have the same tokens, so the one with its first sample scores it.
        first_samples = range(begin * rank_state.work.shard_batch, end * rank_state.work.shard_batch)
        own = {
            number: batch for number, batch in decoded.items() if number * self._rollouts.batch_size in first_samples
        }
        prompts = self._runner.list_prompts(step)
        summaries = self._score_all(prompts, own, step + 1)
        advantages, metrics = assess_batches(self._rollouts, summaries)
        self._runner.assessment = Assessment(step, advantages, metrics)
        if 0 in own and self._generation.groups.reports_loss and rank_state.replay is None:
            self._warn_of_failure(summaries, step + 1)
            with rank_state.page.within(Activity.SAVE):
                self._show_group(prompts, own[0], summaries[0], advantages)
                self._require_signal(summaries, advantages, metrics)
        if rank_state.replay is None:
            self._require_working_rewards(summaries)
        self.seconds = time.perf_counter() - began

    def summarize_times(self) -> RolloutTimes:
        """Return the times of the latest step."""
        return self._runner.timer.summarize()

    def evaluate(self) -> dict[str, float]:
        """Return the metrics of the validation prompts."""
        rollouts = self._rollouts
        prompts = Round(None, range(len(rollouts.text.validation)))
        count = math.ceil(len(prompts.prompts) * rollouts.group_size / rollouts.batch_size)
        shares = split_evenly(count, self._rank_state.work.shards)[slice(*self._generation.groups.micro_batches)]
        decoded = self._runner.decode(prompts, [number for share in shares for number in range(*share)])
        own = {number: batch for number, batch in decoded.items() if batch is not None}
        _, metrics = assess_batches(rollouts, self._score_all(prompts, own, self._rank_state.state.step))
        if rollouts.rewards:  # `keep_best` needs its metric even if no completion has got a reward
            names = ["reward", *(f"rewards/{name}" for name in rollouts.policy.reward_names)]
            metrics = dict.fromkeys(names, math.nan) | metrics
        if rollouts.evaluates_loss:
            metrics |= dict.fromkeys(DISTILLATION_METRICS, self._compute_mean_loss(decoded))
        return {EVALUATION_PREFIX + name: value for name, value in metrics.items()}

    def _compute_mean_loss(self, decoded: Mapping[int, DecodedBatch | None]) -> float:
        """Return the loss per token of all members' batches. Exact sums do not depend on their division."""
        own = self._runner.sum_losses(decoded)
        gathered = self._generation.all_gather(own if self._generation.groups.reports_loss else [], list[list[float]])
        total, weight = map(math.fsum, zip(*(each for part in gathered for each in part), strict=True))
        return total / weight

    def _score_all(self, prompts: Round, own: Mapping[int, DecodedBatch], step: int) -> list[BatchSummary]:
        """Score batches on one rank of each model copy, and return the summaries of all members in order."""
        summaries = []
        for number, batch in own.items() if self._generation.groups.reports_loss else ():
            scores = self._find_scores(prompts, number, batch.completions, step)
            is_truncated = [each.is_truncated for each in batch.completions]
            tokens = sum(len(each.tokens) for each in batch.completions)
            summaries.append(BatchSummary(number, scores, is_truncated, tokens, batch.entropy))
        gathered = self._generation.all_gather(summaries, list[BatchSummary])
        return sorted((each for part in gathered for each in part), key=lambda each: each.number)

    def _find_scores(self, prompts: Round, number: int, completions: Sequence[Completion], step: int) -> Scores:
        """Return the stored scores of these tokens, or compute and store them. A replay reads those of its job."""
        rank_state = self._rank_state
        storage = rank_state.storage
        tokens = _digest([array for each in completions for array in (each.prompt, each.tokens)])
        name = f"{'validation' if prompts.step is None else 'train'}-{number}-{tokens}"
        jobs = [rank_state.work.job] if rank_state.replay is None else [rank_state.replay.source, rank_state.work.job]
        keys = [stored.locate_rewards(job, step, name) for job in jobs]
        with rank_state.page.within(Activity.SAVE):
            for key in keys:
                if (scores := stored.read_rewards(storage, key)) is not None:
                    return scores
            scores = self._call_rewards(prompts, number, completions)
            record = stored.RewardRecord(scores, _digest([each.log_probabilities for each in completions]))
            return stored.put_rewards(storage, keys[-1], record)

    def _call_rewards(self, prompts: Round, number: int, completions: Sequence[Completion]) -> Scores:
        rollouts = self._rollouts
        rank_state = self._rank_state
        if not rollouts.rewards:
            return Scores([[] for _ in completions])
        samples = rollouts.text.validation if prompts.step is None else rollouts.text.train
        groups = [samples[index] for index in select_prompts(rollouts, prompts, number)]
        sampling = rank_state.engine.sampling
        request = RewardRequest(
            prompts=[each.prompt for each in groups],
            columns=[each.columns for each in groups],
            texts=[rollouts.text.decode(each.tokens) for each in completions],
            token_ids=[each.tokens.tolist() for each in completions],
            step=rank_state.state.step,
            steps_total=sampling.steps_total(*rank_state.work.duration),  # a replay ends earlier than its job
            epoch=rank_state.state.step / sampling.steps_per_epoch,
            open_groups={index for index, each in enumerate(groups) if rollouts.text.opens_reasoning(each.ids)},
        )
        with rank_state.page.within(Activity.ROLLOUT):  # the functions have a timeout of their own
            return rank_state.rewards.score(request, self._poll)

    def _poll(self) -> None:
        self._rank_state.page.advance()
        self._generation.group.poll()

    def _warn_of_failure(self, summaries: Sequence[BatchSummary], step: int) -> None:
        """Add one event per generation. The metric `reward_failures` counts all failures."""
        error = find_error(summaries)
        if error is not None and not self._has_warned:
            self._has_warned = True
            text = Reason.of("rollouts_reward_failed", step=step, why=error)
            generation = self._generation.plan.generation
            self._rank_state.channel.record(Record("note", generation, step, str(text), 0.0, text.parts))

    def _show_group(self, prompts: Round, batch: DecodedBatch, summary: BatchSummary, advantages: Array) -> None:
        rollouts = self._rollouts
        rows = zip(batch.completions[: rollouts.group_size], summary.scores.rewards, advantages.tolist(), strict=False)
        completions = [
            stored.ShownCompletion(
                rollouts.text.decode(each.tokens),
                len(each.tokens),
                each.is_truncated,
                dict(zip(rollouts.policy.reward_names, rewards, strict=True)),
                advantage,
            )
            for each, rewards, advantage in rows
        ]
        prompt = rollouts.text.train[prompts.prompts[0]].text
        group = stored.ShownGroup(self._rank_state.state.step + 1, prompt, completions)
        stored.put_shown_group(self._rank_state.storage, self._rank_state.work.job, group)

    def _require_working_rewards(self, summaries: Sequence[BatchSummary]) -> None:
        """Fail rather than optimize the remaining rewards alone. All members decide alike."""
        broken = find_broken_functions([each.scores for each in summaries])
        self._failed_steps = {index: self._failed_steps.get(index, 0) + 1 for index in broken}
        for index, steps in self._failed_steps.items():
            if steps >= MAX_FAILED_STEPS:
                self._checkpointer.save(Guarantee.DURABLE)
                raise ProgramError(Reason.of("reward_always_fails", steps=steps, why=broken[index]))

    def _require_signal(
        self, summaries: Sequence[BatchSummary], advantages: Array, metrics: Mapping[str, float]
    ) -> None:
        rank_state = self._rank_state
        if self._has_signal:
            return
        key = stored.locate_signal(rank_state.work.job)
        if advantages.any():
            rank_state.storage.put(key, b"")
            self._has_signal = True
            return
        steps = rank_state.state.step + 1 - rank_state.step_monitor.get_start_step()
        if steps >= MAX_FLAT_STEPS or rank_state.state.step + 1 == rank_state.steps_total:
            if rank_state.storage.size(key) is None:
                raise ProgramError(Reason.of("rollouts_no_signal", steps=steps, why=explain_flat(summaries, metrics)))
            self._has_signal = True


def create_rollout_hook(generation: Generation, checkpointer: Checkpointer) -> RolloutHook | None:
    """Return the hook, if the job has rollouts."""
    rollouts = generation.rank_state.rollouts
    return None if rollouts is None else RolloutHook(generation, rollouts, checkpointer)


def assess_batches(rollouts: Rollouts, summaries: Sequence[BatchSummary]) -> tuple[Array, dict[str, float]]:
    """Return the advantages and the metrics of a step or an evaluation."""
    rewards = np.array([row for each in summaries for row in each.scores.rewards], np.float64)
    is_truncated = np.array([flag for each in summaries for flag in each.is_truncated])
    advantages, metrics = rollouts.policy.assess(rewards, is_truncated)
    tokens = sum(each.tokens for each in summaries)
    entropy = math.fsum(each.entropy for each in summaries) / tokens
    metrics |= zip(SAMPLER_METRICS, (tokens / len(is_truncated), float(is_truncated.mean()), entropy), strict=True)
    if rollouts.rewards:
        metrics["reward_failures"] = float(sum(each.scores.failures for each in summaries))
    logged = [each.scores.metrics for each in summaries]
    names = sorted({name for each in logged for name in each})
    means = {LOGGED_PREFIX + name: fmean(each[name] for each in logged if name in each) for name in names}
    return advantages, means | metrics


def find_error(summaries: Sequence[BatchSummary]) -> Reason | None:
    """Return the first failure of a reward function."""
    return next((Reason(each.scores.error, each.scores.error_parts) for each in summaries if each.scores.error), None)


def explain_flat(summaries: Sequence[BatchSummary], metrics: Mapping[str, float]) -> Reason:
    """Return why a step has no advantage other than zero."""
    if (error := find_error(summaries)) is not None:
        return error
    if "reward" not in metrics:
        return Reason.of("rollouts_unscored")
    if metrics["frac_reward_zero_std"] < 1:
        return Reason.of("rollouts_all_masked")
    truncated = round(100 * metrics["truncated_fraction"])
    return Reason.of("rollouts_equal_rewards", reward=f"{metrics['reward']:g}", truncated=truncated)


def _digest(arrays: Sequence[Array]) -> str:
    return xxhash.xxh3_128_hexdigest(msgspec.msgpack.encode([each.tobytes() for each in arrays]))
