"""A private CA and a server certificate for tests."""

from datetime import timedelta

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from service.clock import utc_now


def issue(folder, days=1, encryption=None, host="localhost"):
    """Write ca.pem, and tls.crt and tls.key for a host, if there is one. Returns the CA's path."""
    ca_key, key = (ec.generate_private_key(ec.SECP256R1()) for _ in range(2))
    ca_name, name = map(x509.Name.from_rfc4514_string, ("CN=ca", "CN=server"))
    period = utc_now() - timedelta(days=2), utc_now() + timedelta(days=days)
    names = x509.SubjectAlternativeName([x509.DNSName(host)]) if host else x509.BasicConstraints(False, None)
    for file, subject, owner, extension in (
        ("ca.pem", ca_name, ca_key, x509.BasicConstraints(ca=True, path_length=None)),
        ("tls.crt", name, key, names),
    ):
        builder = x509.CertificateBuilder(ca_name, subject, owner.public_key(), x509.random_serial_number(), *period)
        certificate = builder.add_extension(extension, critical=False).sign(ca_key, SHA256())
        (folder / file).write_bytes(certificate.public_bytes(Encoding.PEM))
    (folder / "tls.key").write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, encryption or NoEncryption()))
    return folder / "ca.pem"
