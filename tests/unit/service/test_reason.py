"""Has everything that Muster says of jobs a sentence in each language, with the same values in it?"""

import ast
import re
from collections.abc import Iterator
from string import Formatter

import pytest

from service.control.health.drill import FAULTS
from service.control.spec.model import FAILURES
from service.control.state.phases import Phase
from service.settings import ROOT
from workers.messages.reason import SENTENCES, Reason, in_ranks, parts_of

SOURCES = [path for path in (ROOT / "service").rglob("*.py") if "migrations" not in path.parts]


def values_in(text: str) -> set[str]:
    return {name for _, name, _, _ in Formatter().parse(text) if name is not None}


def made() -> Iterator[tuple[str, set[str], bool]]:
    """Each sentence that the service's source makes: its kind, its values, and whether these are all."""
    for path in SOURCES:
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            match node:
                case ast.Call(ast.Attribute(ast.Name("Reason"), "of"), [kind], keywords):
                    names = {item.arg for item in keywords if item.arg is not None}
                    for one in kinds_of(kind):
                        yield one, names, len(names) == len(keywords)


def kinds_of(node: ast.expr) -> list[str]:
    match node:
        case ast.Constant(str(kind)):
            return [kind]
        case ast.IfExp(_, first, second):
            return kinds_of(first) + kinds_of(second)
        case _:
            return []  # chosen at another place; the simulation says them all


def test_each_sentence_that_is_made_has_its_values_in_each_language() -> None:
    told = list(made())
    assert len(told) > 60
    for kind, names, are_all in told:
        english, chinese = SENTENCES[kind]
        wanted = values_in(english) | values_in(chinese)
        assert wanted - names == set() or not are_all, f"{kind} lacks values"


def test_the_languages_tell_the_same_values() -> None:
    for kind, (english, chinese) in SENTENCES.items():
        assert values_in(english) == values_in(chinese), kind


def test_words_are_chinese_in_chinese() -> None:
    for kind, (english, chinese) in SENTENCES.items():
        words = re.sub(r"\{\w+\}|rank", "", english)
        assert re.search("[一-鿿]", chinese) or not re.search("[a-z]", words), kind


RETIRED = {"refused_few_shares", "refused_positions"}
"""Only stored events and the hosts of earlier releases use these."""


def test_nothing_is_kept_that_nobody_says() -> None:
    paths = [*SOURCES, *(ROOT / "workers").rglob("*.py")]
    trees = [ast.parse(path.read_text(encoding="utf-8")) for path in paths]
    texts = [node.value for tree in trees for node in ast.walk(tree) if isinstance(node, ast.Constant)]
    said = "\n".join(text for text in texts if isinstance(text, str))
    for kind, (english, _) in SENTENCES.items():
        if kind in RETIRED:
            continue
        pieces = [piece for piece in re.split(r"\{\w+\}", english) if len(piece) > 5]
        assert kind in texts or all(piece in said for piece in pieces), f"{kind}: nobody says {english!r} any more"


def test_a_reason_is_its_english_text_and_knows_what_it_is_made_of() -> None:
    reason = Reason.of("parked", count=1, least=in_ranks(2))
    assert reason == "1 of at least 2 ranks left, waiting in memory for more"
    least = {"kind": "ranks", "values": {"count": 2}}
    assert parts_of(reason) == {"kind": "parked", "values": {"count": 1, "least": least}}


def test_braces_in_a_value_are_text() -> None:
    assert Reason.of("failed", outcome="USER", why="{why} {0}") == "USER: {why} {0}"


@pytest.mark.parametrize(
    ("text", "kind"),
    [
        ("checkpoint 3 (step 40): jobs/a b/piece has 3 bytes, not 4", "heard_skipped"),
        ("step 40 cannot be saved, which is tried again until it can: [Errno 28] No space left", "heard_unsaved"),
        (
            "the optimizer's schedule has 155 learning rates, and the job 80 steps: a step takes shards × shard_batch "
            "samples",
            "heard_note_rates",
        ),
    ],
)
def test_what_ranks_say_is_recognised(text: str, kind: str) -> None:
    found = Reason.heard(text)
    assert (found, (parts_of(found) or {})["kind"]) == (text, kind)


def test_what_nobody_knows_stays_as_it_is() -> None:
    assert (Reason.heard("ValueError: bad"), parts_of(Reason.heard("ValueError: bad"))) == ("ValueError: bad", None)


def test_the_kinds_of_events_and_failures_have_names() -> None:
    said = {
        node.args[0].value
        for path in SOURCES for node in ast.walk(ast.parse(path.read_text(encoding="utf-8")))
        if isinstance(node, ast.Call) and node.args and isinstance(node.args[0], ast.Constant)
        and getattr(node.func, "attr", getattr(node.func, "id", "")) in ("say", "Event", "Cause", "drain")
    }  # fmt: skip
    named = {english for english, _ in SENTENCES.values()}
    assert len(said) > 15
    assert {*said, *FAILURES, *FAULTS, *Phase} <= named
