"""OIDC sign-in in Chromium, which enforces the SameSite rules for the cookies."""

import pytest
from playwright.sync_api import expect

from tests.support.e2e.served import chromium, served
from tests.support.servers.oidc_provider import run_provider

# The mock uses APIs that Authlib has deprecated.
pytestmark = [pytest.mark.browser, pytest.mark.slow, pytest.mark.filterwarnings("ignore::DeprecationWarning")]


def test_sign_in_returns_to_the_requested_page_in_both_languages(tmp_path):
    with run_provider() as issuer, served(tmp_path) as (bench, url), chromium() as browser:
        config = {"issuer": issuer, "client_id": "muster", "client_secret": "s"}
        bench.operator.put("/v1/oidc", json=config | {"create_users": True, "allow_everyone": True}).raise_for_status()
        for locale, sign_in, sign_out in (("en", "single sign-on", "Sign out"), ("zh-CN", "单点登录", "退出登录")):
            page = browser.new_page(locale=locale)
            page.goto(f"{url}/queue")
            page.get_by_role("link", name=sign_in).click()
            page.get_by_role("button", name="Authorize").click()
            page.wait_for_url(f"{url}/queue")
            assert page.evaluate("fetch('/v1/whoami').then((answer) => answer.json())")["name"] == "alice"
            page.get_by_role("button", name=sign_out).click()
            expect(page.get_by_role("link", name=sign_in)).to_be_visible(timeout=20_000)
            page.close()
