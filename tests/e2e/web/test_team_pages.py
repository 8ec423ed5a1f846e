"""Browser tests of the queue, usage and account pages, and of team permissions, without Ray."""

import csv
import re
from contextlib import contextmanager
from datetime import timedelta
from random import Random

import pytest
from playwright.sync_api import expect

from tests.control_plane.run import Run
from tests.e2e.web.test_form import field, folder, press
from tests.support.api.ended_jobs import end, submit
from tests.support.e2e import served
from tests.support.e2e.served import assert_accessible, choose_action, save_screenshot
from tests.support.fakes.world import World

pytestmark = [pytest.mark.browser]
tabs = served.tabs
MARKUP = "<b>模型&amp;<img src=x>"
ENDLESS = {"steps": 1_000_000, "checkpoint": {"every_steps": 0, "every_seconds": 0}}
TWO = {"initial": 2, "min": 2, "max": 2}
LOCALES = ["en", pytest.param("zh-CN", marks=pytest.mark.endurance)]


class Site:
    """An API with two teams, and the real reconciler on a fake node with two CPUs."""

    def __init__(self, tabs, bench, url, path):
        self.tabs = tabs
        self.bench = bench
        self.url = url
        self.errors = []
        self.alice = bench.member("alice", "vision")
        self.bob = bench.member("bob", "vision")
        self.carol = bench.member("carol", "nlp")
        bench.member("carol", "vision", "admin")
        self.run = Run(path, Random(1), now=bench.now)
        self.run.world = World(self.run.world.storage, self.run.random, {"a": 2.0})

    def reconcile(self, turns=12):
        for _ in range(turns):
            self.run.world.advance()
            self.bench.now = self.run.now + timedelta(seconds=0.6)
            self.run.now = self.bench.now
            self.run.turn()

    def open(self, client, path, locale="en"):
        page = self.tabs.open(client, self.url, locale)
        page.on("pageerror", lambda error: self.errors.append(str(error)))
        page.goto(self.url + path)
        return page


@pytest.fixture
def site(tabs, tmp_path):
    with open_site(tabs, tmp_path) as made:
        yield made


@contextmanager
def open_site(tabs, path):
    with tabs.serve(path) as (bench, url):
        made = Site(tabs, bench, url, path)
        yield made
        if made.run.controller is not None:
            made.run.controller.close()
        made.run.engine.dispose()
    assert made.errors == []


def check_page(page, name):
    """Check accessibility, escaping and the phone layout."""
    assert_accessible(page, name)
    assert page.locator("main img").count() == 0
    assert not re.search("undefined|NaN|null", page.locator("main").inner_text())
    page.set_viewport_size({"width": 375, "height": 700})
    for chart in page.locator(".chart:visible").all():  # Plotly resizes asynchronously
        expect(chart.locator(".main-svg").first).to_have_attribute("width", re.compile(r"^3\d\d\b"))
    save_screenshot(page, f"{name}-phone")
    assert page.evaluate("document.documentElement.scrollWidth") <= 375


@pytest.mark.parametrize("locale", LOCALES)
def test_the_queue_shows_what_the_reconciler_published(site, locale):
    bench = site.bench

    def pick(english, chinese):
        return english if locale == "en" else chinese

    bench.operator.patch("/v1/teams/vision", json={"quota": {"cpu": 1}, "limits": {"cpu": 2}}).raise_for_status()
    first = submit(bench, by=site.alice, ranks=TWO, max_runtime=3600, **ENDLESS)
    site.reconcile()
    submit(bench, by=site.bob, name=MARKUP, ranks=TWO, priority="low", **ENDLESS)
    submit(bench, by=site.carol, team="nlp", name="hidden", resources={"cpu": 64})
    site.reconcile()
    page = site.open(site.alice, "/queue", locale)
    row = page.locator("#queue tbody tr")
    expect(row.locator("td")).to_contain_text([MARKUP, "bob", "vision", pick("low", "低")])
    expect(row.locator(".hold")).to_contain_text(pick("team vision is limited to", "团队 vision 的用量上限"))
    expect(row.locator(".hold b")).to_have_text(pick("Team limit", "达到团队上限"))
    expect(page.locator("#others")).to_contain_text("1")
    expect(page.locator("#teams td")).to_have_text(["vision", "CPU 1", "CPU 2", "CPU 2", "CPU 1", "1", "1"])
    check_page(page, f"queue-{locale}")
    site.alice.post(f"/v1/jobs/{first}/cancel").raise_for_status()
    site.reconcile()
    expect(page.locator("#queue-empty")).to_be_visible()


@pytest.mark.parametrize("locale", LOCALES)
def test_usage_is_grouped_filtered_and_downloaded(site, locale):
    submit(site.bench, by=site.alice, name=MARKUP, ranks=TWO, **ENDLESS)
    site.reconcile(4)
    site.bench.now += timedelta(hours=3)
    page = site.open(site.carol, "/usage", locale)
    cells = page.locator("#usage tbody tr").first.locator("td")
    expect(cells).to_have_text(["vision", "alice", "0.00", "0.00", "6.00", "0.00"])
    expect(page.locator(".legend span")).to_have_text(["vision"])
    page.locator("#by").select_option("job")
    expect(cells.nth(2)).to_contain_text(MARKUP)
    expect(page.locator("#storage")).to_contain_text("vision")
    with page.expect_download() as download:
        page.locator("#csv").click()
    [row] = csv.DictReader(download.value.path().read_text(encoding="utf-8-sig").splitlines())
    assert (row["name"], round(float(row["cpu_hours"]), 2)) == (MARKUP, 6)
    page.locator("#period").select_option("custom")
    check_page(page, f"usage-{locale}")
    page.locator("#team").select_option("nlp")
    expect(page.locator("#usage-empty")).to_be_visible()
    page.locator("#since").fill("2020-02-02")
    page.locator("#until").fill("2020-02-01")
    expect(page.locator("#trouble")).to_be_visible()
    page.locator("#until").fill("2020-02-02")
    expect(page.locator("#trouble")).to_be_hidden()


@pytest.mark.parametrize("locale", LOCALES)
def test_a_token_is_shown_once_and_revoked(site, locale):
    page = site.open(site.carol, "/account", locale)
    expect(page.locator("#account")).to_have_text("carol")
    expect(page.locator("#identity")).to_contain_text("vision · " + ("admin" if locale == "en" else "管理员"))
    page.locator("#token-name").fill(MARKUP)
    page.locator("#create").click()
    row = page.locator("#tokens tr", has_text=MARKUP)
    expect(row).to_be_visible()
    token = page.locator("#secret").inner_text()
    assert site.bench.client(token).get("/v1/whoami").json()["name"] == "carol"
    check_page(page, f"account-{locale}")
    page.reload()
    row.get_by_role("button").click()
    assert token not in page.content()
    page.locator("dialog .strong").click()
    expect(row.locator(".revoked")).to_be_visible()
    assert site.bench.client(token).get("/v1/whoami").status_code == 401


@pytest.mark.endurance
def test_a_shared_token_has_no_token_form(site):
    page = site.open(site.bench.user, "/account")
    expect(page.locator("main")).to_contain_text("signed in with a shared token")
    expect(page.locator("#new-token")).to_have_count(0)


@pytest.mark.endurance
def test_only_the_owner_and_admins_change_and_delete_a_job(site):
    job = submit(site.bench, by=site.alice, name=MARKUP)
    member, admin = (site.open(client, f"/jobs/{job}") for client in (site.bob, site.carol))
    expect(member.locator("#actions > *")).to_have_text(["Edit and rerun"])
    choose_action(admin, "Change priority")
    admin.locator("dialog select").select_option("low")
    press(admin, "Confirm")
    expect(member.locator("#ownership b")).to_have_text(["alice", "vision", "low"])
    result = {"weights_sha256": "ab" * 32, "bitwise_reproducible": False}
    end(site.bench, job, "SUCCEEDED", result=result, steps_total=12)
    for page in (member, admin):
        page.reload()
        expect(page.locator("#facts")).to_contain_text("Not bitwise reproducible")
    expect(member.get_by_role("button", name="Delete", include_hidden=True)).to_have_count(0)
    choose_action(admin, "Delete")
    expect(admin.locator("dialog")).to_contain_text(MARKUP)
    press(admin, "Confirm")
    admin.wait_for_url(f"{site.url}/")
    expect(member.locator("#gone")).to_contain_text(f"{MARKUP} ({job}) was deleted")
    expect(member.locator("#notice")).to_be_hidden()


@pytest.mark.endurance
def test_a_suspension_and_a_timeout_are_not_shown_as_rank_failures(site):
    job = submit(site.bench, by=site.alice, name=MARKUP, ranks=TWO, priority="low", max_runtime=20, **ENDLESS)
    site.reconcile()
    other = submit(site.bench, by=site.carol, team="vision", ranks=TWO, **ENDLESS)
    site.reconcile(20)
    page = site.open(site.carol, "/")
    expect(page.locator("#jobs tr", has_text=MARKUP).locator("td")).to_contain_text(["suspended", "alicevision", "low"])
    save_screenshot(page, "jobs-teams")
    page.locator("#team").select_option("nlp")
    expect(page.locator("#empty")).to_contain_text("No jobs match")
    site.carol.post(f"/v1/jobs/{other}/cancel").raise_for_status()
    site.reconcile(60)
    assert site.alice.get(f"/v1/jobs/{job}").json()["failure"]["kind"] == "TIMEOUT"
    page.goto(f"{site.url}/jobs/{job}")
    expect(page.locator("#marks")).to_contain_text(re.compile("suspended at step .* Resumed after"))
    expect(page.locator("#timeline .left")).to_have_count(4)
    expect(page.locator("#timeline .lost")).to_have_count(0)
    save_screenshot(page, "job-timeout")


def read_submitted(page, site):
    page.wait_for_url(re.compile("/jobs/"))
    return site.carol.get(f"/v1/jobs/{page.url.rpartition('/')[2]}").json()


@pytest.mark.endurance
def test_the_forms_submit_to_the_selected_team(site, tmp_path):
    page = site.open(site.carol, "/")
    page.locator("#example select").select_option("nlp")
    press(page, "Train the example (digits)")
    assert read_submitted(page, site)["team"] == "nlp"
    choose_action(page, "Edit and rerun")
    expect(field(page, "team")).to_have_value("nlp")
    page.goto(f"{site.url}/finetune")
    page.get_by_label("Team").select_option("vision")
    (tmp_path / "chat.jsonl").write_text("{}\n")
    page.locator("#data").set_input_files(tmp_path / "chat.jsonl")
    page.route("**/v1/finetune?*", lambda route: route.abort())  # the model check is not under test
    with page.expect_request("**/v1/finetune?*") as sent:
        page.locator("#check").click()
    assert sent.value.post_data_json["team"] == "vision"


@pytest.mark.endurance
def test_the_form_sets_the_scheduling_fields(site, tmp_path):
    for name in ("A", "B"):
        site.carol.put(f"/v1/teams/vision/secrets/{name}", json={"value": "long enough"}).raise_for_status()
    page = site.open(site.carol, "/submit")
    field(page, "team").select_option("vision")
    yaml = "name: n\nprogram: program:build\nshard_batch: 8\nsteps: 3\nplacement: {labels: {zone: [a, b]}}\n"
    page.locator("#folder").set_input_files(folder(tmp_path / "mine", yaml))
    expect(page.get_by_label("zone", exact=True)).to_have_value("a, b")
    page.evaluate("document.querySelectorAll('details').forEach((part) => (part.open = true))")
    for name, value in {"priority": "low", "determinism": "relaxed", "compress.gradients": "1bit"}.items():
        field(page, name).select_option(value)
    typed = {"max_runtime": "2h", "secrets": "A，B", "placement.device_types": "Tesla V100, A100", "resources.gpu": "1"}
    for name, value in typed.items():
        field(page, name).fill(value)
    page.get_by_label("zone", exact=True).fill("a, 1")
    press(page, "Submit")
    spec = read_submitted(page, site)["spec"]
    assert (spec["team"], spec["priority"], spec["determinism"]) == ("vision", "low", "relaxed")
    assert (spec["max_runtime"], list(spec["secrets"]), spec["resources"]["gpu"]) == (7200, ["A", "B"], 1)
    assert spec["placement"] == {
        "device_types": ["Tesla V100", "A100"],
        "labels": {"zone": ["a", "1"]},
        "exclude_nodes": [],
    }
    assert spec["compress"]["gradients"] == "1bit"
