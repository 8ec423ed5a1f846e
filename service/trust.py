"""Verification of TLS servers: private CAs, the certificate of the local API, and remedies for failed handshakes."""

import base64
import re
import ssl
from contextlib import suppress
from pathlib import Path

import httpx

from service.settings import decode_text

CA_VARIABLE = "MUSTER_CA_FILE"
MAX_FILE_BYTES = 1 << 20
CERTIFICATE = re.compile(r"-----BEGIN CERTIFICATE-----([\sA-Za-z0-9+/=]*)-----END CERTIFICATE-----")
DER_PREFIX = b"\x30\x82"
# OpenSSL's X509_V_FLAG_NO_CHECK_TIME and X509_V_ERR_* codes, for which Python has no names.
NO_CHECK_TIME = 0x200000
OUTSIDE_VALIDITY = (9, 10)
WRONG_HOST = (62, 64)


def read_small_file(path: Path) -> bytes:
    """Read a certificate or key file. Raises OSError, or ValueError if it is too large to be one."""
    with path.open("rb") as file:
        data = file.read(MAX_FILE_BYTES + 1)
    if len(data) > MAX_FILE_BYTES:
        raise ValueError(f"{path} exceeds {MAX_FILE_BYTES >> 20} MiB; pass a certificate or key in PEM format")
    return data


def parse_certificates(data: bytes) -> list[str]:
    """Return each certificate of a PEM or DER file as PEM, or an empty list if there is none or one is damaged."""
    with suppress(ValueError, ssl.SSLError):
        text = decode_text(data)
        bodies = CERTIFICATE.findall(text)
        if len(bodies) != text.count("BEGIN CERTIFICATE-"):
            return []
        is_der = not bodies and data.startswith(DER_PREFIX)
        encoded = [data] if is_der else map(base64.b64decode, bodies)
        certificates = [ssl.DER_cert_to_PEM_cert(item) for item in encoded]
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata="".join(certificates))
        return certificates
    return []


def read_certificates(path: Path) -> list[str]:
    """Return each certificate of a file as PEM. Raises OSError or ValueError."""
    if not (certificates := parse_certificates(read_small_file(path))):
        raise ValueError(
            f"{path} has no certificate, or a damaged one; pass a PEM file with BEGIN CERTIFICATE lines, or a DER file"
        )
    return certificates


def trust_ca(certificates: str) -> ssl.SSLContext:
    """Return a context that trusts these PEM certificates in addition to the public CAs."""
    context = httpx.create_ssl_context()
    context.load_verify_locations(cadata=certificates)
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # organizations often distribute an intermediate CA
    return context


def pin_certificate(path: Path) -> ssl.SSLContext:
    """Return a context that trusts only the first certificate of a file, under any host name and at any time.

    Local commands reach the API at an address that its certificate does not name, and must work after it expires.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.load_verify_locations(cadata=read_certificates(path)[0])
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN | NO_CHECK_TIME
    return context


def find_tls_error(error: BaseException | None) -> ssl.SSLError | None:
    """Return the failed TLS handshake that caused an error, or None. An interrupted one is a network failure."""
    while error is not None and not isinstance(error, ssl.SSLError):
        error = error.__cause__ or error.__context__
    return error if error is not None and error.errno == ssl.SSL_ERROR_SSL and "EOF" not in str(error) else None


def explain_tls_error(error: ssl.SSLError, ca_remedy: str) -> str:
    """Return the cause and remedy of a failed handshake. `ca_remedy` is the remedy for an unknown issuer."""
    if not isinstance(error, ssl.SSLCertVerificationError):
        return f"the TLS handshake failed ({error.reason}); if the server does not use TLS, change the URL to http://"
    if error.verify_code in OUTSIDE_VALIDITY:
        remedy = "check this machine's clock, or ask the server's operator to renew the certificate"
    elif error.verify_code in WRONG_HOST:
        remedy = "use a host name that the certificate lists as a subject alternative name"
    else:
        remedy = ca_remedy
    return f"the server's certificate was rejected ({error.verify_message.rstrip('.')}); {remedy}"
