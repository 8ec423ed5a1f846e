"""A bound on the memory that Python and NumPy allocate within a test."""

import tracemalloc
from contextlib import contextmanager
from unittest.mock import patch


@contextmanager
def allocating_less_than(size):
    """Pathlib interns each name. That can resize the table of interned strings, which has 15 MB late in a test run."""
    with patch("sys.intern", str):
        tracemalloc.start()
        try:
            yield
            peak = tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()
    assert peak < size, f"{peak:,} bytes were allocated; the limit is {size:,.0f}"
