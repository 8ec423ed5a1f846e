"""The web UI and the clients behind nginx, configured as in the cluster guide, and the API's own TLS."""

import re
import subprocess
import threading
import time
import zipfile
from contextlib import closing, contextmanager
from dataclasses import replace

import httpx
import pytest
import uvicorn
from fastapi.routing import iter_route_contexts
from safetensors.numpy import load, load_file
from typer.testing import CliRunner

from api.cli.__main__ import app
from api.cli.shell import REFUSED
from api.client import Client, MusterError
from api.connection import TlsFailed
from api.rest import spooling
from api.rest.app import create_app
from api.rest.server import open_tls
from service.clock import utc_now
from service.install.home import free_port, prepare
from service.install.lifetime import answers
from service.settings import ROOT, Settings
from tests.support.api.bench import Bench
from tests.support.api.ended_jobs import end
from tests.support.certificates import issue
from tests.support.e2e.served import chromium
from tests.support.eventually import eventually
from tests.support.servers.oidc_provider import run_provider
from tests.unit.api.rest.routes.test_export_losses import damage, find_shard, save_steps
from workers.common.storage.checkpoints.lineage import retire
from workers.common.storage.folder import FolderStorage
from workers.weights.huggingface.declaration import HuggingFace
from workers.weights.huggingface.metadata import resolve_metadata

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::DeprecationWarning")]
TOKEN = "o" * 64
READ_TIMEOUT = ("proxy_read_timeout 1h", "proxy_read_timeout 1s")
NGINX_DEFAULTS = (("proxy_http_version 1.1;", ""), ("proxy_buffering off;", ""))


@contextmanager
def serve(home, **options):
    (home / "operator.token").write_text(TOKEN)
    settings = prepare(Settings(home=home, ray_address="head:6379", **options))
    with closing(Bench(home)) as bench:
        bench.now = utc_now()
        tls = open_tls(settings)
        auth = replace(bench.app.state.authenticator.config, hosts=settings.hosts, public_url=settings.public_url)
        service = create_app(bench.backend, auth)
        list(iter_route_contexts(service.routes))  # as in production; the first request would exceed READ_TIMEOUT
        config = uvicorn.Config(
            service,
            port=settings.api_port,
            log_level="warning",
            ssl_context_factory=tls and (lambda *_: tls),
            timeout_graceful_shutdown=1,
        )
        server = uvicorn.Server(config)
        (thread := threading.Thread(target=server.run, daemon=True)).start()
        try:
            eventually(lambda: server.started, 20)
            yield bench, settings
        finally:
            server.should_exit = True
            thread.join()


@contextmanager
def nginx(folder, port, settings, *changes):
    block = re.search(r"(?s)```nginx\n(.*?)```", (ROOT / "docs/guides/cluster.md").read_text())[1]
    listen = f"127.0.0.1:{port}" + " ssl" * settings.public_url.startswith("https")
    for old, new in (("8443 ssl", listen), (":8080", f":{settings.api_port}"), ("/etc/muster", str(folder)), *changes):
        assert old in block
        block = block.replace(old, new)
    paths = "".join(
        f"{name}_temp_path {folder}/{name};" for name in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    )
    main = f"daemon off; master_process off; pid {folder}/nginx.pid; events {{}}"
    (folder / "nginx.conf").write_text(f"{main} http {{ access_log off; {paths} {block} }}")
    with subprocess.Popen(["/usr/sbin/nginx", "-c", folder / "nginx.conf"]) as process:
        try:
            eventually(lambda: answers(("127.0.0.1", port)), 20)
            yield
        finally:
            process.terminate()


def run(line, folder, code=0, **variables):
    variables |= {"XDG_CONFIG_HOME": str(folder), "MUSTER_URL": None, "MUSTER_TOKEN": None}
    result = CliRunner().invoke(app, line.split(), input=TOKEN, env={"MUSTER_HOME": None} | variables)
    assert result.exit_code == code, result.output
    return result.output


def check_clients(url, ca, folder, job):
    run(f"login {url} --ca {ca}", folder)
    assert job in run("jobs --json", folder)
    with Client(url, TOKEN, ca) as client:
        token = client._call("POST", "/v1/join-tokens", json={"name": "rack"})["token"]
        size = 3 << 20  # above nginx's default limit
        options = {"content": bytes(size), "headers": {"content-type": "application/octet-stream"}}
        assert client._call("PUT", f"/v1/data/{'a' * 64}?size={2 * size}", **options)["received"] == size
        assert "event: end" in client._send("GET", f"/v1/jobs/{job}/stream").text
        assert client._http.get("/v1/jobs/").headers["location"] == client._http.base_url.path + "v1/jobs"
    node = {"MUSTER_HOME": str(folder / "node"), "MUSTER_JOIN_TOKEN": token}
    run(f"join {url} --ca {ca} --configure-only", folder, **node)


def check_pages(browser, url, issuer, job):
    page = browser.new_page(locale="en", ignore_https_errors=True)
    faults = []
    page.on("pageerror", faults.append)
    page.on("request", lambda sent: sent.url.startswith((f"{url}/", issuer, "blob:")) or faults.append(sent.url))
    page.on("response", lambda got: got.status < 400 or got.url.startswith(issuer) or faults.append(got.url))
    page.goto(f"{url}/cluster")
    page.locator("#token").fill(TOKEN)
    page.locator("#token").press("Enter")
    page.wait_for_url(f"{url}/cluster")
    (cookie,) = page.context.cookies()
    assert (cookie["path"], cookie["secure"]) == ("/muster", url.startswith("https"))
    for path in ("", "queue", "usage", "submit", "finetune", "account", f"jobs/{job}", f"compare?job={job}"):
        page.goto(f"{url}/{path}", wait_until="networkidle")
        links = page.eval_on_selector_all("a[href]", "(links) => links.map((link) => link.href)")
        faults.extend(link for link in links if not link.startswith(f"{url}/"))
    page.get_by_role("button", name="Sign out").click()
    page.get_by_role("link", name="single sign-on").click()
    page.get_by_role("button", name="Authorize").click()
    page.wait_for_url(f"{url}/")
    assert (page.locator("#account").inner_text(), faults) == ("alice", [])


@pytest.mark.browser
@pytest.mark.parametrize("scheme", ["https", pytest.param("http", marks=pytest.mark.endurance)])
def test_everything_works_under_a_sub_path_on_another_port(tmp_path, scheme):
    port = free_port()
    ca = issue(tmp_path)
    url = f"{scheme}://localhost:{port}/muster"
    with serve(tmp_path, public_url=url) as (bench, settings), nginx(tmp_path, port, settings):
        job = end(bench, bench.submit().json()["id"])
        check_clients(url, ca, tmp_path, job)
        with run_provider() as issuer, chromium() as browser:
            run(f"oidc set {issuer} --client-id muster --create-users --allow-everyone", tmp_path)
            check_pages(browser, url, issuer, job)


def test_the_api_serves_tls_and_reloads_a_renewed_certificate(tmp_path):
    ca = issue(tmp_path)
    with serve(tmp_path, tls_cert=tmp_path / "tls.crt", tls_key=tmp_path / "tls.key") as (bench, settings):
        url = f"https://localhost:{settings.api_port}"
        check_clients(url, ca, tmp_path, end(bench, bench.submit().json()["id"]))
        assert "--ca FILE" in run(f"login {url}", tmp_path, code=4)
        assert "host name" in run(f"login {settings.url} --ca {ca}", tmp_path, code=4)
        assert "https://" in run(f"login {url.replace('https', 'http')}", tmp_path, code=4)
        issue(tmp_path, days=-1)
        with Client(url, TOKEN, ca) as client, pytest.raises(TlsFailed, match="renew"):
            client.whoami()
        with Client.of_home(tmp_path) as client:
            assert client.whoami()["name"] == "operator"


@pytest.fixture(params=[(), pytest.param(NGINX_DEFAULTS, marks=pytest.mark.endurance)], ids=["guide", "defaults"])
def impatient(request, tmp_path, monkeypatch):
    """Yield a bench, and a client behind an nginx that waits for 1 s."""
    monkeypatch.setattr(spooling, "GRACE_SECONDS", 0)
    monkeypatch.setattr(spooling, "HEARTBEAT_SECONDS", 0.05)
    port = free_port()
    ca = issue(tmp_path)
    url = f"https://localhost:{port}/muster"
    with (
        serve(tmp_path, public_url=url) as (bench, settings),
        nginx(tmp_path, port, settings, READ_TIMEOUT, *request.param),
        Client(url, TOKEN, ca) as client,
    ):
        run(f"login {url} --ca {ca}", tmp_path)
        yield bench, client


def delay_reads(monkeypatch, seconds):
    read_into = FolderStorage.read_into
    monkeypatch.setattr(FolderStorage, "read_into", lambda *given: time.sleep(seconds) or read_into(*given))


def test_exports_from_slow_storage_outlast_the_read_timeout(impatient, tmp_path, monkeypatch):
    bench, client = impatient
    job = save_steps(bench, 4, size=100_000)
    (tmp_path / "base").mkdir()
    (tmp_path / "base/config.json").write_text("{}")
    resolve_metadata(HuggingFace(tmp_path / "base"), {"w": (100_000,)}, ()).store(bench.storage, job)
    delay_reads(monkeypatch, 1.2)
    client.weights(job, tmp_path / "weights")
    client.export_model(job, tmp_path / "model")
    run(f"export {job} {tmp_path}/job.zip", tmp_path)
    archived = zipfile.ZipFile(tmp_path / "job.zip").extract("weights.safetensors", tmp_path)
    for path in (tmp_path / "weights", tmp_path / "model/model.safetensors", archived):
        assert load_file(path)["w"].tolist() == [4] * 100_000


def test_the_sdk_and_the_cli_report_why_an_export_failed_midway(impatient, tmp_path, monkeypatch):
    bench, client = impatient
    job = save_steps(bench, 4, size=2_000_000)
    target = tmp_path / "target"
    damage(shard := find_shard(bench, job, 4))
    delay_reads(monkeypatch, 0.2)
    with pytest.raises(MusterError, match="damaged") as raised:
        client.weights(job, target)
    assert (raised.value.status, type(raised.value.__cause__)) == (409, httpx.RemoteProtocolError)
    assert "--no-weights" in run(f"export {job} {target}", tmp_path, code=REFUSED)
    assert not target.exists()
    eventually(lambda: not bench.backend.exporting.locked(), 20)
    shard.unlink()
    assert client._http.get(f"/v1/jobs/{job}/export").status_code == 409


@pytest.mark.browser
@pytest.mark.endurance
def test_a_browser_rejects_an_export_that_failed_midway(impatient, monkeypatch):
    bench, client = impatient
    job = save_steps(bench, 4, size=2_000_000)
    delay_reads(monkeypatch, 0.2)
    with chromium() as browser:
        page = browser.new_page(ignore_https_errors=True)
        page.goto(url := f"{client._http.base_url}jobs/{job}")
        page.locator("#token").fill(TOKEN)
        page.locator("#token").press("Enter")
        page.wait_for_url(url)

        def download():
            with page.expect_download() as started:
                page.locator("a[href$='/export']").dispatch_event("click")
            return started.value

        assert zipfile.ZipFile(download().path()).testzip() is None
        damage(find_shard(bench, job, 4))
        assert download().failure()


def test_the_writer_stops_with_the_client_but_does_not_wait_for_it(impatient, monkeypatch):
    bench, client = impatient
    job = save_steps(bench, 4, size=10_000_000)
    reads = []
    read_into = FolderStorage.read_into
    monkeypatch.setattr(FolderStorage, "read_into", lambda *given: reads.append(time.sleep(0.1)) or read_into(*given))
    with client._http.stream("GET", f"/v1/jobs/{job}/weights"):
        pass
    eventually(lambda: not bench.backend.exporting.locked(), 20)
    assert len(reads) < 10
    with client._http.stream("GET", f"/v1/jobs/{job}/weights") as answer:
        eventually(lambda: not bench.backend.exporting.locked(), 20)
        retire(bench.storage, job, 1)
        assert load(answer.read())["w"].sum(dtype=float) == 40_000_000
