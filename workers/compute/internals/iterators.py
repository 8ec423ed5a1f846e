"""The running iterators of mindspore.dataset, whose threads prefetch until the iterator is deleted."""

from typing import Any

from mindspore.dataset.engine import iterators


def list_iterators() -> dict[tuple[int, int], Any]:
    """Return the pipeline of each iterator that has yielded rows, by the iterator's id and the number of those rows."""
    running = (reference() for reference in [*iterators.ITERATORS_LIST])
    counts = ((each, getattr(each, "_Iterator__index", 0)) for each in running)
    return {(id(each), count): each.dataset for each, count in counts if count}


def probe_count() -> bool:
    """Return whether an iterator has the count of its rows. Creating one would start a pipeline."""
    return "_Iterator__index" in iterators.Iterator.__init__.__code__.co_names
