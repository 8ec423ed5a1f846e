"""The course of a check: compares batches, passes, evaluation, updates and epochs, and yields the verdict so far."""

import signal
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any

from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason, abridge
from workers.common.storage.retrying import open_job_storage
from workers.common.wire.reports import Verdict
from workers.conformance.process import describe_error
from workers.conformance.recordings import (
    RankRecording,
    ReferenceRequest,
    Unchecked,
    get_layout,
    make_verdict,
    read_recording,
    skip,
)
from workers.conformance.reference.batches import Names, ProgramData, compare_batch, compare_prompts
from workers.conformance.reference.blocks import BlockComparison
from workers.conformance.reference.building import build_program
from workers.conformance.reference.comparison import PassComparison, find_missing_parameter
from workers.conformance.reference.epochs import compare_epochs
from workers.conformance.reference.evaluation import EvaluationComparison
from workers.conformance.reference.findings import Finding
from workers.conformance.reference.network import PlainNetwork
from workers.conformance.reference.passes import JobPass, ReferenceRunner, join_passes
from workers.conformance.reference.sampler import SamplerComparison
from workers.conformance.reference.updates import UpdateComparison
from workers.conformance.samples import DataSurvey, FedBatch

CPU_SECONDS = 60
"""No further pass is begun after this much time in passes."""
ITERATION_SECONDS = 300
"""The timeout for iterating the datasets. It ends the process, because a stuck pipeline cannot be interrupted."""
PASSED = {
    "pynative": "conformance_passed_pynative",
    "streamed": "conformance_passed_streamed",
    "graph": "conformance_passed_graph",
}
Part = tuple[Reason, Callable[[], Finding]]
"""What a comparison is about, and the function that makes it."""


def compare_recording(request: ReferenceRequest, survey: DataSurvey, publish: Callable[[Verdict], None]) -> None:
    """Publish a verdict after each comparison; the last one is final. Raises whatever `build` or a dataset raises."""
    for verdict in Check(request, survey, publish).list_verdicts():
        publish(verdict)


class Check:
    """The comparisons of one recording. Blocks run within the user's code, so their verdicts go to `publish`."""

    def __init__(self, request: ReferenceRequest, survey: DataSurvey, publish: Callable[[Verdict], None]) -> None:
        self._request = request
        self._publish = publish
        self._survey = survey
        self._layout = get_layout(request.recording)
        self._storage = open_job_storage(request.work.storage)
        self._parts: Sequence[RankRecording] = read_recording(self._storage, request.recording)
        self._passes = list(join_passes(self._parts))
        self._program, self._hooks = build_program(request)
        self._hooks.steps = survey.steps
        self._sources = [ProgramData(self._program, request.work.seed, is_training=True)]
        if self._program.evaluate is not None:
            self._sources.append(ProgramData(self._program, request.work.seed, is_training=False))
        self._names: list[Names] = []
        """The names of each source's columns."""
        self._runner: ReferenceRunner | None = None

    def list_verdicts(self) -> Iterator[Verdict]:
        """Yield the verdict so far. The data is compared even if the network cannot run here."""
        if difference := self._compare_batches():
            yield make_verdict(self._layout, "failed", difference)
            return
        try:
            for verdict in self._compare_passes():
                yield verdict
        except Exception as error:  # noqa: BLE001 - user code may raise anything
            verdict = skip(self._layout, describe_error(error, self._request.work))
            self._runner = None
        if verdict.outcome != "failed":
            yield from self._compare_parts(verdict, self._list_parts())

    def _compare_batches(self) -> Reason | None:
        all_batches: Sequence[Mapping[Any, FedBatch]] = self._survey.batches, self._survey.evaluation_batches
        for source, batches in zip(self._sources, all_batches, strict=False):
            for job in (item for item in batches.values() if item.ids):
                plain = source.read(job)
                is_generated = self._survey.has_rollouts
                if difference := compare_prompts(source, job) if is_generated else compare_batch(source, job, plain):
                    return difference
            self._names.append(plain.names)
        return self._find_omitted_samples()

    def _find_omitted_samples(self) -> Reason | None:
        """Return a difference if the job skips evaluation samples."""
        if self._survey.evaluation is None:
            return None
        size = self._request.work.shard_batch
        total = self._survey.evaluation.length
        batches = self._survey.evaluation_batches
        parts = self._survey.evaluation.sizes.values() or [total]  # each named source has its own batches
        expected = [min(size, length - begin) for length in parts for begin in range(0, length, size)]
        omitted = sum(expected[number] - len(batch.ids) for number, batch in batches.items())
        return Reason.of(Code.CONFORMANCE_OMITTED, count=omitted, total=total) if omitted else None

    def _compare_passes(self) -> Iterator[Verdict]:
        request = self._request
        network = PlainNetwork(request, self._program)
        if network.shapes != self._parts[0].shapes:
            raise Unchecked(Reason.of("conformance_other_network"))
        network.draws.renumber(self._parts[0].dropouts)
        runner = ReferenceRunner(network, request, self._storage, self._survey, self._names[0])
        self._runner = runner
        if request.method == "blocks":
            yield self._compare_blocks(runner)
            return
        if missing := find_missing_parameter(runner, self._passes[0]):
            yield make_verdict(self._layout, "failed", missing)
            return
        runner.load_weights(self._passes[0])
        if request.method != "streamed":
            network.create_optimizer()
        if forms := [part.reads_weight for part in self._parts if part.reads_weight is not None]:
            runner.settle_loss_form(self._passes[0], is_weighted_in_job=all(forms))
        yield from _compare_passes(request, runner, self._passes)

    def _compare_blocks(self, runner: ReferenceRunner) -> Verdict:
        job = self._passes[-1]  # the gradients of earlier ones have overflowed
        runner.network.shrink_other_weights()
        runner.network.create_optimizer()
        runner.hold(())
        blocks = BlockComparison(runner, job, self._parts, self._request.work)
        difference = blocks.run(self._names[0], lambda: self._publish(self._describe_blocks(blocks, job)))
        if difference is None:
            return self._describe_blocks(blocks, job)
        text = Reason.of("conformance_difference", what=[difference], **_locate_pass(job))
        return make_verdict(self._layout, "failed", text)

    def _describe_blocks(self, blocks: BlockComparison, job: JobPass) -> Verdict:
        """Return the verdict on the blocks so far. It is `passed` only if all chosen ones were compared."""
        place = _locate_pass(job)
        omitted = blocks.omitted | dict.fromkeys(blocks.list_pending(), Reason.of("conformance_limits"))
        notes = [Reason.of("conformance_head_agrees", count=len(x.tokens), total=x.token_count) for x in blocks.heads]
        if blocks.agreeing:
            shape = str(self._survey.batches[job.step, job.micro_batch].columns[0].shape)
            extent = {"count": len(blocks.agreeing), "total": blocks.call_count, "shape": shape, "layout": self._layout}
            notes.insert(0, Reason.of("conformance_passed_blocks", names=abridge(blocks.agreeing), **extent, **place))
        notes += [_note_omission(Reason.of("conformance_part_block", name=name), why) for name, why in omitted.items()]
        notes.append(_note_omission(Reason.of("conformance_part_passes"), blocks.pass_cost))
        return make_verdict(self._layout, "skipped" if omitted else "passed", Reason.all(notes))

    def _list_parts(self) -> list[Part]:
        parts: list[Part] = []
        runner = self._runner
        if runner is not None:
            if self._survey.has_rollouts:
                sampler = SamplerComparison(runner, self._hooks, self._request)
                compare = partial(sampler.compare, self._passes, self._parts[0])
                parts.append((Reason.of("conformance_part_sampler"), compare))
            if self._program.evaluate is not None:
                parts.append((Reason.of("conformance_part_evaluation"), partial(self._compare_evaluation, runner)))
            parts.append((Reason.of("conformance_part_update"), partial(self._compare_updates, runner)))
        return [*parts, (Reason.of("conformance_part_epochs"), self._compare_epochs)]

    def _compare_parts(self, passes: Verdict, parts: Sequence[Part]) -> Iterator[Verdict]:
        """Add the parts' notes to the verdict on the passes. The process may be stopped during any of them."""
        notes = [passes.reason]
        if self._program.ema_decay is not None:
            notes.append(Reason.of("conformance_average"))
        for number, (what, compare) in enumerate(parts):
            unfinished = [_note_omission(each, Reason.of("conformance_limits")) for each, _ in parts[number:]]
            yield make_verdict(self._layout, passes.outcome, Reason.all([*notes, *unfinished]))
            try:
                finding = compare()
            except Exception as error:  # noqa: BLE001 - user code may raise anything
                finding = Finding(note=_note_omission(what, describe_error(error, self._request.work)))
            if finding.difference is not None:
                yield make_verdict(self._layout, "failed", finding.difference)
                return
            if finding.note is not None:
                notes.append(finding.note)
        yield make_verdict(self._layout, passes.outcome, Reason.all(notes))

    def _compare_evaluation(self, runner: ReferenceRunner) -> Finding:
        job = self._parts[0].evaluation
        wanted = self._program.evaluate
        surveyed = self._survey.evaluation
        if self._request.method == "blocks":
            raise Unchecked(Reason.of("conformance_needs_passes"))
        if job is None or wanted is None or surveyed is None:
            is_parallel = len(self._parts) > 1
            raise Unchecked(Reason.of("conformance_model_parallel" if is_parallel else "conformance_no_evidence"))
        comparison = EvaluationComparison(runner, self._passes[0], job, wanted, self._names[1])
        return comparison.compare(self._request.work, surveyed.length)

    def _compare_updates(self, runner: ReferenceRunner) -> Finding:
        if self._request.method == "streamed":
            raise Unchecked(Reason.of("conformance_update_too_large"))
        return UpdateComparison(runner, self._passes[0], self._parts, self._request).compare()

    def _compare_epochs(self) -> Finding:
        signal.alarm(ITERATION_SECONDS)
        drops_remainder = self._program.drop_remainder
        return compare_epochs(self._request.work, self._sources, self._survey, drops_remainder=drops_remainder)


def _locate_pass(job: JobPass) -> dict[str, int]:
    return {"step": job.step + 1, "micro_batch": job.micro_batch + 1}


def _note_omission(what: Reason, why: Reason) -> Reason:
    return Reason.of(Code.CONFORMANCE_PART_SKIPPED, what=what, why=why)


def _compare_passes(request: ReferenceRequest, runner: ReferenceRunner, passes: Sequence[JobPass]) -> Iterator[Verdict]:
    layout = get_layout(request.recording)
    began = time.process_time()
    compared: list[JobPass] = []
    note = None
    for job in passes:
        comparison = PassComparison(runner, job, request.work)
        finding = Finding()
        if comparison.suspects:
            _require_equal_random_numbers(request, runner, job)
            yield skip(layout, Reason.of("conformance_unresolved", step=job.step + 1))
            finding = comparison.investigate()
        if finding.difference is not None:
            yield make_verdict(layout, "failed", finding.difference)
            return
        if comparison.is_complete:
            compared.append(job)
        note = note or finding.note
        yield _describe_success(request, compared, note)
        if time.process_time() - began > CPU_SECONDS:
            return


def _require_equal_random_numbers(request: ReferenceRequest, runner: ReferenceRunner, job: JobPass) -> None:
    is_constant = request.work.execution == "graph" and request.method != "graph"
    if is_constant and runner.network.draws.has_used_global_generators():
        raise Unchecked(Reason.of(Code.CONFORMANCE_CONSTANT_NOISE))
    if not runner.network.draws.is_exact(job.draws, is_graph=request.method == "graph"):
        raise Unchecked(Reason.of("conformance_not_replayable"))


def _describe_success(request: ReferenceRequest, passes: Sequence[JobPass], note: Reason | None) -> Verdict:
    layout = get_layout(request.recording)
    if not passes:
        return skip(layout, Reason.of("conformance_overflow"))
    extent = {"count": len(passes), "first": passes[0].step + 1, "last": passes[-1].step + 1, "layout": layout}
    text = Reason.of(PASSED[request.method], **extent)
    return make_verdict(layout, "passed", Reason.all([text, note] if note else [text]))
