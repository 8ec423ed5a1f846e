"""Sections of the compatibility matrix and the runner for each."""

import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any

from tests.numerics.support_matrix import names
from tests.numerics.support_matrix.case_result import CaseResult
from tests.numerics.support_matrix.classification import judge, judge_layers
from tests.numerics.support_matrix.layers import LAYERS
from tests.numerics.support_matrix.losses import LOSSES
from tests.numerics.support_matrix.names import explain_untested
from tests.numerics.support_matrix.networks import layers_program, loss_program, optimizer_program
from tests.numerics.support_matrix.optimizers import OPTIMIZERS, SCHEDULES
from tests.numerics.support_matrix.programs import PROGRAMS
from tests.numerics.support_matrix.samples import judge_source, judge_transform
from tests.numerics.support_matrix.sources import OPERATIONS, PLAIN, SOURCES
from tests.numerics.support_matrix.transforms import TRANSFORMS

LAYERS_PER_GRAPH = 24
"""Number of layers compiled into one graph."""
Cases = Mapping[str, Any]
Known = Mapping[str, CaseResult]
"""Results from the previous run."""


@dataclass(frozen=True, slots=True)
class Section:
    """A section's cases, their runner, and the public names it must cover."""

    cases: Cases
    judge: Callable[[Cases, Known], Iterator[CaseResult]]
    public: Callable[[], list[str]] = list

    def find(self, known: Known, names: Sequence[str] = ()) -> Iterator[CaseResult]:
        """Yield a result for each case, or for those named, then for each public name without a case."""
        kept = {
            name: case_result
            for name, case_result in known.items()
            if case_result.kind == "cannot" and name in self.cases
        }
        selected = [name for name in self.cases if name not in kept and (not names or name in names)]
        yield from self.judge({name: self.cases[name] for name in selected}, known)
        yield from kept.values()
        tried = {name.split(",")[0].split(" ")[0] for name in self.cases}
        yield from (
            CaseResult(name, "untried", explain_untested(name))
            for name in self.public()
            if not names and name not in tried
        )


def _layers(cases: Cases, known: Known) -> Iterator[CaseResult]:
    """Test layers in batches. Previous failures run alone, since they would break a shared graph."""
    alone = [name for name in cases if name in known and known[name].kind != "works"]
    waiting = iter(name for name in cases if name not in alone)
    groups = [[name] for name in alone]
    while some := list(islice(waiting, LAYERS_PER_GRAPH)):
        groups.append(some)
    for group in groups:
        yield from judge_layers({name: cases[name] for name in group}, layers_program, lambda layer: layer.draws)


def _each(judged: Callable[[str, Any], CaseResult]) -> Callable[[Cases, Known], Iterator[CaseResult]]:
    return lambda cases, known: (judged(name, case) for name, case in cases.items())


def _source(name: str, make: Callable[[Path], Any]) -> CaseResult:
    with tempfile.TemporaryDirectory() as folder:
        return judge_source(name, lambda: make(Path(folder)), lambda: PLAIN.get(name, make)(Path(folder)))


def _transform(name: str, case: Any) -> CaseResult:
    return judge_transform(name, *case)


def _loss(name: str, case: Any) -> CaseResult:
    return judge(name, loss_program(case))


def _optimizer(name: str, case: Any) -> CaseResult:
    return judge(name, optimizer_program(case))


def _program(name: str, case: Any) -> CaseResult:
    return judge(name, case.make, case.plain, lambda parameter: not case.is_random)


SECTIONS = {
    "layers": Section(LAYERS, _layers, names.layers),
    "losses": Section(LOSSES, _each(_loss), names.losses),
    "optimizers": Section(OPTIMIZERS, _each(_optimizer), names.optimizers),
    "schedules": Section(SCHEDULES, _each(_optimizer), names.schedules),
    "programs": Section(PROGRAMS, _each(_program)),
    "sources": Section(SOURCES, _each(_source), names.sources),
    "operations": Section(OPERATIONS, _each(_source)),
} | {
    module: Section(cases, _each(_transform), partial(names.operations, names.TRANSFORM_MODULES[module]))
    for module, cases in TRANSFORMS.items()
}
