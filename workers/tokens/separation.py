"""The separation of a mixture's validation samples from the training samples of sources that have the same tokens.

Overlapping sources are accepted, and the later one yields. Cooling down on a subset is common. The earlier source has
already been trained on, so only the later one can change. The order comes from the phases, so a branch's spec still
gives its hash from step 0.
"""

from collections.abc import Iterable, Mapping, Sequence
from itertools import chain
from typing import Any

from workers.common.messages.reason import Reason
from workers.tokens.dataset import TokenDataset
from workers.tokens.overlaps import Coverage, TokenRange, check_separate, explain_shared, order_sources, select_pieces


def separate_sources(
    training: dict[str, Any], validation: dict[str, Any], phases: Iterable[Iterable[str]]
) -> list[Reason]:
    """Replace the token datasets that overlap, and return notes. `phases` has the weighted sources of each phase.

    Raises ProgramError if a source has tokens of validation files.
    """
    sources = {name: each for name, each in training.items() if isinstance(each, TokenDataset)}
    trained = [each.corpus for each in sources.values()]
    evaluated = [each.corpus for each in validation.values() if isinstance(each, TokenDataset)]
    separate = [corpus for corpus in evaluated if corpus not in trained]
    if not trained or len(trained) + len(separate) == 1:
        return []
    axis = trained[0].compare([*trained, *separate])
    catalogs = {name: each.corpus.catalog for name, each in sources.items()}
    validated = {name for name, each in sources.items() if any(each.list_held_out())}
    pieces = {name: axis.locate(catalogs[name], name) for name in order_sources(catalogs, phases, validated)}
    notes = check_separate(chain(*(axis.locate(corpus.catalog) for corpus in separate)), chain(*pieces.values()))
    overlaps = explain_shared(pieces.values())
    if changed := {name for name in overlaps if not catalogs[name].keeps_overlaps}:
        _skip_shared(training, validation, pieces, changed)
    return [*dict.fromkeys(chain(notes, *overlaps.values()))]


def _skip_shared(
    training: dict[str, Any], validation: dict[str, Any], sources: Mapping[str, Sequence[TokenRange]], changed: set[str]
) -> None:
    """Make each changed source skip the earlier ones' validation samples, and validate only on tokens of its own."""
    listed = Coverage()
    held_out = Coverage()
    for name, pieces in sources.items():
        train = training[name]
        if name in changed:
            training[name] = train.skip(held_out.find_in(pieces))
            if getattr(validation.get(name), "corpus", None) is train.corpus:
                validation[name] = validation[name].skip(listed.find_in(pieces))
                if not validation[name]:
                    del validation[name]
        listed.extend(pieces)
        held_out.extend(select_pieces(pieces, train.list_held_out()))
