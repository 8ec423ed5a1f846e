"""Generator of the manual's screenshot: `python -m tests.e2e.web.screenshot` writes docs/images/job.png.

Trains the digits example on a temporary service, kills a rank, rescales the job and captures its page.
"""

import os
import signal

from playwright.sync_api import expect

from api.client import Client, read_spec
from benchmarks.service import DIGITS, running
from service.settings import ROOT, load_settings
from tests.support.e2e.served import chromium
from tests.support.eventually import eventually

OUTPUT = ROOT / "docs" / "images" / "job.png"
WIDTH = 1280
TIMEOUT_SECONDS = 100


def train(client: Client, job: str, ranks: int, steps: int) -> None:
    """Wait until the job runs on `ranks` ranks, then for `steps` more steps."""
    eventually(lambda: client.job(job).items() >= {"phase": "RUNNING", "ranks": ranks}.items(), TIMEOUT_SECONDS)
    target = client.job(job)["step"] + steps
    eventually(lambda: client.job(job)["step"] >= target, TIMEOUT_SECONDS)


def capture(client: Client, url: str, job: str) -> None:
    """Save the job page down to the first row of charts."""
    with chromium() as browser:
        page = browser.new_page(locale="en", viewport={"width": WIDTH, "height": 1200}, device_scale_factor=1.5)
        page.set_default_timeout(1000 * TIMEOUT_SECONDS)
        page.goto(client.link())
        page.wait_for_url(f"{url}/")
        page.goto(f"{url}/jobs/{job}")
        expect(page.locator(".chart .plotly").nth(1)).to_be_visible(timeout=1000 * TIMEOUT_SECONDS)
        page.wait_for_timeout(1000)  # Plotly resizes the charts asynchronously
        box = page.locator("#charts .card").first.bounding_box()
        page.screenshot(path=OUTPUT, clip={"x": 0, "y": 0, "width": WIDTH, "height": box["y"] + box["height"] + 14})


def main() -> None:
    spec, code = read_spec(DIGITS)
    # Pacing keeps the job running until the capture, and the long window keeps the autoscaler from rescaling first.
    spec |= {"epochs": 60, "evaluate_every": 10, "pace_ms": 60, "scaling": {"patience": 3600}}
    spec["conformance"] = "on"  # the benchmarks' service turns it off by default
    with running(cpus=4) as service:
        client = service.client
        job = client.submit(spec, code)["id"]
        train(client, job, ranks=2, steps=20)
        os.kill(client.rows(job, "ranks")[-1]["pid"], signal.SIGKILL)
        eventually(lambda: client.job(job)["faults"], TIMEOUT_SECONDS)
        train(client, job, ranks=2, steps=10)
        client.scale(job, 3)
        train(client, job, ranks=3, steps=10)
        eventually(lambda: "agree" in (client.job(job)["conformance"] or ""), TIMEOUT_SECONDS)
        capture(client, load_settings(service.home).url, job)


if __name__ == "__main__":
    main()
