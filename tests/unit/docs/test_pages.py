"""Consistency of the manual with the source. `make docs` also checks link anchors."""

import re
import tomllib
from dataclasses import fields
from types import SimpleNamespace

import pytest

from api import VERSION
from service.control.state.job import Phase
from service.settings import ROOT
from tests.unit.api.public_names import list_hidden_aliases
from tests.unit.docs.errors_page import on_page_markdown, render_in_context
from tests.unit.docs.pages import PAGES
from workers.common.messages.reason import MESSAGES, Reason
from workers.common.release import RELEASE
from workers.program import Context, Program

DOCS = ROOT / "docs"
MANUAL = [
    *(ROOT / name for name in ("README.md", "README.zh.md", "CHANGELOG.md", "CONTRIBUTING.md", "deploy/README.md")),
    *sorted(DOCS.rglob("*.md")),
]


def find_in_manual(pattern):
    return [(page, match) for page in MANUAL for match in re.findall(pattern, page.read_text("utf-8"))]


@pytest.mark.parametrize("name", PAGES)
def test_a_generated_page_is_up_to_date(name):
    """Regenerate the pages with `python -m tests.unit.docs.pages`."""
    assert (DOCS / "reference" / name).read_text("utf-8").splitlines() == PAGES[name]().splitlines()


def test_the_site_lists_every_code_and_the_manual_links_only_to_those():
    page = SimpleNamespace(file=SimpleNamespace(src_uri="reference/errors.md"))
    listed = set(re.findall(r'<a id="(\w+)">', on_page_markdown("", page)))
    assert listed == {code for code in MESSAGES if not code.startswith("name_")}
    assert {code for _, code in find_in_manual(r"errors\.md#(\w+)\)")} - listed == set()


def test_the_handwritten_manual_stays_within_its_size():
    """To add text, first remove what another page, the help or a message already says."""
    generated = {DOCS / "reference" / name for name in (*PAGES, "mindspore.md", "operators.md")}
    pages = [page for page in DOCS.rglob("*.md") if page not in generated and not page.name.endswith(".zh.md")]
    assert len(pages) <= 60
    assert sum(len(page.read_text("utf-8").split()) for page in pages) <= 75_000


def test_the_pages_that_released_messages_name_exist():
    guides = [f"guides/{name}.md" for name in ("autoscaling", "continuing", "export", "programs")]
    pages = [*guides, "reference/job-spec.md", "reference/upgrade-notes.md"]
    assert [page for page in pages if not (DOCS / page).exists()] == []


def test_a_fragment_is_shown_within_its_enclosing_messages():
    cause = Reason.of("heard_optimizer_untraceable", what=f"**{Reason.of('heard_optimizer_loop')}**")
    message = Reason.of("heard_optimizer_layout", fields="{fields}", why=cause)
    assert render_in_context("heard_optimizer_loop") == message


def test_every_name_in_messages_is_defined_in_a_table():
    tables = "".join((DOCS / page).read_text("utf-8") for page in ("reference/errors.md", "concepts/jobs.md"))
    defined = re.findall(r"`(\w+)`", "".join(re.findall(r"^\|[^|]*", tables, re.MULTILINE)))
    assert {english for code, (english, _) in MESSAGES.items() if code.startswith("name_")} <= set(defined)


def test_relative_links_resolve():
    links = find_in_manual(r"\]\((?!https?:|#)([^)#]+)")
    assert links
    assert [(page.name, link) for page, link in links if not (page.parent / link).exists()] == []


def test_source_paths_exist():
    paths = find_in_manual(r"`((?:api|benchmarks|deploy|examples|service|tests|workers)/[\w./-]+)`")
    assert paths
    assert [(page.name, path) for page, path in paths if not (ROOT / path).exists()] == []


def test_pages_and_messages_use_no_hidden_alias():
    names = {old if new.startswith("muster ") else old.split()[-1] for old, new in list_hidden_aliases().items()}
    alias = re.compile(rf"""(?<![\w"-])({"|".join(names)})(?![\w-])""")  # a quoted flag is its declaration
    folders = ("api", "service", "workers", "deploy", "examples")
    suffixes = {".py", ".json", ".js", ".html", ".yml", ".yaml"}
    sources = [file for folder in folders for file in (ROOT / folder).rglob("*") if file.suffix in suffixes]
    exempt = {"CHANGELOG.md", "upgrade-notes.md", *PAGES}  # the generated pages repeat the sources
    texts = {file: file.read_text("utf-8") for file in (*MANUAL, *sources) if file.name not in exempt}
    suspects = {file: text for file, text in texts.items() if any(name in text for name in names)}  # the regex is slow
    assert [(file.name, found) for file, text in suspects.items() for found in alias.findall(text)] == []


def test_the_index_links_every_user_page():
    english = (DOCS / "index.md").read_text("utf-8")
    chinese = (DOCS / "index.zh.md").read_text("utf-8")
    folders = ("guides", "concepts", "reference", "contributing")
    pages = [f"{folder}/{page.name}" for folder in folders for page in (DOCS / folder).glob("*.md")]
    assert [page for page in pages if f"({page})" not in (chinese if page.endswith(".zh.md") else english)] == []


def test_no_table_is_interrupted():
    """Markdown shows the rows after a stray line as text."""
    assert find_in_manual(r"(?m)^\|.*\n[^|\n].*\n\|.*") == []


def test_the_architecture_names_every_package_and_design_decision():
    text = (DOCS / "architecture.md").read_text("utf-8")
    roots = ("api", "service", "workers", "service/control", "workers/common", "workers/compute")
    names = [f"{file.parent.name}/" for root in roots for file in (ROOT / root).glob("*/__init__.py")]
    names += [f"(decisions/{page.name})" for page in (DOCS / "decisions").glob("*.md")]
    assert [name for name in names if name not in text] == []


def test_the_phase_diagram_shows_every_phase():
    assert set(re.findall(r">([A-Z]+)</text>", (DOCS / "images" / "phases.svg").read_text("utf-8"))) == set(Phase)


def test_every_drawing_is_used_and_loads_no_other_file():
    used = {(page.parent / link).resolve() for page, link in find_in_manual(r"\]\(([^)]+\.svg)\)")}
    drawings = list((DOCS / "images").glob("*.svg"))
    assert drawings
    assert [path.name for path in drawings if path.resolve() not in used] == []
    external = re.compile(r"""href=["'](?!#)|url\((?!#)|@import|<script""")
    assert [path.name for path in drawings if external.search(path.read_text("utf-8"))] == []


def test_editors_offer_exactly_the_documented_program_api():
    text = (DOCS / "reference" / "program.md").read_text("utf-8")
    members = {name for name in dir(Context(0, {}, DOCS)) if not name.startswith("_")} - {"Program"}
    assert members | {field.name for field in fields(Program)} == set(re.findall(r"^\| `(\w+)", text, re.M))


def test_the_version_matches_the_package_and_has_release_notes():
    assert tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]["version"] == VERSION == RELEASE
    assert re.findall(r"^## (\d\S+)", (ROOT / "CHANGELOG.md").read_text("utf-8"), re.MULTILINE)[0] == VERSION
