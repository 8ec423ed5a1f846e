"""The hook that generates a step's samples, and the evaluation on validation prompts.

One rank scores each rollout batch, and rank 0 stores all rewards before any rank uses them. So a step has the same
rewards whenever it is computed again with the same tokens, whatever the reward functions do.
"""

import math
import time
from collections.abc import Mapping, Sequence
from statistics import fmean

import msgspec
import numpy as np
import xxhash
from msgspec.structs import replace

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason, kind_of
from workers.common.rewards import RewardRequest, Scores
from workers.common.storage.artifacts import rollouts as stored
from workers.common.wire.activity import Activity
from workers.common.wire.reports import Record
from workers.common.wire.rollout_times import RolloutTimes
from workers.data.rollouts import DISTILLATION_METRICS, SAMPLER_METRICS, Completion, Rollouts
from workers.numerics.metrics import EVALUATION_PREFIX
from workers.numerics.policies import reward_health as health
from workers.numerics.sampling import split_evenly
from workers.numerics.state import Array
from workers.rank.features.checkpointer import Checkpointer, Guarantee
from workers.rank.generation import Generation
from workers.rank.hooks import Hook
from workers.rollouts.decoding import Assessment, DecodedBatch, Round, select_prompts

LOGGED_PREFIX = "logged/"
"""Keeps the names that reward functions pass to `log_metric` apart from all other metrics."""


class BatchSummary(msgspec.Struct, frozen=True, array_like=True):
    """What all ranks learn of a rollout batch."""

    number: int
    name: str
    """Identifies the batch and its tokens."""
    record: stored.RewardRecord
    is_truncated: list[bool]
    tokens: int
    entropy: float


class RolloutHook(Hook):
    """Decodes and scores before each step. It must precede the hooks that compute micro-batches."""

    def __init__(self, generation: Generation, rollouts: Rollouts, checkpointer: Checkpointer) -> None:
        from ...rollouts.runner import RolloutRunner  # graph mode supports older MindSpore releases

        super().__init__(generation)
        rank_state = self._rank_state
        peers = generation.groups.weight_group
        self._rollouts = rollouts
        self._runner = RolloutRunner(
            rank_state.engine, rollouts, generation.group, peers, rank_state.page, rank_state.work.threads
        )
        self._weights = find_weights(rollouts)
        self._warned: set[tuple[str | None, int | None]] = set()
        self._checkpointer = checkpointer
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
        table = health.tabulate_rewards([each.record.scores for each in summaries], self._weights)
        advantages, metrics = assess_batches(self._rollouts, summaries, table)
        self._runner.assessment = Assessment(step, advantages, metrics)
        if 0 in own and self._generation.groups.reports_loss and rank_state.replay is None:
            with rank_state.page.within(Activity.SAVE):
                self._show_group(prompts, own[0], summaries[0].record.scores, advantages)
        if self._rollouts.rewards and rank_state.replay is None:
            monitor = rank_state.step_monitor
            monitor.rewards = health.add_rewards(monitor.history.rewards or health.RewardHistory(), table, advantages)
            self._require_working_rewards(monitor.rewards, table, metrics)
            self._warn_of_rewards(monitor.rewards, table, metrics)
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
        step = self._rank_state.state.step
        summaries = self._score_all(prompts, own, step)
        table = health.tabulate_rewards([each.record.scores for each in summaries], self._weights)
        _, metrics = assess_batches(rollouts, summaries, table)
        if table.error is not None:
            self._warn(step, Reason.of("rollouts_validation_reward_failed", step=step, why=table.error))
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
        generation = self._generation
        kind = "validation" if prompts.step is None else "train"
        scored = self._score_own(prompts, own, step, kind) if own and generation.groups.reports_loss else []
        gathered = generation.all_gather(scored, list[BatchSummary])
        summaries = sorted((each for part in gathered for each in part), key=lambda each: each.number)
        changed = self._store_rewards(summaries, step, kind) if generation.group.rank == 0 else {}
        changed = generation.all_gather(changed, stored.RewardRecords)[0]
        return [replace(each, record=changed.get(each.name, each.record)) for each in summaries]

    def _score_own(self, prompts: Round, own: Mapping[int, DecodedBatch], step: int, kind: str) -> list[BatchSummary]:
        """Call the functions on those batches whose tokens have no stored scores. A replay reads those of its job."""
        rank_state = self._rank_state
        names = {number: f"{kind}-{number}-{_digest_tokens(batch.completions)}" for number, batch in own.items()}
        job = rank_state.work.job if rank_state.replay is None else rank_state.replay.source
        with rank_state.page.within(Activity.SAVE):
            found = stored.find_scores(rank_state.storage, job, step, kind, set(names.values()))
        summaries = []
        for number, batch in own.items():
            completions = batch.completions
            scores = found.get(names[number]) or self._call_rewards(prompts, number, completions)
            record = stored.RewardRecord(scores, _digest([each.log_probabilities for each in completions]))
            is_truncated = [each.is_truncated for each in completions]
            tokens = sum(len(each.tokens) for each in completions)
            summaries.append(BatchSummary(number, names[number], record, is_truncated, tokens, batch.entropy))
        return summaries

    def _store_rewards(self, summaries: Sequence[BatchSummary], step: int, kind: str) -> stored.RewardRecords:
        """Store all batches in one file. If it exists already, return its records that differ, since they count."""
        rank_state = self._rank_state
        storage = rank_state.storage
        records = {each.name: each.record for each in summaries}
        name = stored.name_records(kind, records)
        kept = None
        with rank_state.page.within(Activity.SAVE):
            if rank_state.replay is not None:
                kept = stored.read_records(storage, stored.locate_rewards(rank_state.replay.source, step, name))
            kept = kept or stored.put_records(storage, stored.locate_rewards(rank_state.work.job, step, name), records)
        return {batch: record for batch, record in kept.items() if record != records[batch]}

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
            answer_columns=[each.answer_column for each in groups],
            is_first=rank_state.state.step == 0 and number == 0,
        )
        with rank_state.page.within(Activity.ROLLOUT):  # the functions have a timeout of their own
            return rank_state.rewards.score(request, self._poll)

    def _poll(self) -> None:
        self._rank_state.page.advance()
        self._generation.group.poll()

    def _show_group(self, prompts: Round, batch: DecodedBatch, scores: Scores, advantages: Array) -> None:
        rollouts = self._rollouts
        rows = zip(batch.completions[: rollouts.group_size], scores.rewards, advantages.tolist(), strict=False)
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

    def _require_working_rewards(
        self, history: health.RewardHistory, table: health.RewardTable, metrics: Mapping[str, float]
    ) -> None:
        """Raise ProgramError on all members if the rewards mostly fail, or have never differed."""
        rank_state = self._rank_state
        if why := health.describe_dropped(history, table, rank_state.steps_total, health.MAX_DROPPED):
            self._checkpointer.save(Guarantee.DURABLE)
            raise ProgramError(Reason.of("rollouts_mostly_dropped", why=why))
        step = rank_state.state.step + 1
        start = rank_state.step_monitor.get_start_step()
        if health.has_no_signal(history, step, start, rank_state.steps_total):
            self._generation.barrier()  # the message refers to the sample completions, which one rank is storing
            raise ProgramError(Reason.of("rollouts_no_signal", steps=step - start, why=explain_flat(table, metrics)))

    def _warn_of_rewards(
        self, history: health.RewardHistory, table: health.RewardTable, metrics: Mapping[str, float]
    ) -> None:
        step = self._rank_state.state.step + 1
        steps_total = self._rank_state.steps_total
        labels = [each.label for each in self._rollouts.rewards]
        if table.error is not None:
            self._warn(step, Reason.of("rollouts_reward_failed", step=step, why=table.error))
        if why := health.describe_dropped(history, table, steps_total, health.MANY_DROPPED):
            self._warn(step, Reason.of("rollouts_many_dropped", why=why, limit=round(100 * health.MAX_DROPPED)))
        if history.flat_steps >= health.WINDOW_STEPS:
            self._warn(step, Reason.of("rollouts_flat", steps=history.flat_steps, why=explain_flat(table, metrics)))
        for index in health.list_unscored(history, steps_total):
            steps = history.unscored_steps[index]
            self._warn(step, Reason.of("reward_always_none", reward=labels[index], steps=steps), index)
        for index in health.list_winning_nones(table, self._rollouts.group_size):
            self._warn(step, Reason.of("reward_none_wins", reward=labels[index]), index)

    def _warn(self, step: int, text: Reason, function: int | None = None) -> None:
        """Add an event, once per generation for each code and function."""
        subject = (kind_of(text), function)
        if self._generation.group.rank == 0 and subject not in self._warned:
            self._warned.add(subject)
            generation = self._generation.plan.generation
            self._rank_state.channel.record(Record("note", generation, step, str(text), 0.0, text.parts))


def create_rollout_hook(generation: Generation, checkpointer: Checkpointer) -> RolloutHook | None:
    """Return the hook, if the job has rollouts."""
    rollouts = generation.rank_state.rollouts
    return None if rollouts is None else RolloutHook(generation, rollouts, checkpointer)


def find_weights(rollouts: Rollouts) -> list[float]:
    """Return each function's weight, as the total of a reward of 1. Stored recipes do not tell it otherwise."""
    is_truncated = np.zeros(rollouts.group_size, bool)
    groups = (np.tile(row, (rollouts.group_size, 1)) for row in np.eye(len(rollouts.rewards)))
    return [rollouts.policy.assess(group, is_truncated)[1]["reward"] for group in groups]


def assess_batches(
    rollouts: Rollouts, summaries: Sequence[BatchSummary], table: health.RewardTable
) -> tuple[Array, dict[str, float]]:
    """Return the advantages and the metrics of a step or an evaluation."""
    is_truncated = np.array([flag for each in summaries for flag in each.is_truncated])
    advantages, metrics = rollouts.policy.assess(table.mask_dropped(), is_truncated)
    tokens = sum(each.tokens for each in summaries)
    entropy = math.fsum(each.entropy for each in summaries) / tokens
    metrics |= zip(SAMPLER_METRICS, (tokens / len(is_truncated), float(is_truncated.mean()), entropy), strict=True)
    if rollouts.rewards:
        metrics["reward_failures"] = float(sum(each.record.scores.failures for each in summaries))
    logged = [each.record.scores.metrics for each in summaries]
    names = sorted({name for each in logged for name in each})
    means = {LOGGED_PREFIX + name: fmean(each[name] for each in logged if name in each) for name in names}
    return advantages, means | metrics


def explain_flat(table: health.RewardTable, metrics: Mapping[str, float]) -> Reason:
    """Return why a step has no advantage other than zero."""
    if table.error is not None:
        return table.error
    if "reward" not in metrics:
        return Reason.of("rollouts_unscored")
    if metrics["frac_reward_zero_std"] < 1:
        return Reason.of("rollouts_all_masked")
    truncated = round(100 * metrics["truncated_fraction"])
    return Reason.of("rollouts_equal_rewards", reward=f"{metrics['reward']:g}", truncated=truncated)


def _digest_tokens(completions: Sequence[Completion]) -> str:
    return _digest([array for each in completions for array in (each.prompt, each.tokens)])


def _digest(arrays: Sequence[Array]) -> str:
    return xxhash.xxh3_128_hexdigest(msgspec.msgpack.encode([each.tobytes() for each in arrays]))
