"""Browser tests of the job table: columns, sorting, filters, paging and bulk actions."""

import json

import pytest
from playwright.sync_api import expect

from api.rest.routes.pages import WEB
from service.control.state.job import Event
from tests.e2e.web import test_team_pages
from tests.e2e.web.test_team_pages import LOCALES, MARKUP, check_page
from tests.support.api.bench import SPEC
from tests.support.api.ended_jobs import end, list_ids, submit
from tests.unit.api.rest.routes.test_elastic_scripts import PLAIN, start
from workers.common.messages.reason import Reason
from workers.common.spec.model import JobSpec

pytestmark = [pytest.mark.browser]
tabs = test_team_pages.tabs
site = test_team_pages.site
WORDS = {key: texts for path in (WEB / "words").glob("*.json") for key, texts in json.loads(path.read_bytes()).items()}
LONG = "qwen3-lora-rank-16-warmup-cosine"


@pytest.mark.parametrize("locale", LOCALES)
def test_the_view_is_in_the_url_and_bulk_actions_report_refusals(site, locale):
    def press(*keys):
        for key in keys:
            page.get_by_role("button", name=WORDS[key][locale != "en"], exact=True).click()

    def enter(selector, text):
        page.locator(selector).fill(text)
        page.locator(selector).press("Enter")

    bench = site.bench
    for name, loss, owner in ((LONG, 2, site.alice), ("diverged", "nan", site.alice), ("bobs", 10, site.bob)):
        job = submit(bench, by=owner, name=name, params={"lr": len(name) / 1000}, labels={"实验": MARKUP})
        end(bench, job, metrics={"loss": loss})
    waiting = submit(bench, by=site.alice, name="new")
    page = site.open(site.alice, "/", locale)
    names = page.locator("#jobs .who a")
    outcome = page.locator("#outcome")
    for order in ([LONG, "bobs"], ["bobs", LONG]):
        page.locator("#jobs th button", has_text="Loss" if locale == "en" else "损失").click()
        expect(names).to_have_text([*order, "diverged", "new"])
    assert names.nth(1).bounding_box()["height"] == names.first.bounding_box()["height"]
    page.locator("#picker summary").click()
    page.get_by_role("button", name="params.lr").click()
    enter("#label", f"实验={MARKUP}")
    page.locator("#owner").fill("alice")
    page.reload()
    expect(page.locator("#jobs .value")).to_have_text(["2", "0.032", "nan", "0.008"])
    expect(page.locator("#owner")).to_have_value("alice")
    page.locator("#owner").fill("")
    page.locator("#labels button").click()
    expect(names).to_have_count(4)

    page.locator("#select-page").check()
    press("table_add_label")
    enter("#ask-input input", "keep")
    expect(page.locator("#jobs button[value=keep]")).to_have_count(3)
    expect(outcome.locator(".bad")).to_contain_text(["bobs"])
    press("table_note")
    enter("#ask-input input", MARKUP)
    expect(page.locator("#jobs .who .why")).to_have_text([MARKUP] * 3)
    page.locator("#picker summary").click()
    check_page(page, f"job-table-{locale}")
    press("table_remove_label", "yes")
    expect(page.locator("#jobs button[value=keep]")).to_have_count(0)
    press("delete", "no", "pause", "yes", "resume", "table_cancel", "yes")
    assert len(list_ids(bench)) == 4
    press("delete", "yes")
    expect(names).to_have_text(["bobs", "new"])
    events = site.alice.get(f"/v1/jobs/{waiting}/events").json()["items"]
    assert [event["kind"] for event in events] == ["SUBMITTED", "PAUSE", "RESUME", "CANCEL"]
    page.goto(f"{site.url}/jobs/{waiting}")
    expect(page.locator("#ownership")).to_contain_text(MARKUP)


def test_pages_keep_the_order_and_the_selection(site):
    for seed in range(52):
        spec = JobSpec.model_validate(SPEC | {"bundle": "0" * 64, "seed": seed})
        site.bench.backend.requests.submit(f"j{seed}", spec, site.bench.now)
    page = site.open(site.bench.user, "/?sort=-spec.seed&column=spec.seed")
    page.locator("input[value=j51]").check()
    page.locator("#next").click()
    expect(page.locator("#jobs .value")).to_have_text(["1", "0"])
    page.locator("#select-page").check()
    page.locator("#previous").click()
    expect(page.locator("input[value=j51]")).to_be_checked()
    expect(page.locator("#compare")).to_have_attribute("href", "/compare?job=j51&job=j1&job=j0")
    page.goto(f"{site.url}/?column=loss")
    expect(page.locator("#notice")).to_contain_text("metrics.NAME")
    page.locator("#reset").click()
    expect(page.locator("#jobs tbody tr")).to_have_count(50)


def test_the_bulk_pause_dialog_says_which_steps_a_script_loses(tabs, tmp_path):
    with tabs.serve(tmp_path) as (bench, url):
        rerun = Event("RERUN", Reason.of("heard_resume_left_alone", why=Reason.of("heard_resume_sink")))
        job = start(bench, PLAIN, rerun)
        page = tabs.open(bench.operator, url)
        page.goto(url)
        page.locator(f"input[value={job}]").check()
        page.get_by_role("button", name="Pause", exact=True).click()
        expect(page.locator("#ask-text")).to_contain_text("steps 1 to 5 are lost")
