"""Access control for the web UI and the metrics endpoint."""

from datetime import timedelta

from api.rest.auth import LINK_LIFETIME, SESSION_LIFETIME
from tests.support.api.bench import Bench

HTML = {"accept": "text/html"}
COOKIE = "muster-80"


def test_login_link_is_single_use(bench: Bench) -> None:
    made = bench.operator.post("/v1/links")
    assert made.status_code == 201
    path = made.json()["path"]
    browser = bench.client(None)
    entered = browser.get(path, headers=HTML, follow_redirects=False)
    assert 'http-equiv="refresh" content="0; url=/"' in entered.text, "not a redirect, which would come without cookie"
    cookie = entered.headers["set-cookie"].lower()
    assert "httponly" in cookie
    assert "samesite=strict" in cookie
    assert "New job" in browser.get("/", headers=HTML).text
    assert browser.get("/v1/jobs").status_code == 200
    again = bench.client(None).get(path, headers=HTML)
    assert (again.status_code, "works once" in again.text) == (403, True)


def test_link_and_session_expire(bench: Bench) -> None:
    path = bench.user.post("/v1/links").json()["path"]
    begun = bench.now
    bench.now = begun + LINK_LIFETIME + timedelta(seconds=1)
    assert bench.client(None).get(path, headers=HTML).status_code == 403
    browser = bench.client(None)
    browser.post("/login", data={"token": "u" * 64}, follow_redirects=False)
    assert browser.get("/v1/jobs").status_code == 200
    bench.now += SESSION_LIFETIME
    assert browser.get("/v1/jobs").status_code == 401


def test_forged_cookie_is_rejected(bench: Bench) -> None:
    browser = bench.client(None)
    browser.post("/login", data={"token": "u" * 64}, follow_redirects=False)
    true = browser.cookies[COOKIE]
    for false in (true.replace("user", "operator"), true[:-1] + ("A" if true[-1] != "A" else "Q"), "..", "", "a.b.c.d"):
        other = bench.client(None)
        other.cookies.set(COOKIE, false)
        assert other.get("/v1/jobs").status_code == 401


def test_a_session_of_release_6bc8056_stays_valid(bench):
    signature = "ef23bf054a033025dd9d4697ef4fb6590caf728a358cc07c67ca7f070be3ab2d"
    for expiry, status in ((4102444800, 200), (4102444801, 401)):
        browser = bench.client(None)
        browser.cookies.set(COOKIE, f"user.{expiry}..{signature}")
        assert browser.get("/v1/jobs").status_code == status


def test_anonymous_user_is_redirected_to_login(bench: Bench) -> None:
    answer = bench.client(None).get("/jobs/j1", headers=HTML, follow_redirects=False)
    assert (answer.status_code, answer.headers["location"]) == (303, "/login?to=%2Fjobs%2Fj1")
    page = bench.client(None).get("/login", headers=HTML | {"accept-language": "zh-CN"})
    assert "登录" in page.text
    assert "default-src 'self'" in page.headers["content-security-policy"]
    refused = bench.client(None).post("/login", data={"token": "r" * 64})
    assert refused.status_code == 403


def test_login_redirects_only_to_local_pages(bench: Bench) -> None:
    asked = bench.client(None).get("/submit?from=j1", headers=HTML)
    assert 'name="to" value="/submit?from=j1"' in asked.text
    for to, leads in (
        ("/submit?from=j1#x", "/submit?from=j1#x"),
        ("//evil.example", "/"),
        ("/\\evil.example", "/"),
        ("/\t/evil.example", "/"),
        ("https://evil.example", "/"),
        ("", "/"),
    ):
        answer = bench.client(None).post("/login", data={"token": "u" * 64, "to": to}, follow_redirects=False)
        assert (answer.status_code, answer.headers["location"]) == (303, leads), to


def test_unknown_path_gives_html_or_problem_details(bench: Bench) -> None:
    page = bench.user.get("/nowhere", headers=HTML)
    assert (page.status_code, "Page not found" in page.text) == (404, True)
    for path, headers in (("/nowhere", {}), ("/v1/nowhere", HTML)):
        answer = bench.user.get(path, headers=headers)
        assert (answer.status_code, answer.json()["title"]) == (404, "Not found")


def test_reader_token_allows_only_metrics(bench: Bench) -> None:
    bench.submit()
    answer = bench.reader.get("/metrics")
    assert answer.headers["content-type"].startswith("application/openmetrics-text")
    assert 'muster_jobs{phase="WAITING"} 1.0' in answer.text
    assert answer.text.endswith("# EOF\n")
    assert bench.reader.get("/v1/jobs").status_code == 403
    assert bench.client(None).get("/metrics").status_code == 401


def test_static_files_are_served_locally(bench: Bench) -> None:
    for name in ("muster.js", "style.css", "plotly.min.js"):
        assert bench.client(None).get(f"/static/{name}").status_code == 200
    for name in ("nothing.js", "..%2Fwords%2Fcommon.json", "%2Fetc%2Fpasswd"):
        assert bench.client(None).get(f"/static/{name}").status_code == 404


def test_a_static_file_is_sent_again_only_for_another_etag(bench: Bench) -> None:
    browser = bench.client(None)
    cached = {"If-None-Match": browser.get("/static/muster.js").headers["ETag"]}
    assert browser.get("/static/muster.js", headers=cached).status_code == 304
    other = browser.get("/static/style.css", headers=cached)
    assert (other.status_code, other.headers["Content-Type"]) == (200, "text/css; charset=utf-8")
