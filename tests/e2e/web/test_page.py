"""Browser tests of the web UI on a real cluster: submit, monitor, kill a rank, rescale and finish a job."""

import json
import os
import re
import shutil
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Page, Route, expect

from service.settings import read_token
from tests.support.e2e.jobs import held, wait_step
from tests.support.e2e.served import assert_accessible, choose_action, chromium, save_screenshot
from tests.support.eventually import eventually
from tests.support.service_fixture import TINY, Muster

pytestmark = [pytest.mark.ray, pytest.mark.mindspore, pytest.mark.browser]
LIMIT = 60_000
REDRAW_LESS = """() => {
  const schedule = window.setTimeout;
  window.setTimeout = (act, delay, ...rest) => schedule(act, delay === 2000 ? 8000 : delay, ...rest);
}"""
"""Until its next load, the job page redraws its charts every eight seconds instead of every two."""


@pytest.fixture(scope="module")
def page(muster: Muster) -> Iterator[Page]:
    """A page signed in through a one-time link."""
    with chromium() as browser:
        made = browser.new_context(
            viewport={"width": 1280, "height": 900}, color_scheme="light", locale="en", reduced_motion="reduce"
        ).new_page()
        errors: list[str] = []
        made.on("pageerror", lambda error: errors.append(str(error)))
        made.set_default_timeout(LIMIT)
        made.goto(muster.client.link())
        made.wait_for_url(str(muster.client._http.base_url.join("/")))  # the login link redirects here
        yield made
    assert errors == []


def test_job_lifecycle_from_the_submission_form(muster: Muster, page: Page, tmp_path: Path) -> None:
    code = tmp_path / "mine"
    shutil.copytree(TINY, code, ignore=shutil.ignore_patterns("__pycache__"))
    page.locator("#new-menu summary").click()
    page.get_by_role("link", name="Job from your code").click()
    page.locator("#folder").set_input_files(code)
    name = page.get_by_label("Name", exact=True)
    expect(name).to_have_value("tiny")  # from the folder's job.yaml
    name.fill("from-the-page")
    name.blur()
    page.get_by_role("tab", name="YAML").click()
    text = page.locator("#text")
    expect(text).to_have_value(re.compile("from-the-page"))  # until then, the editor shows the original file
    text.fill(text.input_value().replace("epochs: 10", "epochs: 60") + f"params: {json.dumps(held(tmp_path))}\n")
    page.get_by_role("button", name="Validate").click()
    expect(page.locator("#answer")).to_contain_text("can be submitted")
    assert_accessible(page, "submit")
    page.get_by_role("button", name="Submit").click()
    expect(page.locator("#name")).to_contain_text("from-the-page")
    expect(page.locator("#name")).to_contain_text("running", timeout=3 * LIMIT)
    job = page.locator("#job").get_attribute("data-job")
    assert job is not None
    wait_step(muster, job, 1)
    os.kill(muster.client.rows(job, "ranks")[1]["pid"], signal.SIGKILL)
    expect(page.locator("#events")).to_contain_text("RANK_CRASH")
    expect(page.locator("#marks")).to_contain_text("Ranks: 2 → 1")
    expect(page.locator("#story")).to_contain_text("1 fault · 0 rescales · 0 steps repeated")
    expect(page.locator("#id")).to_have_text(job)
    page.get_by_role("button", name="Scale").click()
    page.locator("dialog input[type=number]").fill("3")
    page.get_by_role("button", name="Confirm").click()
    expect(page.locator("#facts")).to_contain_text("target: 3", timeout=3_000)
    page.evaluate(REDRAW_LESS)
    expect(page.locator("#ranks tbody tr")).to_have_count(3, timeout=3 * LIMIT)
    expect(page.locator("#timeline svg")).to_be_visible()
    expect(page.locator(".chart .plotly").first).to_be_visible()
    start_short_drill(page)
    expect(page.locator("#drills tbody tr").first).to_be_visible(timeout=LIMIT)
    assert_accessible(page, "job-running")
    eventually(lambda: muster.client.drills(job)[0]["ended"], 120)
    (tmp_path / "held").unlink()
    expect(page.locator("#name")).to_contain_text("succeeded", timeout=5 * LIMIT)
    expect(page.locator("#facts")).to_contain_text("Weights hash")
    expect(page.locator("#facts")).to_contain_text("60 / 60")
    expect(page.locator("#drills")).to_contain_text("passed")
    expect(page.locator("#story")).to_contain_text("each sample used exactly once per epoch")
    with page.expect_download() as saved:
        page.locator("#actions").get_by_role("link", name="Download weights").click()
    assert saved.value.suggested_filename == f"from-the-page-{job}.safetensors"
    check_late_baseline(page, job)
    check_chart_options(page, job)
    compare_with_another(muster, page, job)


def start_short_drill(page: Page) -> None:
    """Inject only the first fault that the page requests, because each costs a rank's startup."""

    def shorten(route: Route) -> None:
        assert route.request.post_data_json == {"faults": ["kill", "stop", "drain"], "twin": False}
        route.continue_(post_data=json.dumps({"faults": ["kill"], "twin": False}))

    page.route("**/drill", shorten, times=1)
    choose_action(page, "Fault drill")
    page.get_by_role("button", name="Confirm").click()


def check_late_baseline(page: Page, job: str) -> None:
    """The page keeps polling after the job ends, until the baseline run has been compared."""
    answers = iter([None, None, None])

    def answer(route: Route) -> None:
        drill = {
            "twin": job,
            "equals_twin": next(answers, True),
            "each_sample_once": True,
            "holds": True,
            "strikes": [],
        }
        route.fulfill(json={"items": [drill]})

    page.route("**/drills", answer)
    page.reload()
    expect(page.locator("#story")).to_contain_text("baseline comparison pending")
    expect(page.locator("#story")).to_contain_text("weights match the baseline run")
    page.unroute("**/drills")


def check_chart_options(page: Page, job: str) -> None:
    """Chart options take effect and persist in the URL."""
    loss = page.locator(".chart").first
    page.get_by_label("Log scale").check()
    page.get_by_label("Time axis").check()
    expect(loss).to_contain_text("Time (")
    page.get_by_label("Smoothing").fill("0.6")
    page.reload()
    expect(loss).to_contain_text("Time (")
    assert page.url.endswith(f"/jobs/{job}#x=time&log&smooth=0.6")
    assert loss.evaluate("chart => chart.layout.yaxis.type") == "log"
    marks = "chart => chart.data.flatMap(({ text }) => text ?? []).join().replaceAll('<br>', '')"
    eventually(lambda: "Ranks: 2 → 1" in loss.evaluate(marks))  # the markers load with the events, after the curve
    assert_accessible(page, "job-done")
    page.set_viewport_size({"width": 390, "height": 800})
    page.emulate_media(color_scheme="dark")
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth"), "horizontal overflow"
    assert_accessible(page, "job-done-dark-390")


def compare_with_another(muster: Muster, page: Page, job: str) -> None:
    """Only fields that differ get a column."""
    other = muster.client.clone(job, {"seed": 4})["id"]
    muster.client.cancel(other)
    page.goto(str(muster.client._http.base_url))
    for one in (job, other):
        page.locator(f"input[value='{one}']").check()
    page.get_by_role("link", name="Compare 2 jobs").click()
    expect(page.locator("#compared tbody tr")).to_have_count(2)
    titles = page.locator("#compared th").all_inner_texts()
    assert (titles[2], titles[titles.index("Weights hash") + 1]) == ("Loss", "seed")
    expect(page.locator(".chart .plotly").first).to_be_visible()
    assert_accessible(page, "compare")


def test_not_found_pages_do_not_poll(muster: Muster, page: Page) -> None:
    asked: list[str] = []
    page.on("request", lambda request: asked.append(request.url))
    base = str(muster.client._http.base_url).rstrip("/")
    page.goto(f"{base}/jobs/nothere")
    expect(page.locator("h1")).to_have_text("Job not found")
    before = len(asked)
    page.wait_for_timeout(1500)  # a polling page sends one request per second
    assert len(asked) == before
    page.goto(f"{base}/nowhere")
    expect(page.locator("h1")).to_have_text("Page not found")


@pytest.mark.sample(1)
@pytest.mark.parametrize("width", [1280, 390], ids=["wide", "phone"])
@pytest.mark.parametrize("theme", ["light", "dark"])
def test_the_lists_fit_and_are_accessible(muster: Muster, page: Page, width: int, theme: str) -> None:
    if not muster.client.jobs():
        muster.client.cancel(muster.submit(resources={"cpu": 64}))
    base = str(muster.client._http.base_url).rstrip("/")
    page.set_viewport_size({"width": width, "height": 800})
    page.emulate_media(color_scheme="dark" if theme == "dark" else "light")
    for name, path, words in (("jobs", "/", "#jobs tbody tr"), ("cluster", "/cluster", "#nodes section")):
        page.goto(base + path)
        expect(page.locator(words).first).to_be_visible()
        assert page.evaluate("document.documentElement.scrollWidth <= innerWidth"), "horizontal overflow"
        assert_accessible(page, f"{name}-{theme}-{width}")


def test_web_ui_is_translated_to_chinese(muster: Muster, page: Page) -> None:
    page.goto(str(muster.client._http.base_url))
    page.locator("#language").click()
    expect(page.locator("h1")).to_have_text("作业")
    expect(page.locator("#language")).to_be_enabled()
    save_screenshot(page, "jobs-zh")
    delayed: list[Route] = []
    page.route("**/static/muster.js", lambda route: delayed.append(route), times=1)
    with page.expect_request("**/static/muster.js"):
        page.locator("#language").click()
    expect(page.locator("h1")).to_have_text("Jobs")
    expect(page.locator("#language")).to_be_disabled()  # until its script has run
    eventually(lambda: page.title() and delayed)  # Playwright runs handlers only during its calls
    delayed[0].continue_()
    expect(page.locator("#language")).to_be_enabled()


def test_token_login_opens_the_web_ui(muster: Muster, page: Page) -> None:
    """The browser sends the form with the Origin of the login page."""
    page.goto("about:blank")  # an open page would redirect to the login page on its next rejected request
    page.context.clear_cookies()
    page.goto(str(muster.client._http.base_url))
    page.locator("#token").fill(read_token(muster.home, "user"))
    page.locator("form button").click()
    expect(page.locator("h1")).to_have_text("Jobs")
    page.get_by_role("button", name="Sign out").click()
    expect(page.locator("#token")).to_be_visible()


STORY = """async ([job, drills]) => {
  const { summarizeHistory } = await import("/static/history.js");
  return summarizeHistory(job, drills).map(({ text }) => text).slice(3);
}"""


@pytest.mark.parametrize(
    ("drills", "claim"),
    [
        ([], []),  # unverified results are not reported
        ([{"twin": None, "each_sample_once": True}], ["each sample used exactly once per epoch"]),
        (
            [{"twin": "t1", "equals_twin": None, "each_sample_once": True}],
            ["baseline comparison pending"],
        ),
        ([{"twin": "t1", "equals_twin": True}], ["weights match the baseline run"]),
        (
            [{"twin": "t1", "equals_twin": True}, {"twin": "t2", "equals_twin": False}],
            ["WEIGHTS DIFFER from the baseline run"],
        ),
    ],
)
def test_the_summary_reports_only_verified_results(
    page: Page, drills: list[dict[str, object]], claim: list[str]
) -> None:
    job = {"step": 9, "faults": 1, "rescales": 2, "steps_redone": 0}
    assert page.evaluate(STORY, [job, drills]) == claim


PURE = """async () => {
  const { stepClock, findUserFrame, smooth } = await import("/static/history.js");
  const { formatDuration } = await import("/static/muster.js");
  const at = (second) => new Date(1e12 + 1000 * second).toISOString();
  const clock = stepClock([
    { live_at: at(0), ended_at: at(10), from_step: 0, ended_step: 100 },
    { live_at: at(70), ended_at: null, from_step: 100, ended_step: null },
  ], { step: 200, as_of: at(80) });
  const frame = (file, code) => `  File "${file}", line 6, in f\n    ${code}\n`;
  const text = `Traceback\n${frame("/x/workers/program.py", "function()")}`
    + `${frame("/s/j1/code-0a1b/my/net.py", "float(value)")}`
    + `ValueError: bad\n\nTraceback\n${frame("/x/workers/rank/rank_main.py", "run()")}ProgramError: build raised`;
  return {
    clock: [0, 50, 100, 150, 200].map(clock),
    smooth: smooth([4, null, 4, 0], 0.5).map((value) => value && value.toFixed(2)),
    own: findUserFrame(text), lasts: [5, 89, 600, 12000, 200000].map(formatDuration),
  };
}"""


def test_time_formats_and_moving_averages(page: Page) -> None:
    assert page.evaluate(PURE) == {
        "clock": [0, 5, 10, 75, 80],  # with a one-minute pause in between
        "smooth": ["4.00", None, "4.00", "1.71"],
        "own": {"file": "my/net.py", "line": "6", "code": "float(value)"},
        "lasts": ["5 sec", "89 sec", "10 min", "3 hr 20 min", "2 days 7 hr"],
    }
