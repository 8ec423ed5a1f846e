"""The public URL, the API's certificate files, and the refusal of other addresses."""

import ssl
from dataclasses import replace

import httpx
import pytest
import typer
from cryptography.hazmat.primitives.serialization import BestAvailableEncryption
from fastapi.routing import iter_route_contexts
from starlette.testclient import TestClient

from api.cli.full.address_options import apply_tls_options, parse_public_url
from api.client import Client, MusterError
from api.rest.app import create_app
from api.rest.public_url import PublicUrlMiddleware
from service.install.storage_setup import StorageOptions, build_config
from service.settings import Settings
from tests.support.certificates import issue


def test_a_public_url_is_normalized_and_cannot_shadow_a_route(bench):
    assert parse_public_url("HTTPS://Example.org:443/ml/Muster/") == "https://example.org/ml/Muster"
    assert parse_public_url("https://example.org/") == "https://example.org"
    for segment in {route.path.split("/")[1] for route in iter_route_contexts(bench.app.routes)} - {""}:
        with pytest.raises(typer.BadParameter):
            parse_public_url(f"https://example.org/{segment}/muster")


@pytest.mark.parametrize("user", ["li@example.org", "%E6%9D%8E%2Bml"])
def test_a_notebooks_sub_path_and_its_proxys_credentials_work(bench, tmp_path, user):
    url = f"http://muster/user/{user}/proxy/8080"
    assert parse_public_url(f"{url}/") == url
    settings = Settings(home=tmp_path, public_url=url)
    settings.save()
    (tmp_path / "operator.token").write_text("o" * 64)
    with Client.of_home(tmp_path) as client:
        client.close()
        client._http = bench.operator
        link = client.link()
    assert link.startswith(f"{url}/login?code=")

    app = create_app(bench.backend, replace(bench.app.state.authenticator.config, public_url=url))
    app.router.routes = bench.routes
    browser = TestClient(app, headers={"host": bench.host, "authorization": "Basic bGk6cHc="})
    assert browser.get(f"{url}/v1/whoami").status_code == 401
    browser.get(link).raise_for_status()
    assert browser.get(f"{url}/v1/whoami").json()["name"] == "operator"
    assert browser.get(f"{url}/v1/whoami", headers={"authorization": "Bearer wrong"}).status_code == 401


@pytest.mark.parametrize("path", ["/a/../b", "/a/%2e%2e", "/a%2Fb", "/a%0a", "/a%", "/a b", "/%761"])
def test_an_ambiguous_sub_path_is_refused(path):
    with pytest.raises(typer.BadParameter):
        parse_public_url(f"https://example.org{path}")


def test_unused_options_are_not_stored(tmp_path):
    Settings(home=tmp_path).save()
    assert not any(name in (tmp_path / "settings.json").read_text() for name in ('"public_url"', '"tls_'))


def test_another_port_is_refused_with_a_page_that_names_the_remedy(bench):
    client = bench.client("u" * 64, host="muster")
    assert client.get("/v1/jobs").status_code == 200
    page = client.post("/login", headers={"origin": "http://muster:81", "accept": "text/html"})
    assert (page.status_code, "<pre>--public-url" in page.text) == (403, True)


@pytest.mark.parametrize(
    ("options", "cert", "key", "words"),
    [
        ({"days": -1}, "tls.crt", "tls.key", "expired"),
        ({"encryption": BestAvailableEncryption(b"x")}, "tls.crt", "tls.key", "is encrypted"),
        ({}, "ca.pem", "tls.key", "not the key"),
        ({}, "tls.key", "tls.key", "no certificate"),
        ({}, "tls.crt", "tls.crt", "no private key"),
    ],
)
def test_unusable_tls_files_are_refused(tmp_path, options, cert, key, words):
    issue(tmp_path, **options)
    with pytest.raises(ValueError, match=words):
        apply_tls_options(Settings(home=tmp_path), str(tmp_path / cert), tmp_path / key)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_combined_file_from_windows_is_accepted(tmp_path, encoding):
    issue(tmp_path)
    text = "".join((tmp_path / name).read_text() for name in ("tls.key", "tls.crt", "ca.pem"))
    (tmp_path / "all.pem").write_text(text, encoding, newline="\r\n")
    assert apply_tls_options(Settings(home=tmp_path), str(tmp_path / "all.pem"), None).url.startswith("https:")


def test_the_storage_ca_is_read_like_other_certificates(tmp_path):
    pem = issue(tmp_path).read_text()
    keys = {"AWS_ACCESS_KEY_ID": "id", "AWS_SECRET_ACCESS_KEY": "secret"}
    options = StorageOptions("s3://bucket/muster", "https://localhost", ca=tmp_path / "given")
    for data in (ssl.PEM_cert_to_DER_cert(pem), (tmp_path / "tls.key").read_bytes() + pem.encode()):
        options.ca.write_bytes(data)
        assert build_config(options, keys).ca_certificate == pem


@pytest.mark.parametrize(
    ("listed", "fields", "words"),
    [
        ("*.example.org", {"names": ("Muster.example.org:8443",)}, ""),
        ("*.example.org", {"public_url": "https://a.b.example.org/muster"}, "clients that use a.b.example.org"),
        (None, {}, "no subject alternative name"),
    ],
)
def test_a_certificate_for_other_names_gets_a_warning(tmp_path, capsys, listed, fields, words):
    issue(tmp_path, host=listed)
    apply_tls_options(Settings(home=tmp_path, **fields), str(tmp_path / "tls.crt"), tmp_path / "tls.key")
    warning = capsys.readouterr().err
    assert (words in warning, bool(warning)) == (True, bool(words))


def test_a_proxy_may_replace_the_sub_path_with_a_slash(bench):
    bench.app = PublicUrlMiddleware(bench.app, "http://muster/muster")
    assert [bench.client(token * 64).get("http://muster:80//v1/jobs").status_code for token in "ux"] == [200, 401]


def test_the_error_page_of_a_proxy_is_reduced_to_its_title():
    title = "400 The plain HTTP request was sent to HTTPS port"
    with Client("http://127.0.0.1:1", "token") as client, pytest.raises(MusterError, match=f"^{title}$"):
        client._check_status(httpx.Response(400, text=f"<html>\r\n<head><title>{title}</title></head>\r\n</html>"))
