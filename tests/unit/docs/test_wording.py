"""Terminology checks: the manual and the source comments use the standard terms that readers search for."""

import re

import pytest

from service.settings import ROOT
from tests.unit.docs.test_pages import MANUAL

RETIRED = {
    r"(leaves?|left) (no|a) trace|(same|other|equal) bits": "bitwise reproducible",
    r"(go|goes|going|went) on": "resume, continue",
    r"anew": "restart, again",
    r"(stands?|stood|standing) still|standstills?": "stall",
    r"told to go": "preempted, evicted",
    r"lives? through": "tolerates",
    r"whole numbers?": "integer",
    r"so many": "the number of",
    r"room": "capacity",
    r"wish(es|ed)?": "request, desired state",
    r"seats?|seating": "mesh position",
    r"newcomers?": "joining rank",
    r"strikes?|struck": "inject a fault",
    r"twin": "baseline run",
    r"dealt": "assigned",
    r"roads?": "transfer mode",
    r"survey": "cost profile",
    r"story": "event history",
    r"patience": "stabilization window, timeout",
}
NOT_PROSE = re.compile(r"```.*?```|`[^`]*`|\]\([^)]*\)|<a [^>]*>|\{\w+\}|(--|\.)\w+", re.DOTALL)
"""Code, link targets, message arguments, options and spec fields, which keep their public names."""
IDENTIFIERS = re.compile(r"(seat|strike|struck|twin|road|survey|patience|newcomer|wish)s?")
"""Retired terms that remain as public, wire or stored names, which comments may mention."""
COMMENTS = re.compile(r'""".*?"""|(?:^|(?<=\s))# [^\n]*', re.DOTALL)


def find_retired(markdown):
    """Map each retired term in the prose to its replacement."""
    prose = " ".join(NOT_PROSE.sub("|", markdown).lower().split())
    return {match[0]: term for pattern, term in RETIRED.items() if (match := re.search(rf"\b({pattern})\b", prose))}


def test_retired_terms_are_found_in_prose_only():
    assert set(find_retired("Room for `--twin`: the job goes\non with its [history](story.md).")) == {"room", "goes on"}


def test_the_manual_has_no_retired_terms():
    assert {str(page): found for page in MANUAL if (found := find_retired(page.read_text("utf-8")))} == {}


@pytest.mark.parametrize("package", ["api", "service", "workers"])
def test_comments_and_docstrings_have_no_retired_terms(package):
    retired = {
        (str(file.relative_to(ROOT)), term)
        for file in (ROOT / package).rglob("*.py")
        for term in find_retired("\n".join(COMMENTS.findall(file.read_text("utf-8"))))
        if not IDENTIFIERS.fullmatch(term)
    }
    assert retired == set()


@pytest.mark.parametrize("term", ["zero-1", "gradient accumulation", "mixed precision", "startup timeout", "resume"])
def test_a_guide_covers_the_search_term(term):
    assert any(term in page.read_text("utf-8").lower() for page in (ROOT / "docs" / "guides").glob("*.md"))
