"""Browser tests of the sweep form and page."""

import pytest
from playwright.sync_api import expect

from tests.builders import NOW
from tests.e2e import test_team_pages
from tests.e2e.test_team_pages import LOCALES, check_page
from workers.common.wire.reports import Record

pytestmark = [pytest.mark.browser]
browser, site = test_team_pages.browser, test_team_pages.site


@pytest.mark.parametrize("locale", LOCALES)
def test_a_sweep_from_the_form_shows_its_first_rung(site, locale):
    job, page = site.bench.submit().json()["id"], site.open(site.bench.operator, "/sweeps", locale)
    page.locator("[name=job]").select_option(job)
    page.locator("[name=method]").select_option("halving")
    page.locator("[name=space]").fill("params.rate = log(1e-4, 0.01, 3)\nparams.kind = <b>x</b>, 中\nparams.n = 1..9")
    page.locator("button[value=true]").click()
    expect(page.locator("#planned")).to_contain_text('"params.rate":0.001')
    check_page(page, f"sweeps-{locale}")
    page.locator("button[value=false]").click()
    page.wait_for_url("**/sweeps/sweep-*")

    [sweep] = (stores := site.bench.lead()).sweeps.list_active()
    for run in stores.sweeps.list_runs(sweep["id"]):
        curve = [Record("metric", 1, step, "eval_loss", (9 - run["number"]) / step) for step in range(1, 6)]
        stores.bulk.keep(run["job"], [*curve, Record("rung", 1, 5, "", 9)], NOW)
    stores.sweeps.advance(sweep, stores.jobs.term, NOW)
    page.set_viewport_size({"width": 1280, "height": 900})
    page.reload()
    expect(page.locator("#trials tbody td:first-child")).to_have_text([*"543210"])
    expect(page.locator(".chart").first.locator(".js-line")).to_have_count(6)
    expect(page.locator(".chart").last).to_contain_text("<b>x</b>")
    expect(page.locator("#warnings")).to_contain_text("1..9")
    page.locator("button[value=pause]").click()
    expect(page.locator("#title .PAUSED")).to_be_visible()
    check_page(page, f"sweep-{locale}")
