"""The table of the choices that depend on the ranks or on free memory."""

import re

from service.settings import ROOT


def test_each_choice_has_a_test_that_exists():
    page = (ROOT / "docs/decisions/reproducibility.md").read_text()
    section = page.partition("## Choices that depend on ranks or memory")[2]
    _, _, *rows = re.search(r"(^\|.*\n)+", section, re.M)[0].splitlines()
    cells = [row.split("|")[-2] for row in rows]
    assert all("Drawn" in cell or "`test_" in cell for cell in cells)
    sources = (path.read_text() for path in (ROOT / "tests").rglob("test_*.py"))
    defined = {name for source in sources for name in re.findall(r"^def (test_\w+)", source, re.M)}
    assert set(re.findall(r"`(test_\w+)`", "".join(cells))) - defined == set()
