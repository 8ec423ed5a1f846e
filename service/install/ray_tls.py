"""Certificates for mutual TLS between Ray's processes.

The authority's key derives from Ray's token, whose holders already control the cluster. Each machine can thus issue a
certificate for its current addresses, and there is no further secret to distribute.
"""

import hmac
import ipaddress
import socket
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

import psutil
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from service.settings import Settings, read_token, write_private

AUTHORITY = x509.Name.from_rfc4514_string("CN=Muster cluster authority")
VALIDITY = datetime(2020, 1, 1, tzinfo=UTC), datetime(2120, 1, 1, tzinfo=UTC)
"""A certificate is valid for as long as the token."""


def prepare_tls(settings: Settings) -> dict[str, str]:
    """Issue this machine's certificate unless it exists, and return Ray's variables."""
    token = read_token(settings.home, "ray").encode()
    names = _list_names(settings.ray_endpoint[0])
    # Machines may share the home directory.
    path = settings.home / "ray-tls" / f"{hmac.digest(token, repr(names).encode(), 'sha256').hex()[:16]}.pem"
    if not path.exists():
        _issue(path, token, names)
    files = {"RAY_TLS_SERVER_CERT": path, "RAY_TLS_SERVER_KEY": path, "RAY_TLS_CA_CERT": path.with_suffix(".ca")}
    return {"RAY_USE_TLS": "1"} | {name: str(file) for name, file in files.items()}


def _list_names(head: str) -> list[str]:
    """Return the certificate's names: this machine's addresses, and the head's, which may reach it through NAT."""
    families = socket.AF_INET, socket.AF_INET6
    names = {each.address for found in psutil.net_if_addrs().values() for each in found if each.family in families}
    with suppress(OSError):  # the head has not started, so this is another machine
        names |= {str(found[4][0]) for found in socket.getaddrinfo(head, None)}
    return sorted(name for name in {*names, head, "localhost"} if "%" not in name)


def _issue(path: Path, token: bytes, names: list[str]) -> None:
    secret = int.from_bytes(hmac.digest(token, b"muster ray tls authority", "sha256")) >> 1
    authority = ec.derive_private_key(secret + 1, ec.SECP256R1())
    key = ec.generate_private_key(ec.SECP256R1())

    def sign(subject: x509.Name, holder: ec.EllipticCurvePrivateKey, extension: x509.ExtensionType) -> str:
        builder = x509.CertificateBuilder(AUTHORITY, subject, holder.public_key(), x509.random_serial_number())
        builder = builder.not_valid_before(VALIDITY[0]).not_valid_after(VALIDITY[1])
        signed = builder.add_extension(extension, critical=holder is authority).sign(authority, hashes.SHA256())
        return signed.public_bytes(serialization.Encoding.PEM).decode()

    subject = x509.Name.from_rfc4514_string("CN=Muster node")
    alternatives = map(_encode_name, names)
    pem = key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    path.parent.mkdir(0o700, exist_ok=True)
    write_private(path.with_suffix(".ca"), sign(AUTHORITY, authority, x509.BasicConstraints(ca=True, path_length=0)))
    write_private(path, sign(subject, key, x509.SubjectAlternativeName(alternatives)) + pem.decode())


def _encode_name(name: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(name))
    except ValueError:
        return x509.DNSName(name)
