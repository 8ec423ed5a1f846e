"""The cluster page's node autoscaling card, in both languages."""

import pytest
from playwright.sync_api import expect

from service.control.state.workers import WorkerBounds
from tests.support.e2e.served import assert_accessible, chromium, enter, served
from tests.unit.api.rest.routes.test_autoscaling import enable_autoscaling

pytestmark = [pytest.mark.browser, pytest.mark.slow]
TEXTS = {
    "en": ("Minimum workers", "Maximum workers", "Save", "keeps 2 to 2 workers", "failed to start"),
    "zh-CN": ("最少工作节点数", "最多工作节点数", "保存", "保持 2 至 2 个", "未能启动"),
}


@pytest.mark.sample(1)
@pytest.mark.parametrize("locale", TEXTS)
def test_an_operator_sets_the_bounds_and_a_user_only_sees_them(tmp_path, locale):
    with served(tmp_path) as (bench, url), chromium() as browser:
        enable_autoscaling(bench)
        least, most, save, bounds, problem = TEXTS[locale]
        page = enter(browser.new_page(locale=locale), bench.operator, url)
        page.goto(f"{url}/cluster")
        expect(page.locator("#workers tr[data-key=cpu] .number")).to_have_text(["3", "1", "0"])
        expect(page.locator("#workers-problem")).to_contain_text(problem)
        expect(page.locator("#instances tr[data-key=i-0b]")).to_contain_text("12")
        page.get_by_label(least).fill("3")
        page.get_by_label(most).fill("2")
        expect(page.locator("#min-workers:invalid")).to_be_visible()
        page.get_by_label(least).fill("2")
        page.get_by_role("button", name=save).click()
        page.locator("#ask button[value=yes]").click()  # three workers are ready
        expect(page.locator("#workers-bounds")).to_contain_text(bounds)
        assert bench.backend.autoscaling.load_bounds() == WorkerBounds(2, 2)
        assert_accessible(page, f"autoscaling-{locale}")
        enter(page, bench.user, url).reload()
        expect(page.locator("#workers-bounds")).to_contain_text(bounds)
        expect(page.locator("#bounds")).to_have_count(0)
