"""Terminology checks: the manual, the comments and the identifiers use the standard terms that readers search for."""

import ast
import re
from functools import cache

import msgspec
import pytest

from api import VERSION
from service.settings import ROOT
from tests.unit.docs.test_pages import MANUAL
from workers.common.storage.artifacts.replays import ReplayRequest
from workers.common.wire.costs import Cost
from workers.common.wire.protocol import Prepare, Work
from workers.common.wire.reports import Standby
from workers.conformance.recordings import Piece, RankRecording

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
IDENTIFIERS = re.compile(r"(strike|struck|twin|road|survey|patience|newcomer|wish)s?")
"""Retired terms that remain as public, wire or stored names, which comments may mention."""
COMMENTS = re.compile(r'""".*?"""|(?:^|(?<=\s))# [^\n]*', re.DOTALL)

RETIRED_IDENTIFIERS = {
    # A pattern over the lowercase words of an identifier: its replacement, and the paths that may use it.
    r"seats?": ("mesh_position", None),
    r"roster": ("schema", None),
    r"journal": ("step_monitor", "workers/(snapshot/|overlay/|compute/elastic/outside|script/fast_forward/)"),
    r"ballots?|accuse|^blame$": ("RecomputeResult, make_corruption_error, FaultAttribution", None),
    r"^evidence$": ("recording", "api/|service/|workers/host/|workers/conformance/reference/invariants"),
    r"^judge": ("check, compare", None),
    r"^codec$": ("chat_tokenizer", "workers/(collectives|text)/"),
    r"(put|has|delete|record|generate) answers|unanswered": ("completions", None),
    r"^(least|most) (ranks|later)$": ("min_ranks, max_ranks", None),
    r"steer|^counting$": ("reconcile_trials, select_valid_checkpoints", None),
    r"widen(ed|ing)?": ("upcast", None),
    r"compact": ("half_storage", "api/cli/|workers/(common/messages|script|compute/script)/"),
    r"swept|sweep (debris|staging)": ("clean_up", None),
    r"sweeps?": ("clean_up, kill_marked", "api/|service/(admission|backend|control|store|webhooks)"),
    r"audit(s|ed)?": ("audit_log, check", "api/|service/|workers/(common|rank/|numerics/policies/anomalies)"),
    r"replay(s|ed|er|ing)?": ("rerun, redo", "api/|service/|workers/(common/|rank/|tools/|host/gateway)"),
    r"fingerprints?": ("digest, hasher", "api/|service/|workers/(common/|rank/|compute/checks/probe|tokens/dataset)"),
    r"shard (record|count|of)|^shards?$": (
        "micro_batch",
        "service/housekeeping/|workers/(common/storage|weights|script|snapshot|compute/(script|optimizers/eager))/",
    ),
}
RETIRED_PATTERNS = {re.compile(rf"\b({pattern})\b"): entry for pattern, entry in RETIRED_IDENTIFIERS.items()}
RELEASED_FIELDS = {"shards", "is_compact", "audit", "replay", "replay_of"}
"""Allowed as fields and attributes, because specs, messages or manifests have these names."""
RELEASED_ENCODINGS = {
    Work: {"seat"},
    Prepare: {"seat"},
    Standby: {"seat"},
    Cost: {"shard"},
    ReplayRequest: {"roster"},
    Piece: {"fingerprint"},
    RankRecording: {"obstacle", "update_obstacle"},
}
PACKAGES = ("api", "service", "workers")
RELEASES = {"0.1.0", *re.findall(r"^## (\d\S+)", (ROOT / "CHANGELOG.md").read_text("utf-8"), re.MULTILINE)}
RELEASE_OR_COMMIT = re.compile(
    r"(?<![\d.])0\.\d+\.\d+(?!\.?\d)|\b(?=[a-f]*\d)(?=\d*[a-f])[0-9a-f]{7,8}\b",
    re.ASCII,  # so that a Chinese character ends a word
)


def find_retired(markdown):
    """Map each retired term in the prose to its replacement."""
    prose = " ".join(NOT_PROSE.sub("|", markdown).lower().split())
    return {match[0]: term for pattern, term in RETIRED.items() if (match := re.search(rf"\b({pattern})\b", prose))}


def test_retired_terms_are_found_in_prose_only():
    assert set(find_retired("Room for `--twin`: the job goes\non with its [history](story.md).")) == {"room", "goes on"}


def test_the_manual_has_no_retired_terms():
    assert {str(page): found for page in MANUAL if (found := find_retired(page.read_text("utf-8")))} == {}


def find_old_releases(markdown):
    """Return the earlier releases and the commits that a page names outside its code blocks."""
    names = RELEASE_OR_COMMIT.findall(re.sub(r"```.*?```", "", markdown, flags=re.DOTALL))
    return {name for name in names if name != VERSION and (name in RELEASES or "." not in name)}


def test_guides_and_concepts_name_no_old_release_or_commit():
    """Notes on them belong in docs/reference/upgrade-notes.md."""
    example = f"Since 0.3.0 (`3af83c1d`) and in {VERSION}, on 10.0.2.0 with peft 0.17.1, 1000000 are defaced."
    assert find_old_releases(example) == {"0.3.0", "3af83c1d"}
    folders = {ROOT / "docs" / name for name in ("guides", "concepts")}
    pages = (page for page in MANUAL if page.parent in folders)
    assert {page.name: found for page in pages if (found := find_old_releases(page.read_text("utf-8")))} == {}


@pytest.mark.parametrize("package", PACKAGES)
def test_comments_and_docstrings_have_no_retired_terms(package):
    retired = {
        (str(file.relative_to(ROOT)), term)
        for file in (ROOT / package).rglob("*.py")
        for term in find_retired("\n".join(COMMENTS.findall(file.read_text("utf-8"))))
        if not IDENTIFIERS.fullmatch(term)
    }
    assert retired == set()


def parse_sources(folder):
    """Return the syntax tree of each source file, by path. Migrations keep the names of their time."""
    files = (file for file in (ROOT / folder).rglob("*.py") if "migrations" not in file.parts)
    return {file.relative_to(ROOT).as_posix(): ast.parse(file.read_text("utf-8")) for file in files}


def list_identifiers(tree):
    """Return the names that a module defines or assigns, without the released fields."""
    names = set()
    fields = set()
    for node in ast.walk(tree):  # it yields a statement before its target
        match node:
            case ast.AnnAssign(target=ast.Name(name) as target) if name in RELEASED_FIELDS:
                fields.add(target)
            case ast.Name() if node in fields:
                continue
            case ast.Attribute(attr=name, ctx=ast.Store()) if name not in RELEASED_FIELDS:
                names.add(name)
            case ast.Name(name, ast.Store()) | ast.arg(name) | ast.ClassDef(name) | ast.FunctionDef(name):
                names.add(name)
    return names


@cache
def match_retired(name):
    """Return the entries of RETIRED_IDENTIFIERS that match an identifier. Most names occur in many modules."""
    words = " ".join(re.findall(r"[A-Z]+(?![a-z])|[A-Z]?[a-z]+", name)).lower()
    return [entry for pattern, entry in RETIRED_PATTERNS.items() if pattern.search(words)]


def find_retired_identifiers(path, tree):
    """Map each retired identifier in a module, or its file name, to the replacement."""
    names = list_identifiers(tree) | {path.rpartition("/")[2].removesuffix(".py")}
    return {
        name: replacement
        for name in names
        for replacement, allowed in match_retired(name)
        if allowed is None or not re.match(allowed, path)
    }


def test_retired_identifiers_are_found_outside_their_exceptions():
    source = "class ShardRecord:\n    shards: int\n\ndef sweep(next_seat, shard):\n    return work.shards"
    found = {"ShardRecord", "sweep", "next_seat"}
    assert set(find_retired_identifiers("workers/rank/journal.py", ast.parse(source))) == found | {"shard", "journal"}
    assert set(find_retired_identifiers("workers/weights/index.py", ast.parse(source))) == found - {"ShardRecord"}


@pytest.mark.parametrize("package", PACKAGES)
def test_the_source_has_no_retired_identifiers(package):
    sources = parse_sources(package).items()
    assert {path: found for path, tree in sources if (found := find_retired_identifiers(path, tree))} == {}


def test_only_the_conformance_check_defines_a_verdict():
    definition = re.compile(r"^(class )?Verdict\b", re.MULTILINE)
    files = (file for package in PACKAGES for file in (ROOT / package).rglob("*.py"))
    defining = {file.relative_to(ROOT).as_posix() for file in files if definition.search(file.read_text("utf-8"))}
    assert defining == {"api/responses.py", "workers/common/wire/reports.py"}


def test_callers_do_not_reach_through_the_rank_state():
    """They may use a part, such as `rank_state.engine`, but not a part's part. `work` is plain configuration."""
    chain = re.compile(r"rank_state\.(?!work\b)\w+\.\w+\.\w+")
    files = (ROOT / "workers").rglob("*.py")
    assert {file.name: found for file in files if (found := chain.findall(file.read_text("utf-8")))} == {}


@pytest.mark.parametrize(("kind", "names"), RELEASED_ENCODINGS.items())
def test_renamed_fields_are_encoded_under_their_released_names(kind, names):
    assert {field.encode_name for field in msgspec.structs.fields(kind) if field.encode_name != field.name} == names


@pytest.mark.parametrize("term", ["zero-1", "gradient accumulation", "mixed precision", "startup timeout", "resume"])
def test_a_guide_covers_the_search_term(term):
    assert any(term in page.read_text("utf-8").lower() for page in (ROOT / "docs" / "guides").glob("*.md"))
