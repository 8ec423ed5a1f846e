"""OIDC sign-in against oidc-provider-mock on loopback."""

import base64
import hashlib
from datetime import timedelta
from urllib.parse import parse_qsl, urlsplit

import httpx
import pytest

from api.rest.oidc import OidcConfig, choose_scope
from api.rest.oidc_claims import GOOGLE, read_domain
from service.store.identity import describe_open_oidc
from tests.oidc_provider import run_provider
from tests.unit.api.bench import Bench

# The mock uses APIs that Authlib has deprecated.
pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::DeprecationWarning")]
SECRET = "client-secret-value"  # noqa: S105


@pytest.fixture(scope="module")
def provider():
    with run_provider() as issuer, httpx.Client(base_url=issuer, trust_env=False) as client:
        yield client


def configure(bench, provider, **options):
    body = {"issuer": str(provider.base_url), "client_id": "muster", "client_secret": SECRET} | options
    return bench.operator.put("/v1/oidc", json=body)


def begin(browser, to="/"):
    return browser.get("/login/oidc", params={"to": to}, follow_redirects=False)


def authorize(provider, url, subject, **claims):
    """Submit the provider's login form, and return the callback's path."""
    provider.put(f"/users/{subject}", json=claims).raise_for_status()
    callback = urlsplit(provider.post(url, data={"sub": subject}).headers["location"])
    return f"{callback.path}?{callback.query}&session_state=extra"


def sign_in(bench, provider, subject, **claims):
    browser = bench.client(None)
    browser.get(authorize(provider, begin(browser).headers["location"], subject, **claims))
    return browser


def test_oidc_is_off_by_default_and_validates_its_configuration(bench, provider, tmp_path):
    assert "/login/oidc" not in bench.client(None).get("/login").text
    assert begin(bench.client(None)).status_code == 404
    for field, value in (
        ("issuer", "http://idp.example"),
        ("scope", "email"),
        ("groups", [{"group": "g", "team": "x"}]),
    ):
        assert configure(bench, provider, **{field: value}).json()["errors"][0]["field"] == field
    assert SECRET not in configure(bench, provider).text
    assert [path.name for path in tmp_path.glob("*.*") if SECRET.encode() in path.read_bytes()] == ["oidc.secret"]
    assert (tmp_path / "oidc.secret").stat().st_mode & 0o777 == 0o600
    for language, text in (("en", "single sign-on"), ("zh", "使用单点登录")):
        page = bench.client(None).get("/login", headers={"accept-language": language}).text
        assert text in page.partition('id="oidc"')[2]
    configure(bench, provider, issuer=f"{provider.base_url}/wrong")
    assert begin(bench.client(None)).status_code == 502
    bench.operator.delete("/v1/oidc")
    assert (begin(bench.client(None)).status_code, (tmp_path / "oidc.secret").exists()) == (404, False)


def test_sign_in_creates_a_user_and_follows_its_groups(tmp_path, database, provider):
    bench = Bench(tmp_path, database)
    bench.member("alice", "a", "admin")
    bench.add_team("b")
    groups = [{"group": "leads", "team": "a", "role": "admin"}, {"group": "staff", "team": "a"}]
    configure(bench, provider, create_users=True, allow_everyone=True, groups=groups).raise_for_status()
    browser = sign_in(bench, provider, "s1", preferred_username="alice", groups=["staff", "leads"])
    me = browser.get("/v1/whoami").json()
    assert (me["name"].startswith("alice-"), me["teams"]) == (True, {"a": "admin"}), "never linked by name"
    bench.operator.put(f"/v1/teams/b/members/{me['name']}", json={})
    personal = bench.client(browser.post("/v1/tokens", json={"name": "laptop"}).json()["token"])
    sign_in(bench, provider, "s1", preferred_username="renamed", groups=[])
    later = personal.get("/v1/whoami").json()
    assert (later["name"], later["teams"]) == (me["name"], {"b": "member"})
    reserved = sign_in(bench, provider, "s2", preferred_username="operator").get("/v1/whoami").json()
    assert (reserved["name"].startswith("operator-"), reserved["is_operator"]) == (True, False)
    copy = bench.client(None)
    copy.cookies.update(browser.cookies)
    browser.post("/logout")
    assert [client.get("/v1/whoami").status_code for client in (copy, personal)] == [401, 200]
    bench.close()


def test_unknown_and_disabled_users_are_refused(bench, provider):
    configure(bench, provider)
    assert sign_in(bench, provider, "s3").get("/v1/whoami").status_code == 401
    (entry,) = bench.operator.get("/v1/audit", params={"outcome": "denied"}).json()["items"]
    bench.operator.post("/v1/users", json={"name": "bob", "subject": entry["target"]}).raise_for_status()
    assert sign_in(bench, provider, "s3").get("/v1/whoami").json()["name"] == "bob"
    assert bench.operator.post("/v1/users", json={"name": "eve", "subject": "s3"}).status_code == 409
    bench.operator.patch("/v1/users/bob", json={"is_disabled": True})
    assert "muster-80" not in sign_in(bench, provider, "s3").cookies


def test_callback_checks_state_nonce_and_expiry(bench, provider):
    configure(bench, provider, create_users=True, allow_everyone=True)
    browser = bench.client(None)
    other = bench.client(None)
    url = begin(browser).headers["location"]
    callback = authorize(provider, url, "s4")
    assert other.get(callback).status_code == 403, "no flow cookie"
    begin(other)
    assert other.get(callback).status_code == 403, "another flow's state"
    assert browser.get(authorize(provider, url.replace("nonce=", "nonce=x"), "s4")).status_code == 403
    state = dict(parse_qsl(urlsplit(url).query))["state"]
    assert browser.get("/login/oidc/callback", params={"state": state, "error": "access_denied"}).status_code == 403
    assert browser.get("/login/oidc/callback", params={"state": state, "code": "wrong"}).status_code == 403
    callback = authorize(provider, url, "s4")
    bench.now += timedelta(minutes=11)
    assert browser.get(callback).status_code == 403
    bench.now -= timedelta(minutes=11)
    assert browser.get(callback).status_code == 200


@pytest.mark.parametrize("wrong", [{"iss": "https://other.example"}, {"aud": "other"}, {"exp": 1}])
def test_an_id_token_for_another_issuer_client_or_time_is_refused(bench, provider, monkeypatch, wrong):
    configure(bench, provider, create_users=True, allow_everyone=True)
    claims = {"iss": str(provider.base_url)} | wrong
    monkeypatch.setattr("oidc_provider_mock._app.OpenIDCode.get_client_claims", lambda *_: claims)
    browser = bench.client(None)
    assert browser.get(authorize(provider, begin(browser).headers["location"], "s6")).status_code == 403


def test_flow_uses_pkce_and_survives_samesite_rules(bench, provider, monkeypatch):
    from authlib.integrations.starlette_client import StarletteOAuth2App

    # The mock does not check the verifier.
    sent = {}
    fetch = StarletteOAuth2App.fetch_access_token
    monkeypatch.setattr(StarletteOAuth2App, "fetch_access_token", lambda *a, **k: sent.update(k) or fetch(*a, **k))
    configure(bench, provider, create_users=True, allow_everyone=True)
    for to, page in (("/cluster", "/cluster"), ("//other.example", "/")):
        browser = bench.client(None)
        started = begin(browser, to)
        entered = browser.get(authorize(provider, started.headers["location"], "s5"), follow_redirects=False)
        assert "samesite=lax" in started.headers["set-cookie"].lower()
        assert f'content="0; url={page}"' in entered.text, "a redirect would arrive without the Strict cookie"
    query = dict(parse_qsl(urlsplit(started.headers["location"]).query))
    challenge = base64.urlsafe_b64encode(hashlib.sha256(sent["code_verifier"].encode()).digest()).decode().rstrip("=")
    assert (query["code_challenge_method"], query["code_challenge"]) == ("S256", challenge)


def test_only_configured_groups_and_verified_domains_become_users(bench, provider):
    assert configure(bench, provider, create_users=True).json()["errors"][0]["field"] == "create_users"
    configure(bench, provider, create_users=True, allowed_groups=["ml"], allowed_domains=["A.org"]).raise_for_status()
    assert describe_open_oidc(bench.backend.identity.load_oidc()) is None
    for number, (claims, status) in enumerate(
        (
            ({"groups": ["/ml"]}, 200),
            ({"groups": ["/other/ml"]}, 401),
            ({"hd": "a.org"}, 200),
            ({"email": "x@a.org", "email_verified": True}, 200),
            ({"email": "x@a.org", "email_verified": False}, 401),
        )
    ):
        assert sign_in(bench, provider, f"d{number}", **claims).get("/v1/whoami").status_code == status, claims
    assert read_domain(GOOGLE, {"email": "x@a.org", "email_verified": True}) is None


def test_a_stored_open_configuration_admits_users_who_cannot_upload(bench, provider):
    configure(bench, provider)
    bench.backend.identity.save_oidc({"issuer": str(provider.base_url), "client_id": "muster", "create_users": True})
    configure(bench, provider, create_users=True).raise_for_status()
    assert describe_open_oidc(bench.backend.identity.load_oidc())
    browser = sign_in(bench, provider, "s7")
    assert [browser.put(f"/v1/{kind}/{'a' * 64}").status_code for kind in ("data", "bundles")] == [403, 403]


def test_omitted_groups_are_an_error_and_keep_the_teams(bench, provider):
    configure(bench, provider, create_users=True, groups=[{"group": "ml", "team": "default"}]).raise_for_status()
    browser = sign_in(bench, provider, "s8", groups=["/ml"])
    assert sign_in(bench, provider, "s8", _claim_names={"groups": "src1"}).get("/v1/whoami").status_code == 401
    assert browser.get("/v1/whoami").json()["teams"] == {"default": "member"}


def test_the_groups_scope_is_requested_only_if_offered():
    config = OidcConfig(issuer="https://a.org", client_id="muster", allowed_groups=["ml"])
    assert ["groups" in choose_scope(config, offered) for offered in (["groups"], ["email"])] == [True, False]
