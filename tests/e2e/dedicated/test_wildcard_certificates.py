"""Certificates through DNS-01 challenges, with lego, Pebble, Knot and the router."""

from __future__ import annotations

import contextlib
import socket
import ssl
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.support import knot, pebble
from tests.support.local_cluster import LocalCluster, eventually, is_alive, local_cluster
from tests.support.traefik import install_traefik

pytestmark = [
    pytest.mark.skipif(not pebble.IS_INSTALLED, reason=pebble.SKIP_REASON),
    pytest.mark.skipif(not knot.IS_AVAILABLE, reason=knot.SKIP_REASON),
]
HTTP_PORT, HTTPS_PORT = 8280, 8643
HOSTS = ("example.org", "shop.example.org")
ISSUED_S = 90.0
# Certificates are renewed after two thirds of their lifetime.
SHORT_LIFETIME_S = 45


@dataclass(frozen=True)
class Site:
    """A cluster with a router, its CA and its DNS server."""

    cluster: LocalCluster
    authority: pebble.Pebble
    dns: knot.Knot
    directory: Path

    def add_domain(self, *flags: str, extra: str = "", **changes: str) -> str:
        path, variables = self.directory / "dns.env", self.dns.credentials(**changes)
        path.write_text("".join(f"{k}={v}\n" for k, v in variables.items()) + extra)
        return self.cluster.skep(
            *("ingress", "domain", "add", knot.ZONE, "--provider", knot.find_provider()[0]),
            *("--credentials", str(path), "--resolver", self.dns.address, *flags),
            within_s=ISSUED_S,
        )

    def fail_to_add_domain(self, *flags: str, **changes: str) -> str:
        with pytest.raises(AssertionError) as failure:
            self.add_domain(*flags, **changes)
        return str(failure.value)

    def served(self) -> bytes | None:
        """Return the valid certificate that the router presents for all hosts, if any."""
        context = ssl.create_default_context(cadata=self.authority.root)
        address, presented = (str(self.cluster.workers()[0]["address"]), HTTPS_PORT), set()
        for host in HOSTS:
            try:
                with (
                    socket.create_connection(address) as plain,
                    context.wrap_socket(plain, server_hostname=host) as secured,
                ):
                    presented.add(secured.getpeercert(binary_form=True))
            except OSError:
                return None
        return presented.pop() if len(presented) == 1 else None

    def find_order(self) -> tuple[int, str] | None:
        """Return the PID and the command line of a lego that has an order at this CA."""
        for path in Path("/proc").glob("[0-9]*/cmdline"):
            with contextlib.suppress(OSError):
                words = path.read_text().split("\0")
                if words[0].endswith("lego") and f"--server={self.authority.directory}" in words:
                    return int(path.parent.name), " ".join(words)
        return None


@contextlib.contextmanager
def start_site(
    directory: Path, managers: int, lifetime_s: int = 86400, records: str = ""
) -> Iterator[Site]:
    with (
        knot.knot(records) as dns,
        pebble.pebble(directory, "127.0.0.1", 80, lifetime_s, resolver=f"{dns.address}:53") as ca,
        local_cluster(
            directory / "home",
            *("--managers", str(managers), "--workers", "1"),
            stack=None,
            prefix=dns.prefix,
        ) as cluster,
    ):
        cluster.skep(
            *("ingress", "enable", "--program", install_traefik()),
            *("--certificates", ca.directory, "--ca-file", str(ca.own_root)),
            *("--http-port", str(HTTP_PORT), "--https-port", str(HTTPS_PORT)),
            within_s=60.0,
        )
        yield Site(cluster, ca, dns, directory)


def test_failed_orders_name_their_cause_and_keep_the_certificate(tmp_path: Path) -> None:
    with start_site(tmp_path, managers=1) as site:
        cluster = site.cluster
        provider, prefix = knot.find_provider()
        assert f"{prefix}_TYPO is not a variable of {provider}" in site.fail_to_add_domain(TYPO="x")
        assert "lego does not know 'other'" in site.fail_to_add_domain("--provider", "other")
        assert not cluster.sdk.secrets.list()

        site.add_domain()
        routes = (f"--http=host={host},port=80,tls=auto" for host in HOSTS)
        cluster.skep("service", "create", "-d", "--name=shop", "--replicas=0", *routes, "sleep")
        first = eventually(site.served, ISSUED_S, "the certificate")

        # The CA would not ask for new records if lego had kept the authorizations.
        wrong_key = knot.new_key()
        error = site.fail_to_add_domain(TSIG_SECRET=wrong_key)
        assert f"{provider} did not create the DNS record; check the credentials" in error
        rows = cluster.rows("ingress", "ls")
        assert [row["host"] for row in rows] == ["*.example.org", *HOSTS]
        assert all(row["certificate_expires"] and "credentials" in row["problem"] for row in rows)

        # This server accepts the update, but is not the zone's name server.
        with knot.knot() as other:
            error += site.fail_to_add_domain(
                NAMESERVER=other.address, TSIG_SECRET=other.key, PROPAGATION_TIMEOUT="2"
            )
        assert "the DNS record did not propagate in time" in error
        assert site.served() == first

        site.add_domain()
        eventually(lambda: site.served() not in (first, None), ISSUED_S, "a new certificate")
        names = [secret.name for secret in cluster.sdk.secrets.list()]
        assert names == ["ingress-account", "ingress-any.example.org"]
        assert (tmp_path / "pebble.log").read_text().count("accounts in memory") == 1

        # This covers all logs. The database is encrypted.
        keys = (site.dns.key, wrong_key, other.key)
        holders = {
            path.relative_to(tmp_path / "home")
            for path in (tmp_path / "home").rglob("*")
            if path.is_file() and any(key.encode() in path.read_bytes() for key in keys)
        }
        assert not holders
        assert not any(key in error + cluster.skep("audit") for key in keys)

        cluster.skep("ingress", "domain", "rm", knot.ZONE)
        assert "DNS:" not in cluster.skep("ingress", "ls")
        assert site.served()


def test_domain_with_a_wildcard_cname_record(tmp_path: Path) -> None:
    with start_site(tmp_path, managers=1, records="* CNAME home.example.net.\n") as site:
        assert "check the domain, its CNAME records" in site.fail_to_add_domain()
        site.add_domain(extra="LEGO_DISABLE_CNAME_SUPPORT=true")
        eventually(site.served, ISSUED_S, "the certificate")


def test_next_leader_restarts_the_order_and_renews_the_certificate(tmp_path: Path) -> None:
    with start_site(tmp_path, managers=3, lifetime_s=SHORT_LIFETIME_S) as site:
        cluster = site.cluster

        def interrupt_order(interrupt: Callable[[], object]) -> None:
            order = eventually(site.find_order, ISSUED_S, "an order")
            assert order is not None
            assert site.dns.key not in order[1]
            interrupt()
            eventually(lambda: not is_alive(order[0]), ISSUED_S, "the end of lego")

        # With this pause between its two records, lego cannot finish by itself.
        site.add_domain("--detach", SEQUENCE_INTERVAL="3000")
        interrupt_order(cluster.sdk.managers.transfer_leadership)
        interrupt_order(lambda: site.add_domain("--detach", SEQUENCE_INTERVAL="2000"))
        leader = cluster.leader()
        interrupt_order(lambda: cluster.kill(leader))
        cluster.start(leader)
        interrupt_order(lambda: site.add_domain("--detach", SEQUENCE_INTERVAL="8"))
        interrupt_order(cluster.sdk.managers.transfer_leadership)
        first = eventually(site.served, ISSUED_S, "the certificate")
        eventually(lambda: site.served() not in (first, None), ISSUED_S, "its renewal")
