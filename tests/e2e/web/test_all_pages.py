"""Browser tests on a populated database: every page and view opens without an error, and shows its content."""

import re

import pytest
from playwright.sync_api import Error as PlaywrightError
from playwright.sync_api import expect

from api.rest.app import PAGE_ROUTERS
from tests.e2e.web import test_team_pages
from tests.e2e.web.populated import BRANCH_STEP, ODD_SOURCE, ROLLBACKS, SKIPPED_STEP, SPIKE, populate
from tests.e2e.web.test_team_pages import check_page, open_site
from tests.support.api.ended_jobs import end, submit
from tests.support.e2e.served import enter
from tests.support.eventually import eventually
from workers.common.messages.plurals import NOUNS

pytestmark = [pytest.mark.browser]
tabs = test_team_pages.tabs
ROUTES = [route.path for router in PAGE_ROUTERS for route in router.routes if "GET" in route.methods]
ROUTES.remove("/static/{name}")
ROUTES.append("/nowhere")
TRACK_REQUESTS = """{
  const send = window.fetch;
  let pending = 0, started = 0;
  window.fetch = async (url, options) => {
    if (url.includes("wait=10")) return send(url, options);  // a long poll
    pending += 1;
    started += 1;
    try {
      const response = await send(url, options);
      await response.clone().arrayBuffer();
      return response;
    } finally {
      pending -= 1;
    }
  };
  navigation.addEventListener("navigate", ({ destination }) => { pending += Number(!destination.sameDocument); });
  window.settle = async () => {
    for (let before = -1; pending || started !== before || document.readyState !== "complete";) {
      before = pending ? -1 : started;
      await new Promise((resolve) => setTimeout(resolve, 30));
    }
    const main = document.querySelector("main"), own = main?.cloneNode(true);
    own?.querySelectorAll("pre, code, textarea").forEach((part) => part.remove());
    const walker = own && document.createTreeWalker(own, NodeFilter.SHOW_TEXT), prose = [];
    while (walker?.nextNode()) prose.push(walker.currentNode.data);
    const banner = document.getElementById("notice")?.textContent ?? "";
    return { shown: main?.innerText ?? "", all: main?.textContent ?? "", prose: prose.join("|"), banner };
  };
}"""
"""`settle()` waits until no request is in flight or follows, and returns the page's texts.

`all` includes the folded text, and so does `prose`, which omits code and logs.
"""
RAW_NAMES = re.compile(r"\bmetrics\.[a-z]+\b|weights_sha256|gradient_norm|tokens_per_second")
RETIRED_NAMES = re.compile(r"shard_batch|\bshards\b")
WRONG_PLURAL = re.compile(rf"(?<![\w.,/-])1 (?:{NOUNS})\b|[a-z]\(s\)")
ENGLISH = re.compile(r"(?:\b[A-Za-z][a-z]*,? ){2,}[a-z]{2,}\b")
"""Three words in a row. Chinese text has single terms and names in English."""
NOT_PROSE = re.compile(r"`[^`]*`|\bmuster [a-z -]+|the loss is not finite")
"""Commands, and the text of a program's exception."""
LEAKED_VALUES = re.compile(r"\bundefined\b|(?:^|\t)(?:null|NaN)\b|\bNaN ?[%/]|\[object |Invalid Date", re.MULTILINE)
"""What JavaScript prints for a missing value. Help texts mention null and NaN, but not at the start of a cell."""
STALE_DATA = re.compile("No controller update|控制器已有")
"""The only expected banner: the reconciler stops once the database is populated."""
OPEN_SECTIONS = "all => all.forEach((section) => { section.open = section.checkVisibility(); })"
VIEW_BUTTONS = "#view input[type=checkbox], #group, [role=tab], #jobs th button, #phases button, #jobs .expand"


@pytest.fixture(scope="module")
def site(tabs, tmp_path_factory):
    with open_site(tabs, tmp_path_factory.mktemp("populated")) as made:
        made.content = populate(made)
        yield made


class Visitor:
    """An operator's browser tab, which records every exception, console error and failed request."""

    def __init__(self, site, locale):
        self.site = site
        self.locale = locale
        self.errors = []
        self.page = site.tabs.browser.new_page(
            locale=locale, viewport={"width": 1440, "height": 900}, reduced_motion="reduce"
        )
        self.page.add_init_script(TRACK_REQUESTS)
        self.page.on("pageerror", lambda error: self.errors.append(f"{error}\n{error.stack}"))
        self.page.on("console", self._record_message)
        enter(self.page, site.bench.operator, site.url)

    def _record_message(self, message):
        if message.type == "error" and not message.location["url"].endswith("/nowhere"):
            self.errors.append(f"{message.text} at {message.location['url']}")

    def open(self, path):
        self.page.goto(self.site.url + path)
        self.check()
        return self.page

    def settle(self):
        """Call `settle()`, again on the next page if a choice opens another URL."""
        while True:
            try:
                return self.page.evaluate("settle()")
            except PlaywrightError as error:
                if "navigation" not in error.message:
                    raise

    def check(self):
        texts = self.settle()
        errors = self.errors
        self.errors = []
        assert not errors, "\n".join([self.page.url, *errors])
        assert not texts["banner"] or STALE_DATA.match(texts["banner"]), self.page.url
        assert LEAKED_VALUES.findall(texts["shown"]) == [], self.page.url
        assert RETIRED_NAMES.findall(texts["all"]) == [], self.page.url
        assert RAW_NAMES.findall(texts["shown"]) == [], self.page.url
        wrong_words = WRONG_PLURAL if self.locale == "en" else ENGLISH
        assert wrong_words.findall(NOT_PROSE.sub("", texts["prose"])) == [], self.page.url

    def try_views(self):
        """Open every section, choose every option, and press every control that only changes the view."""
        self.page.locator("details").evaluate_all(OPEN_SECTIONS)
        self.check()
        for select in self.page.locator("main select:visible:enabled:not([name], #form *)").all():
            count, shown = select.evaluate("select => [select.length, select.selectedIndex]")
            for index in sorted({*range(count)} - {shown}, reverse=True):
                select.select_option(index=index, force=True)
                self.check()
        for index in reversed(range(self.page.locator(VIEW_BUTTONS).count())):
            self.page.locator(VIEW_BUTTONS).evaluate_all("(all, index) => all[index]?.click()", index)
            self.check()


@pytest.fixture(scope="module")
def visitors(site):
    return {locale: Visitor(site, locale) for locale in ("en", "zh-CN")}


@pytest.fixture
def visitor(visitors, request):
    """The tab in the test's `locale`. All tabs are left blank, so that no page polls during the other tests."""
    yield visitors[request.getfixturevalue("locale") if "locale" in request.fixturenames else "en"]
    for each in visitors.values():
        if each.page.url != "about:blank":
            each.page.goto("about:blank")
        each.page.set_viewport_size({"width": 1440, "height": 900})
        each.errors.clear()


def list_paths(route, content):
    """Return the URLs that show a route's content. All views are tried on the first."""
    jobs = content.jobs
    examples = {
        "/jobs/{job}": [f"/jobs/{job}" for job in jobs.values()],
        "/sweeps/{sweep}": [f"/sweeps/{sweep}" for sweep in content.sweeps.values()],
        "/compare": ["/compare?" + "&".join(f"job={jobs[name]}" for name in ("rolled_back", "diverged", "waiting"))],
        "/submit": ["/submit", f"/submit?from={jobs['diverged']}"],
        "/": ["/", "/?group="],
    }
    assert route in examples or "{" not in route, f"add example URLs for {route}"
    return examples.get(route, [route])


@pytest.mark.parametrize("route", [pytest.param(each, marks=pytest.mark.sample(1, group=each)) for each in ROUTES])
@pytest.mark.parametrize("locale", ["en", "zh-CN"])
def test_every_page_and_view_opens_without_an_error(site, visitors, visitor, route, locale):
    """Opens the page in both languages, and tries its views in `locale`."""
    for language, each in visitors.items():
        page = each.open(list_paths(route, site.content)[0])
        assert page.locator("html").get_attribute("lang") == language[:2]
        if language == locale:
            each.try_views()
        page.goto("about:blank")


@pytest.mark.sample(1)
@pytest.mark.parametrize("locale", ["en", "zh-CN"])
def test_jobs_and_sweeps_in_other_states_open_without_an_error(site, visitor, locale):
    for route in ROUTES:
        for path in list_paths(route, site.content)[1:]:
            visitor.open(path)


def test_a_bug_reaches_the_console_and_only_an_outage_is_called_one(visitor):
    page = visitor.page
    banner = visitor.page.locator("#notice")
    outages = {
        "API is unreachable": {"status": 502, "body": "<h1>Bad Gateway</h1>"},
        "HTTP 200": {"body": "<h1>Hi</h1>"},
    }
    for text, response in outages.items():
        page.route("**/v1/queue", lambda route, _, response=response: route.fulfill(**response))
        page.goto(f"{visitor.site.url}/queue")
        expect(banner).to_contain_text(text)
    page.route("**/v1/queue", lambda route: route.abort())
    page.reload()
    expect(banner).to_contain_text("API is unreachable")
    assert all(error.startswith("Failed to load resource") for error in visitor.errors)
    page.route("**/v1/queue", lambda route: route.fulfill(json={}))
    page.reload()
    expect(banner).to_contain_text("This page has a bug: TypeError")
    with pytest.raises(AssertionError, match=r"queue\.js"):
        visitor.check()
    page.unroute("**/v1/queue")
    expect(banner).to_be_hidden()


def test_the_usage_chart_has_numeric_dates(visitor):
    expect(visitor.open("/usage").locator(".xtick").first).to_have_text(re.compile(r"^\d\d-\d\d"))


def test_the_job_list_has_one_row_per_sweep(site, visitor):
    page = visitor.open("/?sort=metrics.loss")
    rows = page.locator("#jobs tbody tr")
    expect(rows).to_have_count(10)
    sweep = rows.filter(has_text="lr-search")
    expect(sweep.locator("td")).to_contain_text(["Show 6 jobs", "1 failed", "0.125trial 0", "6 / 6 ended", " sec"])
    expect(rows.filter(has_text="bert-finetune")).to_contain_text("1 hr 40 min")  # without its pause of an hour
    expect(rows.filter(has_text="bert-high-lr")).not_to_contain_text("%")
    expect(sweep.locator(".best")).to_have_text("Loss, best: 0.125")
    page.set_viewport_size({"width": 1360, "height": 900})
    assert page.locator("main > .scroll").evaluate("box => box.scrollWidth <= box.clientWidth")
    loss, progress = (sweep.locator(part).first.bounding_box() for part in (".value", "progress"))
    assert progress["x"] - loss["x"] - loss["width"] > 24, "the columns run together"
    page.locator("#select-page").check()
    expect(page.locator("#count")).to_have_text("8 selected")
    page.locator("#clear").click()
    check_page(page, "jobs-populated")
    sweep.get_by_role("button", name="Show 6 jobs").click()
    expect(page.locator("#jobs .trial")).to_have_count(6)
    expect(page.locator("#jobs .labels")).to_have_count(0)
    page.locator("#labels button").click()
    page.locator("#unfold").click()  # the page still has a phone's width
    page.get_by_label("Group sweeps").uncheck()
    expect(rows).to_have_count(17)
    page.reload()
    page.locator("#jobs tr", has_text="trial 0").first.locator("a").first.click()
    expect(page.locator("#ownership a")).to_have_attribute("href", f"/sweeps/{site.content.sweeps['finished']}")


def test_a_phone_shows_the_progress_of_several_jobs_at_once(visitor):
    visitor.page.set_viewport_size({"width": 390, "height": 844})
    page = visitor.open("/")
    expect(page.locator("#jobs progress").nth(3)).to_be_in_viewport(ratio=1)
    expect(page.locator("#owner")).to_be_hidden()
    page.get_by_role("button", name="Filter and sort").click()
    expect(page.locator("#owner")).to_be_visible()
    assert page.locator("html, main > .scroll").evaluate_all(
        "all => all.every((box) => box.scrollWidth <= box.clientWidth)"
    )


LIVE_VERDICTS = {
    "passed": ["passed_graph", "updates_agree"],
    "warned": ["passed_graph", "shared_samples"],
    "partial": ["passed_blocks", "part_block"],
    "skipped": ["skipped"],
}
"""The codes in a running job's verdict, which has no `outcome` yet."""
SUMMARIZE_VERDICT = """async (parts) => {
  const { summarizeVerdicts } = await import("/static/job_summary.js");
  return summarizeVerdicts([{ text_parts: parts }]);
}"""


def test_the_job_page_shades_discarded_steps_and_explains_its_markers(site, visitor):
    page = visitor.open(f"/jobs/{site.content.jobs['rolled_back']}")
    titles = ["Loss", "Validation loss", "accuracy (validation)", "Gradient norm"]
    expect(page.locator(".metrics span")).to_have_text(titles)
    expect(page.locator("#charts h2")).to_have_text([titles[0], *titles[2:], "Throughput (steps/s)"])
    expect(page.locator("#charts .legend span")).to_have_text(["Training", "Validation"])
    expect(page.locator("#facts")).to_contain_text("Samples")
    expect(page.locator("#hyperparameters div")).to_contain_text(["learning_rate0.0003", "<b>模型</b>", "steps300"])
    expect(page.locator("#story")).to_contain_text("65 steps discarded")
    expect(page.locator("#facts")).to_contain_text("Goodput78.3 %")
    verdict = page.locator("#conformance p")
    expect(verdict).to_be_hidden()
    page.get_by_text("Matches plain MindSpore").click()
    expect(verdict).to_be_visible()
    for outcome, codes in LIVE_VERDICTS.items():
        parts = {
            "kind": "all",
            "values": {"reasons": [{"kind": f"conformance_{code}", "values": {}} for code in codes]},
        }
        assert page.evaluate(SUMMARIZE_VERDICT, parts) == outcome
    expect(page.locator("#ownership")).to_contain_text("study=warmup, keep")
    legend = ["Rank failed", "Rank joined", "Restarted", "Anomaly", "Discarded steps"]
    expect(page.locator("#markers span")).to_have_text(legend)
    expect(page.locator("#checkpoints a").last).to_have_attribute("href", re.compile(r"weights\?checkpoint=100$"))

    assert page.locator(".chart").last.bounding_box()["y"] < page.locator("#logged").bounding_box()["y"]
    loss = page.locator(".chart").first
    outline = loss.evaluate("chart => chart.layout.shapes[0].path")
    shaded = [(float(start), float(end)) for start, end in re.findall(r"M([\d.]+),.*?L([\d.]+),0Z", outline)]
    discarded = [(SKIPPED_STEP, SKIPPED_STEP), *((kept + 1, step) for step, kept in ROLLBACKS.items())]
    assert shaded == [(first - 0.5, last + 0.5) for first, last in discarded]
    read_top = "chart => chart.layout.yaxis.range[1]"
    assert 2 < loss.evaluate(read_top) < 4
    page.get_by_label("Clip anomaly spikes").uncheck()
    eventually(lambda: loss.evaluate(read_top) > SPIKE)
    page.get_by_label("Clip anomaly spikes").check()

    delete = page.get_by_role("button", name="Delete")
    expect(delete).to_be_hidden()
    page.locator(".menu summary").press("Enter")
    delete.press("Escape")
    expect(delete).to_be_hidden()
    page.locator(".menu summary").click()
    expect(delete).to_be_visible()
    check_page(page, "job-populated")
    page.locator("h1").click()
    expect(delete).to_be_hidden()


READ_CURVES = "chart => chart.data.filter(({ name }) => name).map(({ name, x }) => [name, x[0], x.at(-1)])"
PRETRAINING_TEXTS = {
    "en": ("Tokens trained1.007T / 1.007T", "Validation loss", "251.7B", "Validation loss by source", "parent"),
    "zh-CN": ("已训练 token 数1.007万亿 / 1.007万亿", "验证损失", "2517亿", "验证损失（按数据源）", "父作业"),
}


@pytest.mark.sample(1)
@pytest.mark.parametrize("locale", PRETRAINING_TEXTS)
def test_a_branch_shows_its_tokens_its_sources_and_its_parents_curve(site, visitor, locale):
    tokens, validation, source_tokens, by_source, parent = PRETRAINING_TEXTS[locale]
    page = visitor.open(f"/jobs/{site.content.jobs['branch']}")
    expect(page.locator(".metrics div")).to_have_text(
        [tokens, *map(re.compile, ("^Token", r"^MFU3\d\.\d %", "^(Loss|损失)", rf"^{validation}\d", "^(Learn|学习率)"))]
    )
    expect(page.locator("#sources th").last).to_have_text(validation)
    rows = page.locator("#sources tbody tr")
    expect(rows.nth(1).locator("td")).to_have_text([ODD_SOURCE, "25.0 %", source_tokens, "0.48", "1.862"])
    expect(page.locator(".chart")).to_have_count(8)

    loss = page.locator(".chart").first
    curves = loss.evaluate(READ_CURVES)
    assert curves[:2] == [["qwen3-8b-trunk", 1, 300], ["qwen3-8b-cooldown", BRANCH_STEP + 1, 240]]
    assert [last for *_, last in curves[2:]] == [300, 240], "their validation curves"
    assert loss.evaluate("chart => chart.layout.shapes.map(({ path }) => path)") == [
        f"M{BRANCH_STEP},0L{BRANCH_STEP},1"
    ]
    sources = page.get_by_role("img", name=by_source)
    curves = sources.evaluate(READ_CURVES)
    assert len(curves) == 8
    assert ['代码 &lt;img src=x&gt; "c++" &amp; %{y}', 20, 240] in curves, "it includes the inherited steps"
    check_page(page, f"job-branch-{locale}")
    page.get_by_label("poems", exact=True).check()
    eventually(lambda: ["poems", 20, 240] in sources.evaluate(READ_CURVES))
    page.locator("#view-time").check()
    assert [name.startswith("qwen3-8b-cooldown") for name, *_ in loss.evaluate(READ_CURVES)] == [True, True]

    expect(page.locator("#relatives td")).to_contain_text(["qwen3-8b-trunk", parent, str(BRANCH_STEP)])
    page.locator("#relatives a").click()
    expect(page.locator("#relatives a")).to_have_attribute("href", f"/jobs/{site.content.jobs['branch']}")
    expect(page.locator("#markers span")).to_have_count(1)
    visitor.check()


def test_the_deletion_of_a_parent_is_announced_and_its_branch_says_that_curves_are_missing(site, visitor):
    parent = submit(site.bench, name="deleted-trunk")
    site.bench.save(parent)
    branch = end(site.bench, submit(site.bench, name="orphan", start_from={"job": parent}))
    end(site.bench, parent)  # before the browser caches its status, because this keeps the ETag
    page = visitor.open(f"/jobs/{branch}")
    expect(page.locator("#relatives a")).to_have_text("deleted-trunk")
    expect(page.locator("#missing-ancestor")).to_be_hidden()
    visitor.open(f"/jobs/{parent}")
    page.locator(".menu summary").click()
    page.locator(".menu .danger").click()
    expect(page.locator("#ask-text")).to_contain_text("orphan")
    page.locator("#ask [value=yes]").click()
    page.wait_for_url(f"{site.url}/")
    # The parent's page may still have polled its job, as any open page of a deleted job does.
    visitor.errors = [error for error in visitor.errors if not re.search(rf"404 .*/v1/jobs/{parent}\b", error)]
    visitor.open(f"/jobs/{branch}")
    expect(page.locator("#missing-ancestor")).to_contain_text(parent)
    check_page(page, "job-deleted-parent")
    site.bench.operator.delete(f"/v1/jobs/{branch}").raise_for_status()


def test_the_comparison_leads_with_results_and_keeps_anomalies(site, visitor):
    page = visitor.open(list_paths("/compare", site.content)[0])
    expect(page.locator("#compared th")).to_contain_text(["Loss", "Validation loss", "accuracy", "learning_rate"])
    expect(page.locator("#markers")).to_contain_text("Anomaly")
    modes = "chart => chart.data.filter(({ name }) => name).map(({ mode }) => mode)"
    norms = page.get_by_role("img", name="Gradient norm")
    assert norms.evaluate(modes) == ["lines", "lines+markers"], "only the sampled metric has dots"
