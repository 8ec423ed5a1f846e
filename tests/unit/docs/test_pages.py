"""Do the generated pages say what the source says today, and does every link of the docs lead somewhere?"""

import re
from pathlib import Path

import pytest

from service.settings import ROOT
from tests.unit.docs.pages import PAGES

WRITTEN = [
    ROOT / "README.md",
    ROOT / "README.zh.md",
    *sorted(set((ROOT / "docs").rglob("*.md")) - {ROOT / "docs" / "scripts.md"}),
    ROOT / "deploy" / "README.md",
]


@pytest.mark.parametrize("name", PAGES)
def test_a_generated_page_is_todays(name: str) -> None:
    """Write them anew with `python -m tests.unit.docs.pages`."""
    assert (ROOT / "docs" / "reference" / name).read_text(encoding="utf-8") == PAGES[name]()


@pytest.mark.parametrize("page", WRITTEN, ids=lambda page: page.name)
def test_links_between_the_pages_lead_somewhere(page: Path) -> None:
    links = re.findall(r"\]\((?!https?:|#)([^)#]+)", page.read_text(encoding="utf-8"))
    assert [link for link in links if not (page.parent / link).exists()] == []
