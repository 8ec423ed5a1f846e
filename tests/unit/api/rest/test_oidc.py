"""OIDC sign-in against oidc-provider-mock on loopback."""

import base64
import hashlib
from dataclasses import replace
from datetime import timedelta
from functools import cache, partial
from itertools import count
from urllib.parse import parse_qsl, urlsplit

import httpx
import pytest

from api.rest.oidc import OidcConfig, choose_scope
from api.rest.oidc_claims import GOOGLE, read_domain
from service.store.access.identity import describe_open_oidc
from tests.support.api.bench import Bench
from tests.support.servers.oidc_provider import run_provider

# The mock uses APIs that Authlib has deprecated.
pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::DeprecationWarning")]
SECRET = "client-secret-value"  # noqa: S105
EXPIRED = "oidc_sign_in_expired"


@pytest.fixture(scope="module")
def provider():
    import httpcore2

    with (
        pytest.MonkeyPatch.context() as patch,
        run_provider() as issuer,
        httpx.Client(base_url=issuer, trust_env=False) as client,
    ):
        # Authlib creates a client for each request, and each would parse the system's CA certificates.
        patch.setattr(httpcore2, "default_ssl_context", cache(httpcore2.default_ssl_context))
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


def list_teams(*clients):
    """Return each client's teams, or its error code."""
    answers = [client.get("/v1/whoami").json() for client in clients]
    return [answer["teams"] if "teams" in answer else answer["detail_parts"]["kind"] for answer in answers]


def create_token(bench, client):
    return bench.client(client.post("/v1/tokens", json={"name": "cli", "expires_in": "3650d"}).json()["token"])


def test_a_removed_member_loses_access_within_the_period_and_can_return(tmp_path, database, provider):
    bench = Bench(tmp_path, database)
    replica = Bench(tmp_path, database)
    local = bench.member("ci", "a")
    groups = [{"group": "leads", "team": "a", "role": "admin"}]
    options = {"create_users": True, "groups": groups, "allowed_groups": ["staff"], "reauthenticate_after": "1h"}
    configure(bench, provider, **options).raise_for_status()
    enter = partial(sign_in, bench, provider, "leaver", preferred_username="ann")
    token = create_token(bench, enter(groups=["staff", "leads"]))
    for _ in range(2):
        browser = enter(groups=["staff", "leads"])
        bench.now += timedelta(minutes=59)
        token.put("/v1/teams/a/members/ann", json={"role": "admin"}).raise_for_status()
        late = create_token(bench, token)
        linked = bench.client(None)
        linked.get(token.post("/v1/links").json()["path"]).raise_for_status()
        unused_link = token.post("/v1/links").json()["path"]
        secret = token.headers["authorization"].removeprefix("Bearer ")
        replica.now = bench.now
        clients = token, late, browser, linked, replica.client(secret)
        assert list_teams(*clients) == 5 * [{"a": "admin"}]

        bench.now += timedelta(minutes=1)
        replica.now = bench.now
        assert list_teams(*clients) == 5 * [EXPIRED]
        assert list_teams(local, bench.user) == [{"a": "member"}, {"default": "admin"}]
        assert "http://muster:80/login/oidc " in token.get("/v1/jobs").json()["detail"]
        page = browser.get("/queue", headers={"accept": "text/html"}, follow_redirects=False)
        assert page.headers["location"].startswith("/login?")
        for refused in (browser.get(unused_link), browser.post("/login", data={"token": secret})):
            assert (refused.status_code, "regular intervals" in refused.text) == (403, True)
        users = bench.operator.get("/v1/users").json()["items"]
        assert [user["name"] for user in users if user["needs_sign_in"]] == ["ann"]

        assert list_teams(enter(groups=[]), token) == ["token_required", EXPIRED], "she has left the allowed group"
        enter(_claim_names={"groups": "src1"})
        assert list_teams(token) == [EXPIRED], "a failed sign-in renews nothing"
        enter(groups=["staff"])
        assert list_teams(*clients) == 5 * [{}], "she has left the team's group"
    replica.close()
    bench.close()


def test_an_expired_sign_in_ends_streams_and_long_polls_but_no_job(bench, provider, monkeypatch):
    groups = [{"group": "ml", "team": "default"}]
    configure(bench, provider, create_users=True, groups=groups, reauthenticate_after="1h").raise_for_status()
    token = create_token(bench, sign_in(bench, provider, "watcher", groups=["ml"]))
    job = bench.submit(by=token).json()["id"]
    read_job = bench.backend.queries.job
    reads = count()

    def expire_during_request(job):
        assert next(reads) < 2
        bench.now += timedelta(hours=1)
        return read_job(job)

    with monkeypatch.context() as patch:
        patch.setattr("api.rest.routes.stream.REAUTHORIZE_SECONDS", 0)
        patch.setattr("api.rest.routes.stream.KEEPALIVE_SECONDS", None)  # a stream that stays open fails the test
        patch.setattr(bench.backend.queries, "job", expire_during_request)
        stream = token.get(f"/v1/jobs/{job}/stream")
        assert (stream.status_code, stream.text) == (200, "")
        sign_in(bench, provider, "watcher", groups=["ml"])
        assert token.get(f"/v1/jobs/{job}?wait=1").json()["detail_parts"]["kind"] == EXPIRED
    assert (next(reads), read_job(job)["desired_run"]) == (2, "run")


def test_the_period_needs_no_provider_and_applies_only_once_it_is_set(bench, provider):
    options = {"create_users": True, "allowed_groups": ["ml"]}
    configure(bench, provider, **options).raise_for_status()
    assert "reauthenticate_after" not in bench.backend.identity.load_oidc(), "replicas of 0.4.0 would reject it"
    token = create_token(bench, sign_in(bench, provider, "old", preferred_username="ann", groups=["ml"]))
    assert list_teams(sign_in(bench, provider, "old", groups=[])) == [{}]
    bench.now += timedelta(days=400)
    assert list_teams(token) == [{}]
    assert configure(bench, provider, reauthenticate_after=7).json()["errors"][0]["field"] == "reauthenticate_after"
    options["issuer"] = f"{provider.base_url}/unavailable"
    for period, expected in (("7d", EXPIRED), ("401d", {})):
        configure(bench, provider, reauthenticate_after=period, **options).raise_for_status()
        assert (begin(bench.client(None)).status_code, list_teams(token)) == (502, [expected])
    configure(bench, provider, reauthenticate_after="401d").raise_for_status()
    for subject, expected in (("old", {}), ("another", EXPIRED), ("", {})):
        bench.operator.patch("/v1/users/ann", json={"subject": subject}).raise_for_status()
        assert list_teams(token) == [expected]


def test_the_redirect_uri_to_register_is_the_one_that_browsers_send(bench, provider):
    authenticator = bench.app.state.authenticator
    local = bench.client("o" * 64, "127.0.0.1:8000")
    configure(bench, provider).raise_for_status()
    for names, host in ((("ml.example", "other"), "ml.example:8000"), (("ml.example:81",), "ml.example:81")):
        hosts = frozenset({"127.0.0.1:8000", host})
        authenticator.config = replace(authenticator.config, hosts=hosts, names=names)
        sent = dict(parse_qsl(urlsplit(begin(bench.client(None, host)).headers["location"]).query))
        assert local.get("/v1/oidc").json()["redirect_uri"] == sent["redirect_uri"]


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
