"""Consistency of the message catalogs with each other and with the source."""

import ast
import re
from collections.abc import Iterator
from functools import cache
from string import Formatter
from typing import get_args

import pytest
from pydantic_core.core_schema import ErrorType

from api.finetune.report import recognize_phrase
from service.control.health.drill import FAULTS
from service.control.state.job import Phase
from service.settings import ROOT
from workers.common.entry_points import HUB_CLIENT, REWARD_PROCESS
from workers.common.messages.codes import Code
from workers.common.messages.legacy import LEGACY_TEMPLATES
from workers.common.messages.plurals import inflect_template
from workers.common.messages.reason import CATALOGS, MESSAGES, SCRIPT_SUFFIX, Reason, in_ranks, parts_of
from workers.common.spec.model import FAILURES

SOURCES = [
    path
    for top in ("api", "service", "workers")
    for path in (ROOT / top).rglob("*.py")
    if "migrations" not in path.parts
]
READS_CODE = re.compile(r"\b(kind_of|kinds_in|error_code|kinds|codes?)\b|(parts|message|part)\b.*'kind'")


def values_in(text: str) -> set[str]:
    return {name for _, name, _, _ in Formatter().parse(text) if name is not None}


@cache
def find_calls():
    return [node for tree in parse_sources().values() for node in ast.walk(tree) if isinstance(node, ast.Call)]


def find_message_calls() -> Iterator[tuple[str, set[str], bool]]:
    """Find each message in the source: its code, its argument names, and whether that list is complete."""
    for node in find_calls():
        match node:
            case ast.Call(ast.Attribute(ast.Name("Reason"), "of"), [kind], keywords):
                names = {item.arg for item in keywords if item.arg is not None}
                for one in kinds_of(kind):
                    yield one, names, len(names) == len(keywords)


def kinds_of(node: ast.expr) -> list[str]:
    match node:
        case ast.Constant(str(kind)):
            return [kind]
        case ast.Attribute(ast.Name("Code"), name):
            return [Code[name]]
        case ast.IfExp(_, first, second):
            return kinds_of(first) + kinds_of(second)
        case _:
            return []  # computed elsewhere; the simulation covers these codes


@pytest.mark.slow
def test_every_message_call_supplies_its_template_arguments() -> None:
    calls = list(find_message_calls())
    assert len(calls) > 60
    for kind, names, are_all in calls:
        english, chinese = MESSAGES[kind]
        wanted = values_in(english) | values_in(chinese)
        assert wanted - names == set() or not are_all, f"{kind} lacks values"


def test_translations_use_the_same_arguments() -> None:
    for kind, (english, chinese) in MESSAGES.items():
        assert values_in(english) == values_in(chinese), kind


def test_chinese_templates_are_translated() -> None:
    for kind, (english, chinese) in MESSAGES.items():
        words = re.sub(r"\{\w+\}|rank", "", english)
        assert re.search("[一-鿿]", chinese) or not re.search("[a-z]", words), kind


def test_every_code_is_used() -> None:
    words = {word for path in SOURCES for word in re.findall(r"\w+", path.read_text(encoding="utf-8"))}
    # These occur in stored events and in reports from older hosts.
    retired = {"layout_on_npus", "refused_few_shares", "refused_large", "refused_many_npus", "refused_npu_parts"}
    retired |= {"refused_dict", "refused_positions", "blocks_compiled_attribute", "tokens_file_added"}
    retired |= {"anomaly_unexplained", "refused_loss", "transport_mixed", "reward_always_fails"}
    retired |= {"refused_padded", "refused_per_batch", "conformance_script_epochs"}
    words |= {code.value for code in Code if code.name in words}
    derived = {f"value_{name}" for name in get_args(ErrorType)}
    derived |= {word + SCRIPT_SUFFIX for word in words}
    looked_up = ("name_", "recipe_says_")
    assert {code for code in MESSAGES.keys() - words - derived if not code.startswith(looked_up)} == retired


def find_literal_codes(tree: ast.AST) -> set[str]:
    return {node.value for node in ast.walk(tree) if isinstance(node, ast.Constant) and node.value in MESSAGES}


def find_untyped_decisions(trees: dict[str, ast.Module]) -> Iterator[str]:
    """Yield each test of a message's code against a string literal, or against a constant that holds one."""
    untyped = {
        (path, ast.unparse(node.targets[0] if isinstance(node, ast.Assign) else node.target))
        for path, tree in trees.items()
        for node in tree.body
        if isinstance(node, ast.Assign | ast.AnnAssign)
        and node.value
        and find_literal_codes(ast.Tuple(node.value.keys) if isinstance(node.value, ast.Dict) else node.value)
    }
    for path, tree in trees.items():
        names = {name for home, name in untyped if home == path}
        for node in ast.walk(tree):
            if isinstance(node, ast.ImportFrom):
                home = f"{node.module}".replace(".", "/") + ".py"
                names |= {alias.name for alias in node.names if (home, alias.name) in untyped}
        for node in ast.walk(tree):
            is_method = isinstance(node, ast.Call) and getattr(node.func, "attr", "") in ("isdisjoint", "startswith")
            is_intersection = isinstance(node, ast.BinOp) and isinstance(node.op, ast.BitAnd)
            if is_method or is_intersection or isinstance(node, ast.Compare):
                codes = find_literal_codes(node)
                constants = names & {each.id for each in ast.walk(node) if isinstance(each, ast.Name)}
                if (codes or constants) and READS_CODE.search(ast.unparse(node)):
                    yield f"{path}:{node.lineno}"


@cache
def parse_sources() -> dict[str, ast.Module]:
    return {str(path.relative_to(ROOT)): ast.parse(path.read_bytes()) for path in SOURCES}


def test_no_decision_compares_a_code_with_a_string() -> None:
    assert list(find_untyped_decisions(parse_sources())) == []


@pytest.mark.parametrize(
    "source",
    [
        'kind_of(why) == "parked"',
        '"parked" in map(kind_of, notes)',
        'kinds_in(why).isdisjoint(["parked"])',
        'IDLE = {"parked"}; IDLE & kinds_in(why)',
        'from other import WAITS; job["reason_parts"]["kind"] in WAITS',
        'code != "parked"',
    ],
)
def test_a_comparison_with_a_string_is_found(source: str) -> None:
    trees = {"one.py": ast.parse(source), "other.py": ast.parse('WAITS = ("parked",)')}
    assert list(find_untyped_decisions(trees)) == ["one.py:1"]


def test_codes_that_decisions_read_are_produced_as_members() -> None:
    values = {code.value for code in Code}
    assert {code for code, *_ in find_message_calls() if type(code) is str} & values == set()
    # These run without Muster on their path, or are copied into bundles.
    exempt = ("workers/common/messages/codes.py", REWARD_PROCESS.path, HUB_CLIENT.path, "workers/recipes/")
    trees = (tree for path, tree in parse_sources().items() if not path.startswith(exempt))
    assert {code for tree in trees for code in find_literal_codes(tree) if "_" in code} & values == set()


def test_every_member_is_in_the_catalogs() -> None:
    assert [code for code in Code if code not in MESSAGES or code.name != code.upper()] == []


def test_a_new_script_variant_does_not_bypass_a_decision() -> None:
    variants = {code + SCRIPT_SUFFIX for code in Code} & MESSAGES.keys()
    assert variants - set(Code) == set()


def test_a_message_holds_a_member_as_a_plain_string() -> None:
    reason = Reason.of(Code.RECLAIMED)
    assert type(reason.parts["kind"]) is str
    assert (reason.parts["kind"], f"{Code.RECLAIMED}") == ("reclaimed", "reclaimed")


def test_codes_are_unique() -> None:
    assert sum(map(len, CATALOGS.values())) == len(MESSAGES)


def test_released_codes_keep_their_arguments() -> None:
    for code, template in LEGACY_TEMPLATES.items():
        assert set(re.findall(r"\{(\w+)\}", template)) == values_in(MESSAGES[code][0]), code


def test_reason_is_english_text_with_its_code_and_arguments() -> None:
    reason = Reason.of("parked", count=1, least=in_ranks(2))
    assert reason == MESSAGES["parked"][0].format(count=1, least="2 ranks").replace("1 ranks", "1 rank")
    least = {"kind": "ranks", "values": {"count": 2}}
    assert parts_of(reason) == {"kind": "parked", "values": {"count": 1, "least": least}}


def test_a_count_of_one_has_a_singular_noun_and_verb() -> None:
    assert "1 step of 1 sequence with 11 tokens" in Reason.of(
        "pretrain_steps", steps=1, batch="1", length=11, tokens=11
    )
    template = "{a} micro-batches are on rank {b}, {b} retries, {a} more processes, {c} nodes have, rank {a} reads"
    expected = "{a} micro-batch is on rank {b}, {b} retry, {a} more process, {c} nodes have, rank {a} reads"
    assert inflect_template(template, ("a", "b")) == expected
    assert [code for code, (english, _) in MESSAGES.items() if re.search(r"\} [\w ]+\(s\)", english)] == []


def test_the_recipes_option_errors_are_translated() -> None:
    recipe = ROOT / "workers/recipes/finetune"
    phrases = []
    for path in (*recipe.glob("*.py"), *recipe.glob("option_groups/*.py")):
        for node in ast.walk(ast.parse(path.read_bytes())):
            match node:
                case (
                    ast.Call(ast.Name("require"), [_, _, _, text])
                    | ast.Assign([ast.Name("expected")], text)
                    | ast.keyword("check", ast.Tuple([_, text]))
                    | ast.Tuple([ast.Lambda(), text])
                ):
                    phrases += list_phrases(text)
    assert len(phrases) > 30
    assert [text for text in phrases if parts_of(recognize_phrase(text)) is None] == []


def list_phrases(node: ast.expr) -> list[str]:
    match node:
        case ast.JoinedStr(pieces):
            return ["".join(piece.value if isinstance(piece, ast.Constant) else "2" for piece in pieces)]
        case ast.IfExp(_, first, second):
            return list_phrases(first) + list_phrases(second)
        case _:
            return kinds_of(node)


def test_braces_in_a_value_are_text() -> None:
    assert Reason.of("failed", outcome="USER", why="{why} {0}") == "USER: {why} {0}"


@pytest.mark.slow
def test_the_kinds_of_events_and_failures_have_names() -> None:
    emitted = {
        node.args[0].value
        for node in find_calls()
        if node.args
        and isinstance(node.args[0], ast.Constant)
        and getattr(node.func, "attr", getattr(node.func, "id", "")) in ("emit", "Event", "Cause", "drain")
    }
    named = {english for english, _ in MESSAGES.values()}
    assert len(emitted) > 15
    assert {*emitted, *FAILURES, *FAULTS, *Phase} <= named
