"""The check that several token datasets and a model share one vocabulary. The dry run and the job both run it.

Tokenizers are compared by their tokens' ids, because the files of a base model and of its chat model differ. Files
without a manifest name no tokenizer, so their end token stands for it.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial
from pathlib import Path
from tempfile import mkdtemp
from typing import Any, NamedTuple

from workers.common.errors import ProgramError
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason, kind_of
from workers.data.cache import cached_folder
from workers.text.tokenizer import Tokenizer
from workers.tokens.catalog import Catalog, infer_end_token
from workers.tokens.locations import File, Location
from workers.tokens.manifest import TOKENIZER_FOLDER, Manifest

TOKENIZER_FILE = "tokenizer.json"


@dataclass(frozen=True, slots=True)
class Vocabulary:
    """The result of `ctx.match_tokenizer`."""

    folder: Path | None
    """The tokenizer's files on this node, if there are any."""
    size: int | None
    """The highest token id plus one, if it is known."""
    bos_token: int | None
    """The token that the tokenizer puts before a text."""
    end_tokens: tuple[int, ...]
    """The tokens that end the datasets' documents, or else the tokenizer's EOS."""
    notes: tuple[Reason, ...] = ()
    """Warnings of end tokens that may not fit."""


class Source(NamedTuple):
    """What the check needs of the result of `ctx.token_dataset`."""

    catalog: Catalog
    end_token: int | None = None
    notes: Sequence[Reason] = ()


@dataclass(frozen=True)
class Candidate:
    """The tokenizer of a model or of a dataset, as far as it is known."""

    name: str
    folder: Path | None
    manifest: Manifest | None = None
    source: str = ""

    @cached_property
    def tokenizer(self) -> Tokenizer:
        """The content of `folder`."""
        return Tokenizer(self.folder)

    @cached_property
    def ids(self) -> dict[str, int]:
        """The id of each token."""
        return self.tokenizer.get_vocabulary()

    def select_used(self) -> dict[str, int]:
        """Return the tokens of ordinary text, and the end token. Gemma 3 has no embedding for one added token."""
        end_token = self.manifest and self.manifest.end_token
        added = self.tokenizer.added_tokens
        return {token: number for token, number in self.ids.items() if token not in added or number == end_token}


def match_tokenizer(  # noqa: PLR0913 - keyword-only options
    sources: Mapping[str, Source],
    model: Any,
    vocab_size: int | None,
    locate: Callable[[str], Location],
    *,
    scratch: Path | None = None,
    strict: bool = False,
    accepted: Collection[str] = (),
) -> Vocabulary:
    """See Context.match_tokenizer. A tokenizer in S3 is copied to `scratch`, or else to the node's cache.

    The end tokens of the `accepted` sources count as right, because the job has already trained on them.
    """
    catalogs = {name: source.catalog for name, source in sources.items()}
    candidates = _list_candidates(catalogs, locate, scratch)
    if model is not None and (model.folder / TOKENIZER_FILE).is_file():
        candidates.insert(0, Candidate(model.name, model.folder))
    for other in candidates[1:]:
        _compare_tokenizers(candidates[0], other)
        if not other.folder:  # it has only a digest, which a model lacks
            _compare_tokenizers(next(each for each in candidates if each.manifest), other)
    recorded = (each.manifest.end_token for each in catalogs.values() if each.manifest)
    masked = (source.end_token for source in sources.values())
    ends = tuple(sorted({token for token in (*masked, *recorded) if token is not None}))
    chosen = candidates[0] if candidates else None
    if strict:
        _require_occurrence({name: source for name, source in sources.items() if name not in accepted})
    mismatches, doubts = _review_end_tokens(sources, chosen, accepted)
    if strict and mismatches:
        raise ProgramError(Reason.of("tokens_check_failed", why=mismatches[0]))
    vocabulary = replace(_describe_vocabulary(chosen, ends), notes=(*mismatches, *doubts))
    least = max(_count_used(chosen), *(token + 1 for token in ends), 0)
    if vocab_size is not None and vocab_size < least:
        raise ProgramError(_explain_size(chosen, vocab_size, least, vocabulary.size))
    return vocabulary


def _require_occurrence(sources: Mapping[str, Source]) -> None:
    """Raise ProgramError for a source in whose tokens `ctx.token_dataset` has not found the end token."""
    for source in sources.values():
        for note in source.notes:
            if kind_of(note) == Code.TOKENS_END_MISSING:
                raise ProgramError(Reason.of("tokens_check_failed", why=note))


def _review_end_tokens(
    sources: Mapping[str, Source], chosen: Candidate | None, accepted: Collection[str]
) -> tuple[list[Reason], list[Reason]]:
    """Return the end tokens that indicate another tokenizer, and those that differ although all are special tokens."""
    ends = {name: token for name, source in sources.items() if (token := _find_end_token(source)) is not None}
    fitting = {token: name for name, token in ends.items() if sources[name].catalog.manifest or name in accepted}
    mismatches = []
    doubts: list[Reason] = []
    for name, token in ends.items():
        if token in fitting:
            continue
        has_tokenizer = chosen is not None and chosen.folder is not None
        if chosen is not None and has_tokenizer and token not in chosen.tokenizer.list_special_ids():
            mismatches.append(_explain_end_token(name, token, chosen))
        elif fitting:
            theirs, other = next(iter(fitting.items()))
            why = Reason.of("sources_two_end_tokens", source=name, token=token, other=other, theirs=theirs)
            (doubts if has_tokenizer else mismatches).append(why)
        else:
            fitting[token] = name
    return mismatches, doubts


def _find_end_token(source: Source) -> int | None:
    """Return the token that ends a source's documents, also if they are not masked."""
    if source.end_token is not None:
        return source.end_token
    manifest = source.catalog.manifest
    return infer_end_token(source.catalog) if manifest is None else manifest.end_token


def _explain_end_token(source: str, token: int, chosen: Candidate) -> Reason:
    names = {"source": source, "token": token, "tokenizer": chosen.name}
    if token not in chosen.ids.values():
        return Reason.of("source_end_undefined", **names)
    return Reason.of("source_end_ordinary", text=repr(chosen.tokenizer.decode([token])), **names)


def _list_candidates(
    catalogs: Mapping[str, Catalog], locate: Callable[[str], Location], scratch: Path | None
) -> list[Candidate]:
    """Return the datasets' distinct tokenizers. The first has files, if any has, and the most tokens."""
    found: dict[tuple[str, int | None], Candidate] = {}
    for source, catalog in sorted(catalogs.items()):
        manifest = catalog.manifest
        if manifest is None:
            continue
        key = manifest.tokenizer_digest, manifest.end_token
        if key not in found or found[key].folder is None:
            found[key] = Candidate(manifest.tokenizer, _fetch_tokenizer(catalog, locate, scratch), manifest, source)
    return sorted(found.values(), key=lambda each: (not each.folder, -each.manifest.vocab_size if each.manifest else 0))


def _fetch_tokenizer(catalog: Catalog, locate: Callable[[str], Location], scratch: Path | None) -> Path | None:
    """Return the tokenizer beside a dataset's manifest, or None if it was not copied with the parts."""
    for folder in dict.fromkeys(locate(file.data.name).parent for file in catalog.files if file.data.sha256):
        location = folder / TOKENIZER_FOLDER
        if (location / TOKENIZER_FILE).stat() is None:
            continue
        if not location.store.is_remote:
            return Path(str(location))
        files = location.list_files(is_recursive=False)
        if scratch is not None:
            return _copy_files(files, Path(mkdtemp(dir=scratch)))
        versions = {str(file): [file.size, file.version] for file in files}
        return cached_folder("tokenizer", [], versions, partial(_copy_files, files))
    return None


def _copy_files(files: list[File], folder: Path) -> Path:
    for file in files:
        with (folder / file.location.name).open("wb") as copy:
            copy.writelines(file.stream())
    return folder


def _compare_tokenizers(chosen: Candidate, other: Candidate) -> None:
    """Raise ProgramError if an id in the dataset of `other` means something else to the chosen tokenizer."""
    if chosen.folder and other.folder:
        is_same = other.select_used().items() <= chosen.ids.items()
    elif chosen.manifest and other.manifest:
        is_same = chosen.manifest.tokenizer_digest == other.manifest.tokenizer_digest
    else:  # only the sizes are known
        is_same = other.manifest is not None and other.manifest.vocab_size >= _count_used(chosen)
    if is_same:
        return
    names = {"source": other.source, "theirs": other.name, "tokenizer": chosen.name}
    if chosen.source:
        raise ProgramError(Reason.of("sources_two_tokenizers", other=chosen.source, **names))
    raise ProgramError(Reason.of("source_other_tokenizer", **names))


def _count_used(chosen: Candidate | None) -> int:
    if chosen is not None and chosen.folder:
        return max(chosen.select_used().values(), default=-1) + 1
    return chosen.manifest.vocab_size if chosen and chosen.manifest else 0


def _describe_vocabulary(chosen: Candidate | None, ends: tuple[int, ...]) -> Vocabulary:
    if chosen is None or chosen.folder is None:
        return Vocabulary(None, _count_used(chosen) or None, None, ends)
    tokenizer = chosen.tokenizer
    eos = chosen.ids.get(tokenizer.special_tokens.get("eos_token", ""))
    size = max(*chosen.ids.values(), *ends, 0) + 1
    return Vocabulary(chosen.folder, size, next(iter(tokenizer.prefix), None), ends or (() if eos is None else (eos,)))


def _explain_size(chosen: Candidate | None, vocab_size: int, least: int, size: int | None) -> Reason:
    if chosen is None:
        return Reason.of("vocabulary_lacks_end", vocab_size=vocab_size, token=least - 1)
    return Reason.of("vocabulary_too_small", vocab_size=vocab_size, tokenizer=chosen.name, size=max(least, size or 0))
