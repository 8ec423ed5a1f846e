"""Checks of a pretraining job's sources from their listings and headers, and the plan of its mixture."""

import math
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from api.finetune.pretrain_request import S3_SECRETS
from api.finetune.report import PhasePlan, Plan, SourcePlan
from workers.common.errors import ProgramError, StorageUnavailable, WorkerError
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason, abridge, kinds_in
from workers.common.spec.model import JobFields
from workers.common.storage.config import is_s3
from workers.numerics.blending import Blend, check_source_name, create_blend, plan_sources
from workers.recipes.finetune.settings import Params
from workers.text.tokenizer import Tokenizer
from workers.tokens.catalog import Catalog, Stamp, TokenFile, count_samples, resolve_end_token
from workers.tokens.locations import PUBLIC_VARIABLE, File, Location, open_location
from workers.tokens.matching import find_places, open_probes
from workers.tokens.overlaps import Axis, check_separate, explain_repeats, explain_shared, order_sources
from workers.tokens.pinning import JobFiles, explain_added, take_inventory
from workers.tokens.prefetch import map_concurrently
from workers.tokens.vocabulary import Source

PATH_DEPENDENT = frozenset(
    {Code.TOKENS_NOT_FOUND, Code.TOKENS_PATH_DENIED, Code.TOKENS_PATH_FAILED, Code.TOKENS_FILE_MISSING}
)
"""Errors that one machine can have although the training nodes do not."""
KEY_DEPENDENT = frozenset({Code.TOKENS_S3_DENIED, Code.TOKENS_S3_EXPIRED})
"""Errors that the user's own keys can have although the team's do not."""
OUTAGE_SECONDS = 3
READ_SECONDS = 10
"""After this time, the remaining sources are left to the job."""
SAMPLED_FILES = 8
SAMPLED_TOKENS = 1 << 16
DECODED_TOKENS = 64
DECODED_CHARACTERS = 200
MAX_REPETITIONS = 4
"""Up to four epochs are almost as good as new data (arXiv:2305.16264)."""


@dataclass(frozen=True, slots=True)
class SourceAccess:
    """What the process of a check can read."""

    sees_all_paths: bool = True
    """Whether a path that it cannot read is an error, because the nodes cannot either."""
    variables: Mapping[str, str] | None = None
    """The user's own variables, which stand for the team's secrets. The service has none, and contacts no S3 store."""
    inherited: Mapping[str, str] = field(default_factory=dict)
    """The catalogs of the job in `start_from` as JSON, by the names of their corpora, and its `read_pins`."""


@dataclass(slots=True)
class Survey:
    """The catalogs and end tokens of the sources and validation sets that could be read, and notes on all."""

    environment: Mapping[str, str]
    inherited: Mapping[str, str] = field(default_factory=dict)
    catalogs: dict[str, Catalog] = field(default_factory=dict)
    sources: dict[str, Source] = field(default_factory=dict)
    first_tokens: dict[str, list[int]] = field(default_factory=dict)
    highest_tokens: dict[str, list[tuple[TokenFile, Any]]] = field(default_factory=dict)
    """The highest of the first tokens in a few files that no manifest lists."""
    notes: list[Reason] = field(default_factory=list)
    samples: dict[str, str] = field(default_factory=dict)
    """The text of `first_tokens`, once the tokenizer is known."""
    is_complete: bool = False
    _files: dict[str, File] = field(default_factory=dict)
    """The files of the catalogs, by name."""

    def locate(self, name: str) -> Location:
        """Return the location of a path or URL."""
        return open_location(name, self.environment, OUTAGE_SECONDS)

    def add_source(self, name: str, params: Params) -> None:
        """Read a source or a validation set, with the checks of `ctx.token_dataset`. Raises WorkerError."""
        catalog, remarks = self._read_catalog(params.token_files[name])
        count_samples(catalog.tokens, params.length, params.held_out_samples if name in params.sources else 0)
        is_masked = params.mask_documents
        end_token, notes = resolve_end_token(catalog, params.end_token, self.read) if is_masked else (None, [])
        self._sample_tokens(name, catalog)
        self.catalogs[name] = catalog
        self.sources[name] = Source(catalog, end_token, notes)
        self.notes += [Reason.of("pretrain_in_source", name=name, why=note) for note in (*remarks, *notes)]

    def _read_catalog(self, names: Sequence[str]) -> tuple[Catalog, list[Reason]]:
        """Return the files that the job would pin, and notes."""
        access = JobFiles(self.environment, timeout=OUTAGE_SECONDS)
        locations = [*map(self.locate, names)]
        record = self.inherited.get(access.name_corpus(locations))
        inventory = take_inventory(locations, access, msgspec.json.decode(record, type=Catalog) if record else None)
        catalog = inventory.describe()
        self._files |= inventory.files
        changes = [Reason.of("tokens_parent_differs", why=inventory.change)] if inventory.change else []
        return catalog, [*catalog.notes, *changes, *explain_added(inventory.list_added(catalog))]

    def compare_sources(self, params: Params) -> None:
        """Add notes on tokens that are listed twice. Raises ProgramError if validation files have training tokens."""
        catalogs = self.catalogs.values()
        axis = Axis(catalogs, find_places(file for each in catalogs for file in open_probes(each, self.read)))
        mixtures = [params.weights or dict.fromkeys(params.sources, 1), *params.phases.values()]
        order = order_sources(self.catalogs, ([name for name in each if each[name]] for each in mixtures))
        pieces = {name: axis.locate(self.catalogs[name], name) for name in order}
        trained = [each for name, each in pieces.items() if name in params.sources]
        evaluated = [each for name, each in pieces.items() if name not in params.sources]
        self.notes += check_separate(chain(*evaluated), chain(*trained))
        for name, each in pieces.items():
            self.notes += [Reason.of("pretrain_in_source", name=name, why=note) for note in explain_repeats(each)]
        self.notes += dict.fromkeys(chain(*explain_shared(trained).values()))

    def read(self, stamp: Stamp, use: Callable[[File], Any]) -> Any:
        """Return `use(file)` for a file of a catalog."""
        return use(self._files[stamp.name])

    def _sample_tokens(self, name: str, catalog: Catalog) -> None:
        files = [file for file in catalog.files if file.tokens]
        unlisted = [file for file in files if not file.data.sha256]
        chosen = unlisted[:: max(1, math.ceil(len(unlisted) / SAMPLED_FILES))]
        heads = map_concurrently(partial(self._read_head, count=SAMPLED_TOKENS), chosen)
        self.highest_tokens[name] = [(file, head.max()) for file, head in zip(chosen, heads, strict=True)]
        first = self._read_head(files[0], DECODED_TOKENS).tolist()
        self.first_tokens[name] = [int(token) for token in first if 0 <= token < 2**31]

    def _read_head(self, file: TokenFile, count: int) -> NDArray[Any]:
        head: NDArray[Any] = self.read(file.data, partial(file.read_tokens, span=range(min(file.tokens, count))))
        return head

    def check_tokens(self, vocab_size: int) -> None:
        """Raise ProgramError if a sampled token exceeds the vocabulary."""
        for name, sampled in self.highest_tokens.items():
            for file, highest in sampled:
                if highest >= np.int64(vocab_size):
                    why = Reason.of("pretrain_token_too_high", file=file.data.name, token=highest, size=vocab_size)
                    raise ProgramError(Reason.of("pretrain_in_source", name=name, why=why))

    def list_inherited(self, params: Params) -> list[str]:
        """Return the sources that the job in `start_from` has too."""
        name_corpus = JobFiles(self.environment).name_corpus
        corpora = {name: name_corpus(map(self.locate, params.token_files[name])) for name in self.sources}
        return [name for name, corpus in corpora.items() if corpus in self.inherited]

    def decode_samples(self, folder: Path) -> None:
        """Decode each source's first tokens with the tokenizer in a folder."""
        tokenizer = Tokenizer(folder)
        self.samples = {name: tokenizer.decode(ids)[:DECODED_CHARACTERS] for name, ids in self.first_tokens.items()}


def read_sources(spec: JobFields, params: Params, access: SourceAccess) -> Survey:
    """Read the sources that this process can. Raises ProgramError for one that the job would refuse."""
    environment = _select_environment(spec, access)
    for name in params.validation_sets:
        check_source_name(name)
    survey = Survey(environment or {}, access.inherited)
    unread: dict[str, list[str]] = {}
    deadline = time.monotonic() + READ_SECONDS
    for name, locations in params.token_files.items():
        try:
            if time.monotonic() > deadline:
                unread.setdefault("pretrain_sources_late", []).append(name)
            elif environment is None and any(map(is_s3, locations)):
                _check_locations(locations, spec.environment)
                unread.setdefault("pretrain_sources_secret", []).append(name)
            else:
                survey.add_source(name, params)
        except WorkerError as error:
            kinds = kinds_in(Reason.from_error(error))
            if isinstance(error, StorageUnavailable) or kinds & KEY_DEPENDENT:
                survey.notes.append(Reason.of("pretrain_source_unchecked", name=name, why=error))
            elif kinds & PATH_DEPENDENT and not access.sees_all_paths:
                unread.setdefault("pretrain_sources_unseen", []).append(name)
            else:
                raise ProgramError(Reason.of("pretrain_in_source", name=name, why=error)) from error
    survey.notes += [Reason.of(code, names=abridge(names)) for code, names in unread.items()]
    try:
        survey.compare_sources(params)
    except WorkerError as error:  # the job may have access that this process lacks
        is_unreadable = kinds_in(Reason.from_error(error)) & (PATH_DEPENDENT | KEY_DEPENDENT)
        if not is_unreadable and not isinstance(error, StorageUnavailable):
            raise
        survey.notes.append(Reason.of("pretrain_source_unchecked", name=abridge([*survey.catalogs]), why=error))
    survey.is_complete = len(survey.catalogs) == len(params.token_files)
    return survey


def _select_environment(spec: JobFields, access: SourceAccess) -> dict[str, str] | None:
    """Return the job's variables with the user's values for its secrets, or None if they give no access to S3."""
    if access.variables is None:
        return None
    environment = spec.environment | {name: access.variables[name] for name in spec.secrets if name in access.variables}
    has_access = PUBLIC_VARIABLE in environment or all(map(environment.get, S3_SECRETS))
    return environment if has_access else None


def _check_locations(locations: Sequence[str], environment: Mapping[str, str]) -> None:
    """Check the syntax of locations and of the endpoint, without a request."""
    variables = {name: value for name, value in environment.items() if name in ("AWS_ENDPOINT_URL", "AWS_REGION")}
    for location in locations:
        open_location(location, variables | {PUBLIC_VARIABLE: "1"})


def plan_mixture(spec: JobFields, params: Params, catalogs: Mapping[str, Catalog]) -> Plan:
    """Return what the job reads of each source. Raises ProgramError for invalid weights or phases."""
    assert spec.steps is not None
    batch = spec.micro_batch_count * spec.shard_batch
    read = [name for name in catalogs if name in params.sources]
    known = {name: count_samples(catalogs[name].tokens, params.length, params.held_out_samples) for name in read}
    has_weights = params.weights is not None or known.keys() == params.sources.keys() or len(params.sources) == 1
    sizes = dict.fromkeys(params.sources, 1) | (known if has_weights else {})
    blend = create_blend(sizes, params.weights, params.phases, batch)
    sources = []
    for name, use in plan_sources(blend, sizes, spec.steps * batch).items():
        source = SourcePlan(name=name)
        if name in catalogs:
            source.files = len(catalogs[name].files)
            source.tokens = catalogs[name].tokens
        if has_weights:
            source.share = use.share
            source.tokens_used = use.samples * params.length
            source.repetitions = use.repetitions if name in catalogs else None
        sources.append(source)
    phases = [each for each in _list_phases(blend, batch, params.length) if each.step < spec.steps]
    if not has_weights:
        phases[0].shares = dict.fromkeys(params.sources)
    return Plan(steps=spec.steps, tokens=spec.steps * batch * params.length, sources=sources, phases=phases)


def _list_phases(blend: Blend, batch: int, length: int) -> Iterator[PhasePlan]:
    for position, quotas in blend.phases.items():
        total = sum(quotas.values())
        shares: dict[str, float | None] = {name: quota / total for name, quota in quotas.items()}
        yield PhasePlan(step=position // batch, tokens=position * length, shares=shares)


def review_plan(plan: Plan, params: Params) -> Iterator[Reason]:
    """Yield warnings of heavy repetition, unused sources and phases that start too late."""
    for source in plan.sources:
        if (source.repetitions or 0) > MAX_REPETITIONS:
            count = f"{source.repetitions:,.1f}"
            yield Reason.of("pretrain_heavy_repetition", name=source.name, count=count, most=MAX_REPETITIONS)
    if unused := [source.name for source in plan.sources if source.tokens_used == 0]:
        yield Reason.of("pretrain_source_unused", names=abridge(unused))
    late = [step for step in params.phases if step >= plan.steps]
    yield from (Reason.of("pretrain_phase_late", step=step, steps=plan.steps) for step in late)
