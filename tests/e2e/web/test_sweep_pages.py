"""Browser tests of the sweep form and page."""

import pytest
from playwright.sync_api import expect

from service.admission.sweeps import SweepSpec
from service.control.sweep import MIN_WAIT_FOR_NODES
from tests.e2e.web import test_team_pages
from tests.e2e.web.test_team_pages import LOCALES, check_page
from tests.support.builders import NOW
from tests.support.eventually import eventually
from tests.unit.api.rest.routes.test_sweeps import post
from workers.common.wire.reports import Record

pytestmark = [pytest.mark.browser]
tabs = test_team_pages.tabs
site = test_team_pages.site


@pytest.mark.parametrize("locale", LOCALES)
def test_a_sweep_from_the_form_shows_its_first_rung(site, locale):
    job = site.bench.submit().json()["id"]
    page = site.open(site.bench.operator, "/sweeps", locale)
    page.locator("[name=job]").select_option(job)
    page.locator("[name=method]").select_option("halving")
    names = page.locator("#new-sweep [name]").evaluate_all("(inputs) => inputs.map((input) => input.name)")
    assert set(names) >= SweepSpec.model_fields.keys()
    metric = page.locator("[name=metric]")
    expect(metric).to_be_empty()  # the default depends on the job's objective
    for space, problem in (("seed = 1\nseed = 2", "seed"), ("seed = 1, 2", "eval_accuracy")):  # it needs a mode
        page.locator("[name=space]").fill(space)
        metric.fill("eval_accuracy")
        metric.press("Enter")
        expect(page.locator("#notice")).to_contain_text(problem)
    metric.clear()
    page.locator("[name=team]").select_option("nlp")
    for name, value in {"name": "renamed", "seed": 2**53 + 1, "rungs": 3}.items():
        page.locator(f"#new-sweep [name={name}]").fill(str(value))
    page.locator("[name=space]").fill("params.rate = log(1e-4, 0.01, 3)\nparams.kind = <b>x</b>, 中\nparams.n = 1..9")
    page.locator("button[value=true]").click()
    expect(page.locator("#planned")).to_contain_text('"params.rate":0.001')
    check_page(page, f"sweeps-{locale}")
    page.locator("button[value=false]").click()
    page.wait_for_url("**/sweeps/sweep-*")

    [sweep] = (stores := site.bench.lead()).sweeps.list_active()
    created = site.bench.operator.get(f"/v1/sweeps/{sweep['id']}").json()
    assert (created["name"], created["team"], created["options"]["seed"]) == ("renamed", "nlp", 2**53 + 1)
    for run in stores.sweeps.list_runs(sweep["id"]):
        curve = [Record("metric", 1, step, "eval_loss", (9 - run["number"]) / step) for step in range(1, 6)]
        stores.bulk.keep(run["job"], [*curve, Record("rung", 1, 5, "", 9)], NOW)
    stores.sweeps.advance(sweep, stores.jobs.term, NOW)
    page.set_viewport_size({"width": 1280, "height": 900})
    page.reload()
    expect(page.locator("#trials tbody td:nth-child(2)")).to_have_text([*"543210"])
    expect(page.locator(".chart").first.locator(".js-line")).to_have_count(6)
    expect(page.locator(".chart").nth(1)).to_contain_text("<b>x</b>")
    expect(page.locator("#warnings")).to_contain_text("1..9")
    page.locator("button[value=pause]").click()
    expect(page.locator("#title .PAUSED")).to_be_visible()
    check_page(page, f"sweep-{locale}")


@pytest.mark.parametrize("locale", LOCALES)
def test_an_ended_sweep_shows_its_winner_its_failures_and_its_actions(site, locale):
    space = {"params.loss": [0.003, 0.2, 7, "nan"], "resources.cpu": [1, 64]}
    job = {"steps": 6, "ranks": {"initial": 1, "max": 1}}
    sweep = post(site.bench, job=job, space=space, method="halving", rungs=2, factor=3, metric="loss").json()["id"]
    site.run.now += MIN_WAIT_FOR_NODES
    eventually(lambda: site.reconcile() or site.bench.user.get(f"/v1/sweeps/{sweep}").json()["reason"], 20)
    winner, second, third = (
        each["jobs"][0] for each in site.bench.user.get(f"/v1/sweeps/{sweep}").json()["trials"][:3]
    )

    page = site.open(site.bench.operator, "/sweeps", locale)
    expect(page.locator("#sweeps tbody td")).to_contain_text(["100 %", "8", "0.0005", "user"])
    check_page(page, f"sweeps-ended-{locale}")
    page.set_viewport_size({"width": 1280, "height": 800})
    page.goto(f"{site.url}/sweeps/{sweep}")
    expect(page.locator("#winner dd")).to_have_text(["0.003", "1"])
    expect(page.locator("#space dd")).to_have_text(["0.003, 0.2, 7, nan", "1, 64"])
    expect(page.locator("#exports a").first).to_have_attribute("href", f"/v1/jobs/{winner}/weights")
    causes = page.locator("#trials tr:has(.FAILED) small")
    expect(causes.filter(has_text="64 CPUs" if locale == "en" else "64 个 CPU")).to_have_count(4)
    expect(causes.filter(has_text="nan")).to_have_count(1)
    expect(page.locator("#failures dt")).to_contain_text(["1, 3, 5, 7", "6"])
    expect(page.locator(".chart").first).to_contain_text("loss (log)" if locale == "en" else "loss（对数）")
    expect(page.locator("#compare")).to_have_attribute("href", f"/compare?job={winner}&job={second}&job={third}")
    page.locator("#trials input").nth(1).uncheck()
    expect(page.locator("#compare")).to_have_attribute("href", f"/compare?job={winner}&job={third}")
    check_page(page, f"sweep-ended-{locale}")
