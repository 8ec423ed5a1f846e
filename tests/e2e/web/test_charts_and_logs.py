"""Browser tests of the charts and the job page's log, without a cluster."""

from dataclasses import replace
from datetime import timedelta

import pytest
from playwright.sync_api import expect

from service.control.lifecycle.draft import Decision
from service.control.state.job import GenerationState, Phase
from tests.e2e.web import test_team_pages
from tests.e2e.web.test_team_pages import ENDLESS, LOCALES, MARKUP, check_page
from tests.support.api.ended_jobs import submit
from tests.support.builders import NOW, at, host, live
from tests.support.eventually import eventually
from tests.unit.api.rest.routes.test_diagnosis import train
from workers.common.messages.reason import Reason
from workers.common.wire.reports import Record

pytestmark = [pytest.mark.browser]
tabs = test_team_pages.tabs
site = test_team_pages.site


def store_failed_job(bench, rate):
    """Store a job of two ranks that ran at 3 steps/s for 20 s, and then at 1 step/s for 20 s."""
    job = submit(bench, name=MARKUP, params={"learning_rate": rate})
    stores = bench.lead()
    known = stores.jobs.load(job)
    failed = replace(known.snapshot.job, phase=Phase.FAILED, step=80, steps_total=99, generation=1)
    generation = replace(live(from_step=0), state=GenerationState.ENDED, live_at=NOW, ended_at=at(40), ended_step=80)
    decision = Decision(replace(failed, metrics={"learning_rate": rate}), generation, (host(1), host(2)))
    stores.jobs.commit(known, decision, NOW)
    for seconds, steps in {10: range(1, 31), 20: range(31, 61), 30: range(61, 71), 40: range(71, 81)}.items():
        stores.bulk.keep(job, [Record("metric", 1, step, "learning_rate", rate) for step in steps], at(seconds))
    text = Reason.of("conformance_running", layout="data=2")
    for rank in (0, 1):
        records = [Record("line", 1, 1, f"{word} {rank}", NOW.timestamp()) for word in ("你好", MARKUP)]
        records.append(Record("conformance", 1, 1, str(text), 0.0, text.parts))
        stores.jobs.add_events(job, 1, stores.bulk.take(job, rank + 1, 3, records, NOW), NOW)
    return job


@pytest.mark.parametrize("locale", LOCALES)
def test_a_failed_jobs_charts_log_and_comparison(site, locale, monkeypatch):
    monkeypatch.setattr("api.rest.routes.export.LOG_PAGE", 1)
    job = store_failed_job(site.bench, 0.002)
    other = store_failed_job(site.bench, 0.003)
    page = site.open(site.bench.user, f"/jobs/{job}", locale)
    expect(page.locator("#facts")).to_contain_text("no verdict" if locale == "en" else "无结论")
    expect(page.locator(".chart .plotly")).to_have_count(2)
    charts = page.locator(".chart")
    assert charts.first.evaluate("chart => chart.layout.yaxis.range") == pytest.approx([0.0018, 0.0022])
    throughput = charts.last.evaluate("chart => chart.data[0]")
    assert (throughput["x"][1::2], throughput["y"][1::2]) == ([10, 20, 30, 40], [3, 3, 1, 1])
    expect(page.locator("#logs time")).to_have_count(4)
    page.locator("#log-rank").select_option("1")
    expect(page.locator("#logs time")).to_have_count(2)
    with page.expect_download() as download:
        page.locator("#log-download").click()
    prefix = f"{NOW.isoformat(timespec='milliseconds')} 1/1  "
    assert download.value.path().read_text(encoding="utf-8") == f"{prefix}你好 1\n{prefix}{MARKUP} 1\n"
    assert site.bench.user.get(f"/v1/jobs/{job}/logs/download?rank=1&search=好").text == f"{prefix}你好 1\n"
    check_page(page, f"job-charts-{locale}")
    page.goto(f"{site.url}/compare?job={job}&job={other}")
    expect(page.locator(".legend span")).to_have_text([f"{MARKUP} ({job})", f"{MARKUP} ({other})"])
    expect(page.locator("#compared th", has_text="learning_rate")).to_have_count(1)
    check_page(page, f"compare-{locale}")


def test_a_replay_links_to_its_source(site):
    source = train(site.bench)
    replay = site.bench.user.post(f"/v1/jobs/{source}/replay", json={"step": 3}).raise_for_status().json()["id"]
    page = site.open(site.bench.user, f"/jobs/{replay}")
    expect(page.locator("#ownership a")).to_have_attribute("href", f"/jobs/{source}")


@pytest.mark.parametrize("locale", LOCALES)
def test_the_cluster_page_charts_what_the_reconciler_recorded(site, locale):
    for client, team in ((site.alice, "vision"), (site.carol, "nlp")):
        submit(site.bench, by=client, team=team, ranks={"initial": 1, "min": 1, "max": 1}, **ENDLESS)
    site.reconcile(4)
    site.bench.now += timedelta(hours=9)
    page = site.open(site.alice, "/cluster", locale)
    card = page.locator("#charts .card", has_text="CPU")
    labels = ["Other teams", "Capacity"] if locale == "en" else ["其他团队", "容量"]
    expect(card.locator(".legend span")).to_have_text(["vision", *labels])
    ends = "chart => chart.data.map(({ y }) => [y[0], y.at(-1)])"
    assert card.locator(".chart").evaluate(ends) == [[0, 1], [0, 1], [None, 2]]
    check_page(page, f"cluster-history-{locale}")
    page.locator("#period").select_option("1h")
    expect(card.locator("h2")).to_contain_text("30")
    assert card.locator(".chart").evaluate(ends) == [[1, 1], [1, 1], [2, 2]]


def test_markers_lie_on_the_curve_and_do_not_hide_it(site):
    page = site.open(site.bench.user, f"/jobs/{store_failed_job(site.bench, 0.002)}", "en")
    expect(page.locator(".chart .plotly")).to_have_count(2)
    points = [{"step": step, "mean": y, "min": y, "max": y, "non_finite": {}} for step, y in ((10, 9), (20, 1))]
    line = {"label": "a", "tone": "ink", "points": points, "marks": [{"step": 15, "kind": "lost", "text": "lost"}]}
    page.evaluate("async line => (await import('/static/charts.js')).drawCurves({ sparse: [line] })", line)
    read = "charts => charts.flatMap(chart => chart.data ?? []).find(trace => trace.x[0] === 15)?.y"
    eventually(lambda: page.locator(".chart").evaluate_all(read) == [5])
    page.get_by_label("Log scale").check()
    eventually(lambda: page.locator(".chart").evaluate_all(read) == pytest.approx([3]))

    line["marks"] = [{"step": 12, "kind": kind, "text": kind} for kind in ["lost"] * 30 + ["branch"]]
    page.evaluate("async line => (await import('/static/charts.js')).drawCurves({ a: [line], b: [line] })", line)
    count = "charts => charts.flatMap(chart => chart.data).filter(({ x }) => x[0] === 12).map(({ x }) => x.length)"
    assert page.locator(".chart").evaluate_all(count) == [31, 1], "only the first chart has many failures' markers"
