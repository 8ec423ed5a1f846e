"""Derivation of the step from which a job's next start continues, and of the progress that it loses.

A script's ranks decide whether Muster's checkpoints are used (workers/script/resuming.py), and report each decision as
an event. Every message about a restart takes its answer from here.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from enum import Enum

from workers.common.messages.codes import Code
from workers.common.messages.reason import NOTHING, Reason, get_argument, kind_of, kinds_in
from workers.common.spec.model import JobSpec

OWN_RESUME_CODES = frozenset(
    {
        Code.HEARD_RESUME_READS_OWN_OUTPUT,
        Code.HEARD_RESUME_OTHER_REQUEST,
        Code.OWN_CHECKPOINT_LOADED,
        Code.OWN_CHECKPOINT_UNCHANGED,
    }
)
"""Parts of a decision which show that the script resumes itself."""
UNHOOKED_CODES = frozenset({Code.HEARD_RESUME_INTERFACE, Code.HEARD_RESUME_OWN_LOOP, Code.HEARD_RESUME_REQUESTED})
"""Causes of a rerun with which no run starts from Muster's checkpoint."""
PROOF_CODES = frozenset({Code.HEARD_RESUME_PROVED, Code.HEARD_RESUME_TRIED, Code.HEARD_RESUME_UNPROVED})
"""Events about a past resume or trial, which decide nothing about the next start."""
FAST_FORWARD_CODES = frozenset(
    {
        Code.HEARD_RESUME_FAST_FORWARDS,
        Code.HEARD_RESUME_FAST_FORWARDS_INEXACT,
        Code.HEARD_RESUME_FAST_FORWARDS_UNPROVED,
    }
)
"""Decisions that come with the checkpoints of an own loop."""
MINDFORMERS_CODES = frozenset({Code.MINDFORMERS_TRAINS, Code.MINDFORMERS_SAVED})
"""Events with the step of MindFormers' newest complete checkpoint."""
PRINT_DELAY_FACTOR = 1.5
PRINT_DELAY_STEPS = 16
"""A loop that prints at time intervals, as tqdm does, may print its first step this much later than in another run."""
FUTURE_RERUN_REMEDIES: dict[str, str] = {
    Code.HEARD_RESUME_RERUNS: "remedy_force_resume",
    Code.HEARD_RESUME_RERUNS_CALL: "remedy_elastic",
}
"""Decisions that apply only to later checkpoints, and that `resume: muster` overrides."""


class Source(Enum):
    """What a job's next start continues from."""

    CHECKPOINT = "checkpoint"
    BEGINNING = "beginning"
    SCRIPT = "script"
    """The script's own checkpoint."""
    OUTPUT = "output"
    """The finished parts of a tokenization job."""


@dataclass(frozen=True, slots=True)
class LatestCheckpoint:
    """The newest of a job's checkpoints that is neither deleted nor damaged."""

    step: int
    recorded_at: datetime
    ranks: int | None = None
    """The number of ranks that saved it, if that is known."""


@dataclass(frozen=True, slots=True)
class ResumeDecision:
    """A RESUMABLE or RERUN event."""

    reruns: bool
    text: Reason
    recorded_at: datetime


@dataclass(frozen=True, slots=True)
class RunStart:
    """The start of a generation in which a script has trained."""

    step: int
    """In a loop without hooks, the step before the first one that it printed."""
    ranks: int

    def is_beyond(self, first: "RunStart") -> bool:
        """Return whether neither timing nor the longer epochs of fewer ranks explain a later start than `first`."""
        epoch_factor = max(1.0, first.ranks / self.ranks)
        return self.step >= ((first.step + 1) * PRINT_DELAY_FACTOR + PRINT_DELAY_STEPS) * epoch_factor


@dataclass(frozen=True, slots=True)
class Continuation:
    """Where a job's next start continues."""

    source: Source
    step: int | None
    """None if Muster does not know it."""
    reached_step: int
    """The highest step that the job has completed."""
    keeps_progress: bool | None
    """Whether the start is beyond step 0, or for a script's own checkpoint, beyond the previous start.

    None if only the script's next start can show that.
    """
    is_script: bool = False
    is_rerun: bool = False
    """Whether Muster's checkpoints are not used, including one that a stop would save."""
    is_undecided: bool = False
    """Whether the script has not yet shown if Muster can resume it."""
    may_be_refused: bool = False
    """Whether the restarted script is rerun after all if it differs from the one that the checkpoint describes."""
    rescale_warning: Reason = NOTHING
    """Why another number of ranks, which the spec allows, may rerun the script."""
    end_of_saving: Reason = NOTHING
    """The event with which an own loop has stopped saving. Its earlier checkpoints remain usable."""
    why: Reason = NOTHING
    """The cause of a rerun."""
    remedy: Reason = NOTHING
    clone_step: int | None = None
    """The step from which `muster clone --resume` continues, if it can."""

    @property
    def is_resumable(self) -> bool:
        """Whether the job continues from the checkpoint that a stop saves."""
        return not (self.is_rerun or self.is_undecided or self.end_of_saving)

    def describe(self) -> Reason:
        """Say where the job continues, and which steps are lost."""
        start = self._describe_start()
        if self.step is not None and self.step < self.reached_step:
            code = "loses_one_step" if self.step + 1 == self.reached_step else "loses_steps"
            start = Reason.of(code, start=start, first=self.step + 1, last=self.reached_step)
        if self.may_be_refused:
            start = Reason.of("unless_script_differs", start=start)
        elif self.is_script and self.source is not Source.SCRIPT:  # Muster does not see every save and load
            start = Reason.of("unless_own_checkpoint", start=start)
        if warnings := [each for each in (self.rescale_warning, self.end_of_saving) if each]:
            start = Reason.all([start, *warnings])
        if self.why:
            start = Reason.of("rerun_because", start=start, why=self.why)
        return Reason.all([start, self.remedy]) if self.remedy else start

    def _describe_start(self) -> Reason:
        match self.source:
            case Source.OUTPUT:
                return Reason.of("continues_from_output")
            case Source.SCRIPT:
                return Reason.of("continues_from_own" if self.keeps_progress else "continues_from_same_own")
            case Source.BEGINNING:
                return Reason.of("continues_as_rerun" if self.is_rerun else "continues_without_checkpoint")
        if self.step is None:
            return Reason.of("continues_from_source")
        return Reason.of("continues_from_checkpoint", step=self.step)

    def describe_stop(self) -> Reason:
        """Say what a training job loses if it saves and stops now, or return an empty message if it loses nothing."""
        if self.is_rerun or self.end_of_saving:
            return Reason.of("after_stop", continuation=self.describe())
        return Reason.of(Code.STOP_UNDECIDED) if self.is_undecided else self.rescale_warning


def find_continuation(
    spec: JobSpec,
    reached_step: int,
    checkpoint: LatestCheckpoint | None,
    decisions: Sequence[ResumeDecision] = (),
    starts: Sequence[RunStart] = (),
) -> Continuation:
    """Return where a job continues. `decisions` and `starts` are of a script's runs, newest first."""
    if spec.is_tokenizing:
        return Continuation(Source.OUTPUT, None, reached_step, keeps_progress=reached_step > 0)
    resumed = _continue_from_checkpoint(spec, reached_step, checkpoint)
    if not spec.is_plain_script:
        return resumed
    if latest := next((each.text for each in decisions if kinds_in(each.text) & MINDFORMERS_CODES), None):
        return _continue_mindformers(spec, reached_step, latest)
    decisions = [each for each in decisions if kind_of(each.text) not in PROOF_CODES]
    if checkpoint is not None:  # only hooks save, so the script had just not reached its training call yet
        decisions = [each for each in decisions if Code.HEARD_RESUME_OWN_LOOP not in kinds_in(each.text)]
    ends = [each for each in decisions if Code.HEARD_RESUME_LAST_CHECKPOINT in kinds_in(each.text)]
    if ends and ends[0] is decisions[0]:
        resumed = replace(resumed, end_of_saving=get_argument(ends[0].text, "decision") or ends[0].text)
    decisions = [each for each in decisions if each not in ends]
    rerun = _find_rerun(checkpoint, decisions)
    is_fast_forwarded = _is_fast_forwarded(decisions)
    if is_fast_forwarded:  # no other job has the log
        resumed = replace(resumed, clone_step=None)
    if rerun is None and spec.resume != "script":
        # With `resume: muster`, a script reports every cause of a rerun when it starts to train.
        is_undecided = not decisions and checkpoint is None and spec.resume == "auto"
        may_be_refused = checkpoint is not None and spec.resume == "auto" and spec.start_from is None
        # A custom loop needs no group.
        is_custom_loop = bool(decisions) and kind_of(decisions[0].text) == Code.HEARD_RESUME_CUSTOM_LOOP
        may_grow_from_one = checkpoint is not None and checkpoint.ranks == 1 and spec.max_ranks > 1
        warning = NOTHING
        if is_fast_forwarded and spec.min_ranks < spec.max_ranks:
            warning = Reason.of("rescale_reruns")
        elif may_be_refused and may_grow_from_one and not is_custom_loop:  # one rank does not show if it has a group
            warning = Reason.of("growth_may_rerun")
        return replace(
            resumed,
            is_script=True,
            is_undecided=is_undecided,
            may_be_refused=may_be_refused,
            rescale_warning=warning,
        )
    text = Reason.of(Code.HEARD_RESUME_REQUESTED) if rerun is None else rerun.text
    resumes_itself = _resumes_itself(spec, text, starts)
    is_stuck = Code.OWN_CHECKPOINT_UNCHANGED in kinds_in(text)
    text = get_argument(text, "decision") or text
    remedy = FUTURE_RERUN_REMEDIES.get(kind_of(text))
    return Continuation(
        Source.SCRIPT if resumes_itself else Source.BEGINNING,
        None if resumes_itself else 0,
        reached_step,
        keeps_progress=resumes_itself and not is_stuck,
        is_script=True,
        is_rerun=True,
        why=NOTHING if resumes_itself else get_argument(text, "why") or text,
        remedy=Reason.of(remedy) if remedy and not resumes_itself else NOTHING,
        clone_step=resumed.clone_step if remedy else None,
    )


def _continue_from_checkpoint(spec: JobSpec, reached_step: int, checkpoint: LatestCheckpoint | None) -> Continuation:
    if checkpoint is not None:
        step = checkpoint.step
        return Continuation(Source.CHECKPOINT, step, reached_step, keeps_progress=step > 0, clone_step=step)
    if spec.start_from is None:
        return Continuation(Source.BEGINNING, 0, reached_step, keeps_progress=False)
    first = spec.start_from.step if isinstance(spec.start_from.step, int) else None  # this checkpoint has no row
    return Continuation(Source.CHECKPOINT, first, reached_step, keeps_progress=True, clone_step=first)


def _continue_mindformers(spec: JobSpec, reached_step: int, event: Reason) -> Continuation:
    step = int(get_argument(get_argument(event, "decision") or event, "step"))
    warning = get_argument(event, "limit") if spec.min_ranks < spec.max_ranks else NOTHING
    source = Source.CHECKPOINT if step else Source.BEGINNING
    return Continuation(source, step, reached_step, keeps_progress=step > 0, rescale_warning=warning)


def _is_fast_forwarded(decisions: Sequence[ResumeDecision]) -> bool:
    """Return whether the latest usable checkpoint is that of an own loop, even if the script has been rerun since."""
    latest = next((each for each in decisions if not each.reruns), None)
    return latest is not None and kind_of(latest.text) in FAST_FORWARD_CODES


def _find_rerun(checkpoint: LatestCheckpoint | None, decisions: Sequence[ResumeDecision]) -> ResumeDecision | None:
    """Return the decision because of which the next start does not use the latest checkpoint, if any."""
    if decisions and decisions[0].reruns:
        return decisions[0]
    if checkpoint is None:
        return None
    for decision in decisions:
        if decision.reruns:  # a later RESUMABLE event applies only to checkpoints that do not exist yet
            return decision
        if decision.recorded_at <= checkpoint.recorded_at:
            break
    return None


def _resumes_itself(spec: JobSpec, decision: Reason, starts: Sequence[RunStart]) -> bool | None:
    """Return whether a script that is rerun loads its own checkpoint, or None if only a restart can show that."""
    codes = kinds_in(decision)
    has_restarted = len(starts) > 1
    if codes & OWN_RESUME_CODES:
        return True
    if has_restarted and codes & UNHOOKED_CODES and starts[0].step > starts[-1].step:
        return True if starts[0].is_beyond(starts[-1]) else None
    may_save_elsewhere = spec.resume == "script" and not has_restarted
    has_nothing_to_load = Code.OWN_CHECKPOINTS_NONE in codes and not may_save_elsewhere
    return False if has_nothing_to_load or Code.OWN_CHECKPOINTS_IGNORED in codes else None
