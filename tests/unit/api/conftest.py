"""The per-test API fixture."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.api.bench import Bench


@pytest.fixture
def bench(tmp_path: Path) -> Iterator[Bench]:
    made = Bench(tmp_path)
    yield made
    made.close()
