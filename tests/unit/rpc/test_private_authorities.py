"""TLS clients trust the private CAs that Docker trusts."""

from __future__ import annotations

import contextlib
import datetime
import socket
import ssl
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from skep.rpc import registries
from skep.swarmimport import engine
from skep.worker.adapters import fetch

HOST = "registry.example.org"


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    """A CA without the key usage extension, as `openssl req -x509` makes it, and a certificate."""
    key, now = ec.generate_private_key(ec.SECP256R1()), datetime.datetime.now(datetime.UTC)
    authority = x509.Name.from_rfc4514_string("CN=Private CA")
    server = x509.Name.from_rfc4514_string(f"CN={HOST}")
    for file, subject, extension in (
        ("ca.pem", authority, x509.BasicConstraints(ca=True, path_length=None)),
        ("cert.pem", server, x509.SubjectAlternativeName([x509.DNSName(HOST)])),
    ):
        serial = x509.random_serial_number()
        builder = x509.CertificateBuilder(authority, subject, key.public_key(), serial)
        builder = builder.not_valid_before(now).not_valid_after(now + datetime.timedelta(days=1))
        certificate = builder.add_extension(extension, critical=False).sign(key, hashes.SHA256())
        (tmp_path / file).write_bytes(certificate.public_bytes(serialization.Encoding.PEM))
    form = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8
    (tmp_path / "key.pem").write_bytes(key.private_bytes(*form, serialization.NoEncryption()))
    return tmp_path


def shake_hands(context: ssl.SSLContext, directory: Path) -> None:
    """Raise SSLCertVerificationError unless a client accepts the directory's certificate."""
    serving = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    serving.load_cert_chain(directory / "cert.pem", directory / "key.pem")
    requests, responses = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = context.wrap_bio(responses, requests, server_hostname=HOST)
    for side in (client, serving.wrap_bio(requests, responses, server_side=True)):
        with contextlib.suppress(ssl.SSLWantReadError):
            side.do_handshake()
    client.do_handshake()


def test_registry_is_trusted_through_docker(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(registries, "DOCKER_CERTS_DIR", directory)
    (directory / HOST).mkdir()
    (directory / HOST / "ca.crt").symlink_to(directory / "ca.pem")
    shake_hands(registries.create_registry_tls_context(HOST), directory)
    with pytest.raises(ssl.SSLCertVerificationError):
        shake_hands(registries.create_registry_tls_context("another.example.org"), directory)


def test_registry_is_trusted_through_the_system(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(registries, "CA_BUNDLES", (f"{directory}/missing", f"{directory}/ca.pem"))
    shake_hands(registries.create_registry_tls_context(HOST), directory)


def test_swarm_is_trusted_through_docker(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DOCKER_TLS_VERIFY", "1")
    monkeypatch.setenv("DOCKER_CERT_PATH", str(directory))
    context = engine._load_tls_context()
    assert context is not None
    shake_hands(context, directory)


def test_autoscaling_url_is_trusted_through_the_system(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    serving = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    serving.load_cert_chain(directory / "cert.pem", directory / "key.pem")
    client, server = socket.socketpair()
    server.settimeout(30)
    monkeypatch.setenv("SSL_CERT_FILE", str(directory / "ca.pem"))
    monkeypatch.setattr(fetch, "_open_socket", lambda *_: client)
    with ThreadPoolExecutor() as pool:
        accepted = pool.submit(serving.wrap_socket, server, server_side=True)
        with contextlib.closing(fetch._connect(urlsplit(f"https://{HOST}/"))):
            accepted.result().close()
