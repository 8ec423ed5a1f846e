"""The comparison of the log-probabilities that a job's sampler recorded with those of whole sequences.

They are in the generated columns, and the program's loss reports their mean error. The reference runs that loss in
plain MindSpore. The job's own training passes, which the check has compared, cover further steps and large models.
"""

from collections.abc import Sequence
from functools import partial

from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason
from workers.conformance.recordings import SAMPLER_MISMATCH, RankRecording, ReferenceRequest, Unchecked
from workers.conformance.reference.findings import (
    PERTURBATIONS,
    SPREAD_FACTOR,
    Change,
    Finding,
    perturb,
    select_tolerance,
)
from workers.conformance.reference.modes import evaluating
from workers.conformance.reference.passes import JobPass, ReferenceRunner
from workers.rank_hooks import RankHooks


class SamplerComparison:
    """A log-probability's absolute error is the relative error of the probability, so it has the loss's tolerance."""

    def __init__(self, runner: ReferenceRunner, hooks: RankHooks, request: ReferenceRequest) -> None:
        self._runner = runner
        self._hooks = hooks
        self._has_whole_passes = request.method != "blocks"
        self._tolerance = select_tolerance(request.work, is_half=runner.network.is_half)

    def compare(self, passes: Sequence[JobPass], recorded: RankRecording) -> Finding:
        """Return the first difference, or a note on the largest errors. Raises Unchecked if there is neither."""
        chosen = [*passes[:1], *passes[1:][-1:]] if self._has_whole_passes else []
        plain = [(job.step, *found) for job in chosen if (found := self._measure_with_limit(job))]
        # Dropout changes a training pass, and not the sampler. The reference cannot measure the rounding of these.
        own = {} if recorded.dropouts else recorded.sampler_mismatches
        trained = [(step, x, SPREAD_FACTOR * self._tolerance.loss) for step, x in own.items() if x is not None]
        notes = []
        for other, rows in (
            (Reason.of("conformance_by_plain"), plain),
            (Reason.of("conformance_by_training"), trained),
        ):
            for step, error, limit in rows:
                if not error <= limit:
                    numbers = {"step": step + 1, "error": f"{error:.2g}", "limit": f"{limit:.2g}"}
                    return Finding(Reason.of(Code.CONFORMANCE_SAMPLER, other=other, **numbers))
            if rows:
                largest = f"{max(error for _, error, _ in rows):.2g}"
                notes.append(Reason.of("conformance_sampler_agrees", other=other, error=largest, last=rows[-1][0] + 1))
        if not notes:
            raise Unchecked(Reason.of("conformance_sampler_unseen"))
        return Finding(note=Reason.all(notes))

    def _measure_with_limit(self, job: JobPass) -> tuple[float, float] | None:
        """Return a pass's error and its limit, or None if all its completions are masked."""
        error = self._measure(job)
        limit = self._tolerance.loss
        if error is not None and error > limit:
            changes = (partial(perturb, seed, sign * self._tolerance.perturbation) for seed, sign in PERTURBATIONS)
            limit += SPREAD_FACTOR * max(abs((self._measure(job, change) or 0.0) - error) for change in changes)
        return None if error is None else (error, limit)

    def _measure(self, job: JobPass, change: Change | None = None) -> float | None:
        self._hooks.take_metrics()
        with evaluating(self._runner.network.roots):
            self._runner.run_pass(job, change, has_gradients=False)
        total, weight = self._hooks.take_metrics().get(SAMPLER_MISMATCH, (0.0, 0.0))
        return total / weight if weight else None
