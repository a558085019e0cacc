"""Measure a repeated `skep ps` over SSH and over a direct connection, on a slow link.

Both use the same link, which delays every frame, so that each handshake pays its round trips. The
commands alternate. The first command over SSH also logs in, and is reported separately.
"""

from __future__ import annotations

import shutil
import socket
import tempfile
import time
from collections.abc import Iterable
from pathlib import Path

from bench.report import Effort, Row, paired, run, skipped, with_max_ratio
from tests.support import netns
from tests.support.ssh_site import HOSTS, Laptop, create_network, run_site, use_laptop
from tests.topologies.lab.delay import SlowLink

ROUND_TRIP_S = 0.05
LIMIT = 1.5
REPEATED = "repeated skep ps over SSH"


def main() -> None:
    """Run the benchmark and print its results."""
    run("ssh", "measure commands over SSH", measure)


def measure(effort: Effort) -> Iterable[Row]:
    """Time `skep ps` with two contexts for the same manager."""
    if reason := netns.unavailable_reason() or ("" if shutil.which("sshd") else "sshd not found"):
        yield skipped(REPEATED, reason)
        return
    link = SlowLink()
    link.delay_s = ROUND_TRIP_S / 2
    with (
        tempfile.TemporaryDirectory() as directory,
        create_network(link) as (servers, host),
        run_site(Path(directory), servers, managers=1) as site,
        use_laptop(site, host) as laptop,
    ):
        (control,) = site.control_addresses
        port = int(control.rpartition(":")[2])
        # The manager listens on a loopback address.
        servers.configure("sysctl -qw net.ipv4.conf.all.route_localnet=1")
        servers.nft(
            "table ip direct { chain prerouting { type nat hook prerouting priority -100; "
            f"tcp dport {port} dnat to {control}; }}; }}"
        )
        stack = Path(directory, "compose.yaml")
        stack.write_text("services: {web: {command: sleep 1000, restart: always}}")
        site.cluster.skep("up", "-p", "shop", "-f", str(stack))
        laptop.import_context(site, site.addresses, "ssh")
        laptop.import_context(site, [f"{HOSTS[0]}:{port}"], "direct")
        direct_s = _time_ps(laptop, "direct")
        yield Row("first skep ps over SSH", "s", _time_ps(laptop, "ssh"), "direct", direct_s)
        yield Row("TCP handshake", "s", host.call(lambda: _time_handshake(port)))
        trials = range(effort.select(30, 10, 1))
        pairs = [(_time_ps(laptop, "ssh"), _time_ps(laptop, "direct")) for _ in trials]
        row = paired(Row(REPEATED, "s", None, "direct"), *zip(*pairs, strict=True))
        yield with_max_ratio(row, LIMIT)


def _time_ps(laptop: Laptop, context: str) -> float:
    started_at = time.perf_counter()
    output = laptop.skep("ps", "-p", "shop", "--context", context)
    assert "web" in output, output
    return time.perf_counter() - started_at


def _time_handshake(port: int) -> float:
    started_at = time.perf_counter()
    socket.create_connection((HOSTS[0], port)).close()
    return time.perf_counter() - started_at


if __name__ == "__main__":
    main()
