"""The public URL, the API's certificate files, and the refusal of other addresses."""

import ssl

import pytest
import typer
from cryptography.hazmat.primitives.serialization import BestAvailableEncryption
from fastapi.routing import iter_route_contexts

from api.cli.full.address_options import apply_tls_options, parse_public_url
from service.install.storage_setup import StorageOptions, build_config
from service.settings import Settings
from tests.certificates import issue


def test_a_public_url_is_normalized_and_cannot_shadow_a_route(bench):
    assert parse_public_url("HTTPS://Example.org:443/ml/Muster/") == "https://example.org/ml/Muster"
    assert parse_public_url("https://example.org/") == "https://example.org"
    for segment in {route.path.split("/")[1] for route in iter_route_contexts(bench.app.routes)} - {""}:
        with pytest.raises(typer.BadParameter):
            parse_public_url(f"https://example.org/{segment}/muster")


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
    pem, keys = issue(tmp_path).read_text(), {"AWS_ACCESS_KEY_ID": "id", "AWS_SECRET_ACCESS_KEY": "secret"}
    options = StorageOptions("s3://bucket/muster", "https://localhost", ca=tmp_path / "given")
    for data in (ssl.PEM_cert_to_DER_cert(pem), (tmp_path / "tls.key").read_bytes() + pem.encode()):
        options.ca.write_bytes(data)
        assert build_config(options, keys).ca_certificate == pem
