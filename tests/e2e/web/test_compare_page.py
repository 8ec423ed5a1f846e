"""Browser tests of the job comparison page, without a cluster."""

from dataclasses import replace
from pathlib import Path

import pytest
from playwright.sync_api import expect

from service.clock import utc_now
from service.control.lifecycle.draft import Decision
from service.control.state.job import Phase
from tests.support.api.bench import Bench
from tests.support.e2e.served import chromium, enter, served

pytestmark = [pytest.mark.browser]


def ended(bench: Bench, weights: str, **fields: str) -> str:
    """A job that has succeeded; plans, and scripts that save no state, leave no weights."""
    job: str = bench.submit(**fields).json()["id"]
    jobs = bench.lead().jobs
    known = jobs.load(job)
    result = {"steps": 0, "samples": 0, "evaluation": {}, "weights_sha256": weights, "ledger": "", "checkpoint": 0}
    done = replace(known.snapshot.job, phase=Phase.SUCCEEDED, result=result)
    jobs.commit(known, Decision(done, None, ()), utc_now())
    return job


def test_jobs_without_weights_are_not_reported_as_identical(tmp_path: Path) -> None:
    with served(tmp_path) as (bench, url), chromium() as browser:
        page = enter(browser.new_page(locale="en"), bench.user, url)
        plans = [ended(bench, ""), ended(bench, "", team="default")]
        trained = [ended(bench, "a" * 64) for _ in range(8)]
        page.goto(f"{url}/compare?job={plans[0]}&job={plans[1]}")
        expect(page.locator("#compared tbody code")).to_have_text(["–", "–"])
        expect(page.locator("#verdict")).to_be_empty()
        expect(page.locator("#same")).to_contain_text("team default")
        page.goto(f"{url}/compare?{'&'.join(f'job={job}' for job in (*plans, *trained))}")
        expect(page.locator("#compared tbody tr")).to_have_count(10)
        expect(page.locator("#verdict")).to_contain_text("these 8 jobs are bitwise identical")
