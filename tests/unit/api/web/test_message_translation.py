"""Chinese translation of service messages in the web UI, tested in Chromium."""

import json
from collections.abc import Iterator
from typing import Any

import pytest
from playwright.sync_api import Page, Route

from service.settings import ROOT
from tests.support.api.bench import Bench
from tests.support.e2e.served import chromium
from workers.common.messages.reason import MESSAGES, Reason, in_ranks, parts_of

pytestmark = pytest.mark.browser
HTML = """<!doctype html><html lang="zh"><body data-role="user">
<script id="words" type="application/json">{}</script><script type="module">
import { translateMessage, translateProblem } from "/static/messages.js";
Object.assign(window, { translateMessage, translateProblem });</script></html>"""


def answer(route: Route) -> None:
    match route.request.url.removeprefix("http://muster"):
        case path if path.startswith("/static/"):
            route.fulfill(path=ROOT / f"api/web{path}", content_type="text/javascript")
        case "/v1/sentences":
            route.fulfill(json={kind: list(texts) for kind, texts in MESSAGES.items()})
        case _:
            route.fulfill(body=HTML, content_type="text/html; charset=utf-8")


@pytest.fixture(scope="module")
def page() -> Iterator[Page]:
    with chromium() as browser:
        made = browser.new_page()
        made.route("**/*", answer)
        made.goto("http://muster/")
        made.wait_for_function("() => window.translateMessage !== undefined")
        yield made


def translate(page: Page, text: str, parts: dict[str, Any] | None = None) -> str:
    stored = json.loads(json.dumps(parts if parts is not None else parts_of(text)))  # as it comes from a database
    return str(page.evaluate("([text, parts]) => translateMessage(text, parts)", [str(text), stored]))


def test_nested_message_is_translated(page: Page) -> None:
    why = Reason.all([Reason.of("without", ranks="1", why="RANK_CRASH"), Reason.of("more", ranks=in_ranks(1))])
    assert why == "without rank 1: RANK_CRASH; adding 1 rank"
    reason = Reason.of("go_on", count=2, step=8, why=why)
    assert translate(page, reason) == "2 个 rank 从第 8 步继续训练（不含 rank 1：rank 崩溃；增加 1 个 rank）"


def test_user_text_and_old_messages_are_not_translated(page: Page) -> None:
    assert translate(page, "ValueError: {bad}") == "ValueError: {bad}"
    assert translate(page, "old words", {"kind": "of another release", "values": {}}) == "old words"


def test_constant_messages_of_earlier_releases_are_translated(page: Page) -> None:
    assert [translate(page, text) for text in ("all steps are done", "NODE_LOST")] == ["所有步均已完成", "节点丢失"]


def test_user_names_that_equal_messages_are_not_translated(page: Page) -> None:
    holds = Reason.of("holds", name="save", job="idle", ranks=in_ranks(2))
    assert translate(page, holds) == "save（idle）占用 2 个 rank"
    assert translate(page, Reason.of("closed_node", node="storage", why="draining")) == "storage（正在腾空）"


def test_api_errors_are_translated_by_code(page: Page, bench: Bench) -> None:
    def show(body: dict[str, Any]) -> str:
        return str(page.evaluate("(body) => translateProblem(body).message", body))

    assert show(bench.user.get("/v1/jobs/save").json() | {"detail": "reworded"}) == "没有作业 save"
    body = bench.submit(steps=0, layout="fast").json()
    assert set(show(body).split("；")) == {"steps：必须大于 0", "layout：必须是 auto，或形如 {tensor: 2} 的映射"}
    assert show({"detail": "from a proxy"}) == "from a proxy"
