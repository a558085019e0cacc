"""An authoritative DNS server for tests: Knot, with a zone that accepts RFC 2136 updates."""

from __future__ import annotations

import base64
import os
import re
import secrets
import shutil
import socket
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from tests.support.local_cluster import eventually

IS_AVAILABLE = all(map(shutil.which, ("knotd", "lego"))) and os.geteuid() == 0
SKIP_REASON = "requires root, Knot and lego: apt-get install knot lego"
ZONE, NAME_SERVER = "example.org", "ns.example.org"
STARTED_S = 20.0
_CONFIG = """
server:
    rundir: {directory}
    listen: {address}@53
    udp-workers: 1
    tcp-workers: 1
database:
    storage: {directory}
key:
  - id: skep
    algorithm: hmac-sha256
    secret: {key}
acl:
  - id: update
    key: skep
    action: update
zone:
  - domain: {zone}
    file: {directory}/zone
    acl: update
"""


@dataclass(frozen=True)
class Knot:
    """A running server."""

    address: str
    """Its loopback address. The port is 53, because lego queries name servers only there."""
    key: str
    prefix: tuple[str, ...]
    """Runs a command with a hosts file that resolves the zone's name server."""

    def credentials(self, **changes: str) -> dict[str, str]:
        """Return lego's variables. The keys of `changes` omit the provider's prefix."""
        values = {
            "NAMESERVER": f"{self.address}:53",
            "TSIG_ALGORITHM": "hmac-sha256.",
            "TSIG_KEY": "skep",
            "TSIG_SECRET": self.key,
            "POLLING_INTERVAL": "1",
            "SEQUENCE_INTERVAL": "1",
        }
        prefix = find_provider()[1]
        return {f"{prefix}_{name}": value for name, value in (values | changes).items()}


def find_provider() -> tuple[str, str]:
    """Return the installed lego's code for RFC 2136, and the prefix of its variables."""
    for code in ("rfc2136", "dnsupdate"):
        command, environment = ("lego", "dnshelp", "-c", code), os.environ | {"LEGO_PATH": "/"}
        result = subprocess.run(command, env=environment, capture_output=True, text=True)
        if match := re.search(r'"(\w+)_NAMESERVER"', result.stdout):
            return code, match[1]
    raise AssertionError("lego does not support RFC 2136")


def new_key() -> str:
    return base64.b64encode(secrets.token_bytes(32)).decode()


@contextmanager
def knot(records: str = "") -> Iterator[Knot]:
    """Serve `ZONE`, in which no host has an address, with further lines for its zone file."""
    address, key = f"127.53.{secrets.randbelow(256)}.{1 + secrets.randbelow(254)}", new_key()
    # The path of the control socket must be short.
    with tempfile.TemporaryDirectory(prefix="knot-") as name:
        config, hosts = Path(name, "knot.conf"), Path(name, "hosts")
        config.write_text(_CONFIG.format(directory=name, address=address, key=key, zone=ZONE))
        Path(name, "zone").write_text(
            f"$TTL 1\n@ SOA ns admin 1 60 60 600 1\n@ NS ns\nns A {address}\n{records}"
        )
        hosts.write_text(f"{Path('/etc/hosts').read_text()}\n{address} {NAME_SERVER}\n")
        script = f'mount --bind {hosts} /etc/hosts && exec "$@"'
        with subprocess.Popen(("knotd", "-c", str(config)), stdout=subprocess.DEVNULL) as process:
            try:
                eventually(lambda: _is_listening(address), STARTED_S, "knotd is listening")
                yield Knot(address, key, ("unshare", "--mount", "sh", "-c", script, "sh"))
            finally:
                process.kill()


def _is_listening(address: str) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((address, 53)) == 0
