"""Browser test helpers: the web UI served from an empty store, without a cluster."""

import os
import shutil
import socket
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import httpx
import pytest
import uvicorn
from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import Browser, Page, expect, sync_playwright

from service.clock import utc_now
from service.settings import ROOT
from tests.support.api.bench import Bench
from tests.support.eventually import eventually

NAME = "muster.test"
"""Unlike localhost, this host name is not a secure context, as in a typical plain-HTTP deployment."""
EXPECT_TIMEOUT_MS = 60_000
"""A page may take longer than Playwright's default of 5 s to load beside other tests."""
QUIET = ("--disable-background-networking", "--disable-component-update", "--disable-sync", "--no-first-run")
"""Flags that disable Chromium's background network access."""
NO_GPU = ("--disable-gpu", "--disable-software-rasterizer")
"""Flags that disable the emulation of a GPU, which no page needs."""
SHORT_LIVED = "--js-flags=--no-turbofan --no-maglev --no-flush-bytecode --min-semi-space-size=32"
"""A test leaves a page before V8's optimizing compilers and frequent garbage collections pay off."""


def listen() -> socket.socket:
    """Open a listening socket on a free port."""
    listener = socket.create_server(("127.0.0.1", 0))
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return listener


@contextmanager
def served(
    folder: Path, listener: socket.socket | None = None, database: str | None = None
) -> Iterator[tuple[Bench, str]]:
    """Serve an API over a folder's store; yields it and its URL for `chromium`. The server closes `listener`."""
    listener = listener or listen()
    host = f"{NAME}:{listener.getsockname()[1]}"
    bench = Bench(folder, database, host)
    bench.now = utc_now()
    server = uvicorn.Server(uvicorn.Config(bench.app, log_level="warning"))
    thread = threading.Thread(target=server.run, args=([listener],), daemon=True)
    thread.start()
    eventually(lambda: server.started, 20)
    try:
        yield bench, f"http://{host}"
    finally:
        server.should_exit = True
        thread.join()
        bench.close()


@contextmanager
def chromium() -> Iterator[Browser]:
    """Launch Debian's Chromium, with `NAME` resolved to this machine.

    The headless shell is Playwright's default. The full browser would also render a window for each context.
    """
    path = shutil.which("chromium-headless-shell")
    assert path is not None, "`make system` installs deploy/apt.txt"
    expect.set_options(timeout=EXPECT_TIMEOUT_MS)
    with TemporaryDirectory() as folder, sync_playwright() as playwright:
        library = f"{folder}/no_netlink.so"
        subprocess.run(["gcc", "-shared", "-fPIC", "-o", library, Path(__file__).with_name("no_netlink.c")], check=True)
        environment = os.environ | {"LD_PRELOAD": library}
        rule = f"--host-resolver-rules=MAP {NAME} 127.0.0.1"
        flags = [*QUIET, *NO_GPU, SHORT_LIVED, rule]
        browser = playwright.chromium.launch(executable_path=path, args=flags, env=environment)
        yield browser
        browser.close()


def choose_action(page: Page, name: str) -> None:
    """Click an item in the menu of the job page."""
    item = page.locator(".menu").get_by_text(name, exact=True)
    expect(item).to_be_attached()
    page.locator(".menu summary").click()
    item.click()


def enter(page: Page, client: httpx.Client, url: str) -> Page:
    """Give a page a session at `url` with the role of `client`, without loading anything."""
    page.set_default_navigation_timeout(90_000)  # the job page took over 30 s to load beside other tests
    cookies = client.get(client.post("/v1/links").json()["path"]).raise_for_status().cookies
    client.cookies.clear()
    options = {"url": url, "httpOnly": True, "sameSite": "Strict"}
    page.context.add_cookies([{"name": name, "value": value, **options} for name, value in cookies.items()])
    return page


def save_screenshot(page: Page, name: str) -> None:
    """Save a screenshot in .artefacts if `TEST_SCREENSHOTS` is set."""
    if os.environ.get("TEST_SCREENSHOTS"):
        page.screenshot(path=ROOT / ".artefacts" / f"{name}.png", full_page=True)


def assert_accessible(page: Page, name: str) -> None:
    """Assert that axe finds no WCAG violation. `name` is that of the screenshot."""
    save_screenshot(page, name)
    found = Axe().run(page, options={"reporter": "no-passes"})
    assert found.violations_count == 0, found.generate_report()


class Tabs:
    """A browser whose tabs, and the port of whose server, are reused by consecutive tests.

    A tab takes more than a CPU second to compile Plotly, and keeps the result only for the same URL.
    """

    def __init__(self, browser: Browser, listener: socket.socket) -> None:
        self.browser = browser
        self._listener = listener
        self._idle: list[tuple[str, Page]] = []
        self._busy: list[tuple[str, Page]] = []

    @contextmanager
    def serve(self, folder: Path) -> Iterator[tuple[Bench, str]]:
        """Serve an API over a new store. At the end, reset the open tabs."""
        with served(folder, self._listener.dup()) as site:
            try:
                yield site
            finally:
                self._release()

    def open(self, client: httpx.Client, url: str, locale: str = "en") -> Page:
        """Return a blank tab that is signed in with the role of `client`."""
        if tab := next((each for each in self._idle if each[0] == locale), None):
            self._idle.remove(tab)
        else:
            tab = locale, self.browser.new_page(locale=locale, reduced_motion="reduce")
        self._busy.append(tab)
        page = tab[1]
        page.set_viewport_size({"width": 1280, "height": 800})
        return enter(page, client, url)

    def _release(self) -> None:
        while self._busy:
            locale, page = self._busy.pop()
            page.goto("about:blank")
            page.unroute_all(behavior="ignoreErrors")
            page.context.clear_cookies()
            session = page.context.new_cdp_session(page)
            session.send("Network.clearBrowserCache")  # the next store repeats the job ids and their ETags
            session.detach()
            self._idle.append((locale, page))


@pytest.fixture(scope="module")
def tabs() -> Iterator[Tabs]:
    """One browser for a module. It cannot outlive the module, because Playwright occupies the thread's event loop."""
    with chromium() as browser, listen() as listener:
        yield Tabs(browser, listener)
