"""The router's certificate for hostnames that have none.

Traefik would otherwise generate one on every start, and respond with 404 until it is done.
"""

from __future__ import annotations

import datetime
import time

from skep.netproxy.linux import keyprocess

LIFETIME = datetime.timedelta(days=3650)
COMMON_NAME = b"no certificate for this name"


def self_signed() -> tuple[str, str]:
    """Generate a self-signed certificate, and return it and its private key in PEM format."""
    certificate, key = keyprocess.run(_generate, COMMON_NAME).decode().split("\0")
    return certificate, key


def _generate(common_name: bytes) -> bytes:
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec

    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, common_name.decode())])
    now = datetime.datetime.fromtimestamp(time.time(), datetime.UTC)
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - datetime.timedelta(days=1))
        .not_valid_after(now + LIFETIME)
        .sign(key, hashes.SHA256())
    )
    pem = serialization.Encoding.PEM
    plain = serialization.NoEncryption()
    private = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, plain)
    return certificate.public_bytes(pem) + b"\0" + private
