"""TLS for the API: validation of its certificate and key, and their reloading after a renewal."""

import os
import ssl
from collections.abc import Iterable
from contextlib import suppress
from datetime import datetime
from pathlib import Path

import structlog
from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes

from service.settings import decode_text
from service.trust import DER_PREFIX, read_certificates, read_small_file

log = structlog.get_logger()


def load_server_context(cert: Path, key: Path) -> ssl.SSLContext:
    """Return a context that serves a certificate chain. Raises OSError, or ValueError with the remedy."""
    chain = read_certificates(cert)
    private = _read_key(key)
    matches = [_parse(item).public_key() == private.public_key() for item in chain]
    if not any(matches):
        raise ValueError(f"{key} is not the key of the certificate in {cert}; pass the key that it was issued for")
    if not matches[0]:
        raise ValueError(f"{cert} is in the wrong order; put the server's certificate first, and then its issuers")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    encoding = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    # OpenSSL loads keys only from paths, and only in strict PEM. This file exists only in memory.
    with open(os.memfd_create("tls"), "wb", buffering=0) as file:
        file.write("".join(chain).encode() + private.private_bytes(*encoding))
        try:
            context.load_cert_chain(f"/proc/self/fd/{file.fileno()}")
        except ssl.SSLError as error:
            raise ValueError(f"OpenSSL refuses {cert} ({error.reason}); issue a stronger certificate") from error
    return context


def check_validity(cert: Path, now: datetime) -> None:
    """Raise ValueError if the server's certificate has expired or is not valid yet."""
    leaf = _parse(read_certificates(cert)[0])
    if now > leaf.not_valid_after_utc:
        raise ValueError(f"{cert} expired on {leaf.not_valid_after_utc:%Y-%m-%d %H:%M} UTC; renew the certificate")
    if now < leaf.not_valid_before_utc:
        raise ValueError(f"{cert} is not valid before {leaf.not_valid_before_utc:%Y-%m-%d %H:%M} UTC; check the clock")


def find_name_problem(cert: Path, hosts: Iterable[str]) -> str:
    """Return why clients would reject the certificate for its names, or an empty string."""
    try:
        listed = _parse(read_certificates(cert)[0]).extensions.get_extension_for_class(x509.SubjectAlternativeName)
    except x509.ExtensionNotFound:
        return f"{cert} has no subject alternative name, which browsers require; issue it with one"
    names = [str(item.value).lower() for item in listed.value]
    for host in hosts:
        if host not in names and f"*.{host.partition('.')[2]}" not in names:
            return f"{cert} is for {', '.join(names)}, so clients that use {host} reject it; issue it for that name"
    return ""


def _parse(certificate: str) -> x509.Certificate:
    return x509.load_pem_x509_certificate(certificate.encode())


def _read_key(path: Path) -> PrivateKeyTypes:
    data = read_small_file(path)
    lines = "\n".join(line.strip() for line in decode_text(data).splitlines())
    try:
        with suppress(ValueError, UnsupportedAlgorithm):
            if data.startswith(DER_PREFIX[:1]) and "-----BEGIN" not in lines:
                return serialization.load_der_private_key(data, None)
            return serialization.load_pem_private_key(lines.encode(), None)
    except TypeError as error:  # a password is required
        raise ValueError(f"{path} is encrypted; decrypt it with `openssl pkey -in {path} -out NEW.key`") from error
    raise ValueError(f"{path} has no private key; pass a PEM file with a BEGIN PRIVATE KEY line as --tls-key")


class CertificateReloader:
    """Serves the current content of the files, so that a renewal needs no restart."""

    def __init__(self, cert: Path, key: Path) -> None:
        self._files = cert, key
        self._version = self._read_version()
        self.context = load_server_context(cert, key)
        self._current = self.context
        self.context.sni_callback = self._select_context  # OpenSSL also calls it for a handshake without a name

    def _select_context(self, connection: ssl.SSLSocket | ssl.SSLObject, *_: object) -> None:
        version = self._read_version()
        if version != self._version:
            self._version = version
            try:
                self._current = load_server_context(*self._files)
                log.info("reloaded the TLS certificate", file=str(self._files[0]))
            except (OSError, ValueError) as error:  # a renewal replaces one file after the other
                log.warning("keeping the previous TLS certificate", why=str(error))
        connection.context = self._current

    def _read_version(self) -> list[tuple[int, int]]:
        with suppress(OSError):  # loading reports it
            return [(status.st_ino, status.st_ctime_ns) for status in map(Path.stat, self._files)]
        return []
