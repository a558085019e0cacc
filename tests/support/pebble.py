"""An ACME CA for tests: Pebble, with a DNS server that resolves every name to the cluster."""

from __future__ import annotations

import datetime
import ipaddress
import json
import os
import shutil
import socket
import ssl
import subprocess
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from tests.support.local_cluster import eventually
from tests.support.ports import find_free_ports

PROGRAMS = ("pebble", "pebble-challtestsrv")
IS_INSTALLED = all(map(shutil.which, PROGRAMS))
SKIP_REASON = "pebble not found: apt-get install pebble"
HOST = "127.0.0.1"
STARTED_S = 20.0


@dataclass(frozen=True)
class Pebble:
    """A running Pebble server."""

    directory: str
    """URL of the ACME directory."""
    own_root: Path
    """CA file for verifying Pebble's HTTPS endpoint."""
    root: str
    """Root certificate, in PEM format, for verifying the certificates that Pebble issues."""
    outage: Callable[[], AbstractContextManager[None]]
    """Stops Pebble for the duration of a block. It then has a new root, and no accounts."""


def write_identity(directory: Path, host: str, server: str) -> tuple[Path, Path]:
    """Write a self-signed certificate and key for a server's address, and return their paths."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, server)])
    now = datetime.datetime.now(datetime.UTC)
    address = x509.IPAddress(ipaddress.ip_address(host))
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - datetime.timedelta(days=1))
        .not_valid_after(now + datetime.timedelta(days=1))
        .add_extension(x509.SubjectAlternativeName([address]), critical=False)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .sign(key, hashes.SHA256())
    )
    chain, private = directory / f"{server}.pem", directory / f"{server}-key.pem"
    pem = serialization.Encoding.PEM
    chain.write_bytes(certificate.public_bytes(pem))
    plain = serialization.NoEncryption()
    private.write_bytes(key.private_bytes(pem, serialization.PrivateFormat.PKCS8, plain))
    return chain, private


@contextmanager
def pebble(
    directory: Path,
    address: str,
    http_port: int = 80,
    lifetime_s: int = 90 * 86400,
    host: str = HOST,
    *,
    resolver: str = "",
) -> Iterator[Pebble]:
    """Run a CA at `host` that validates the challenges for every name at `address`.

    With `resolver` (IP:PORT), it looks up names there instead.
    """
    chain, private = write_identity(directory, host, "pebble")
    api, management, dns, control = find_free_ports(4, host)
    config = {
        "listenAddress": f"{host}:{api}",
        "managementListenAddress": f"{host}:{management}",
        "certificate": str(chain),
        "privateKey": str(private),
        "httpPort": http_port,
        "tlsPort": 5001,
        "certificateValidityPeriod": lifetime_s,
    }
    path = directory / "pebble.json"
    path.write_text(json.dumps({"pebble": config}))
    environ = {**os.environ, "PEBBLE_VA_NOSLEEP": "1", "PEBBLE_WFE_NONCEREJECT": "0"}
    if resolver:
        environ["PEBBLE_AUTHZREUSE"] = "100"  # Like Let's Encrypt.
    dns_flags = ("-defaultIPv4", address, "-defaultIPv6", "", "-dns01", f"{host}:{dns}")
    disable_flags = ("-http01", "", "-https01", "", "-tlsalpn01", "")
    with open(directory / "pebble.log", "ab") as log:
        running: list[subprocess.Popen[bytes]] = []

        def start(port: int, *command: str) -> None:
            running.append(subprocess.Popen(command, env=environ, stdout=log, stderr=log))
            eventually(lambda: _is_open(host, port), STARTED_S, f"{command[0]} is listening")

        start_ca = partial(
            start, api, "pebble", "-config", str(path), "-dnsserver", resolver or f"{host}:{dns}"
        )

        @contextmanager
        def outage() -> Iterator[None]:
            running[-1].kill()
            running[-1].wait()
            yield
            start_ca()

        try:
            flags = ("-management", f"{host}:{control}", *dns_flags, *disable_flags)
            start(control, "pebble-challtestsrv", *flags)
            start_ca()
            eventually(lambda: _is_open(host, management), STARTED_S, "pebble is listening")
            tls_context = ssl.create_default_context(cafile=str(chain))
            with urllib.request.urlopen(
                f"https://{host}:{management}/roots/0", context=tls_context
            ) as response:
                yield Pebble(f"https://{host}:{api}/dir", chain, response.read().decode(), outage)
        finally:
            for process in running:
                process.kill()
                process.wait()


def _is_open(host: str, port: int) -> bool:
    try:
        socket.create_connection((host, port), timeout=1.0).close()
    except OSError:
        return False
    return True
