"""The structure of the changelog and of the upgrade notes."""

import re

import pytest

from service.settings import ROOT

GROUPS = ("Added", "Changed", "Fixed")


def split_sections(text, marker):
    """Return the text before the first heading with this marker, and each heading with its text."""
    introduction, *parts = re.split(rf"^{marker} (.+)$", text, flags=re.MULTILINE)
    return introduction.strip(), list(zip(parts[::2], map(str.strip, parts[1::2]), strict=True))


def read_releases(path, prefix):
    """Return the text of each section whose heading is the prefix and a version, by version."""
    _, sections = split_sections((ROOT / path).read_text("utf-8"), "##")
    return {match[1]: text for heading, text in sections if (match := re.match(rf"{prefix}(\d\S+)", heading))}


CHANGES = read_releases("CHANGELOG.md", "")
NOTES = read_releases("docs/reference/upgrade-notes.md", "Upgrading to ")


def test_both_pages_list_the_same_releases():
    assert CHANGES
    assert list(NOTES) == list(CHANGES)


@pytest.mark.parametrize("release", CHANGES)
def test_changes_are_grouped_as_added_changed_and_fixed(release):
    introduction, groups = split_sections(CHANGES[release], "###")
    headings = [heading for heading, _ in groups]
    assert re.findall(r"^- .*", introduction, re.MULTILINE) == []
    assert headings == [group for group in GROUPS if group in headings]
    assert [heading for heading, text in groups if not text.startswith("- ")] == []


@pytest.mark.parametrize("release", NOTES)
def test_upgrade_notes_start_with_a_checklist_that_links_the_wrong_results(release):
    assert NOTES[release].startswith("### Checklist\n\n1. ")
    _, [(_, checklist), *others] = split_sections(NOTES[release], "###")
    notices = [heading for heading, _ in others if heading.startswith("Wrong results")]
    anchors = [heading.lower().replace(".", "").replace(" ", "-") for heading in notices]
    assert re.findall(r"\(#(wrong-results[^)]*)\)", checklist) == anchors
