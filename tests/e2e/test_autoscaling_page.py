"""The cluster page's node autoscaling card, in both languages."""

import pytest
from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import expect

from service.control.state.workers import WorkerBounds
from tests.e2e.served import chromium, enter, served
from tests.unit.api.test_autoscaling import enable_autoscaling

pytestmark = [pytest.mark.browser, pytest.mark.slow]
TEXTS = {
    "en": ("Minimum workers", "Maximum workers", "Save", "keeps 2 to 2 workers", "failed to start"),
    "zh-CN": ("最少工作节点数", "最多工作节点数", "保存", "保持 2 至 2 个", "未能启动"),
}


def test_an_operator_sets_the_bounds_and_a_user_only_sees_them(tmp_path):
    with served(tmp_path) as (bench, url), chromium() as browser:
        enable_autoscaling(bench)
        for locale, (least, most, save, bounds, problem) in TEXTS.items():
            bench.backend.autoscaling.update_bounds(lambda _: WorkerBounds())
            page = enter(browser.new_page(locale=locale), bench.operator, url)
            page.goto(f"{url}/cluster")
            expect(page.locator("#workers tr[data-key=cpu] .number")).to_have_text(["3", "1", "0"])
            expect(page.locator("#workers-problem")).to_contain_text(problem)
            page.get_by_label(least).fill("3")
            page.get_by_label(most).fill("2")
            expect(page.locator("#min-workers:invalid")).to_be_visible()
            page.get_by_label(least).fill("2")
            page.get_by_role("button", name=save).click()
            page.locator("#ask button[value=yes]").click()  # three workers are ready
            expect(page.locator("#workers-bounds")).to_contain_text(bounds)
            assert bench.backend.autoscaling.load_bounds() == WorkerBounds(2, 2)
            if locale == "en":
                assert (found := Axe().run(page)).violations_count == 0, found.generate_report()
            page.close()
        page = enter(browser.new_page(locale="en"), bench.user, url)
        page.goto(f"{url}/cluster")
        expect(page.locator("#workers-bounds")).to_contain_text(TEXTS["en"][3])
        expect(page.locator("#bounds")).to_have_count(0)
