"""Local runs start as in tests/numerics."""

from tests.numerics.conftest import fork_emulated_ranks  # noqa: F401
