"""Tests for forwarding external names to name servers run by the test."""

from __future__ import annotations

import itertools
import signal
import socket
import struct
import threading
import time
from collections.abc import Callable, Iterator

import pytest

from skep.netproxy.dns.core.forward import SCOPE_LIMIT
from skep.netproxy.dns.core.protocol import SetScopes
from skep.netproxy.dns.core.wire import Rcode, a_record, frame
from tests.unit.netproxy.dns.support import (
    DEADLINE_S,
    LOOPBACK,
    A,
    DnsProcess,
    bind_udp_and_tcp,
    dns_process,
    eventually,
    parse_response,
    query,
    record,
    resolve,
    scope,
    send_tcp,
    send_udp,
    zone,
)

Responder = Callable[[bytes, bool], list[bytes]]


def reply(data: bytes, *records: bytes, flags: int = 0x8180) -> bytes:
    """Build a response to a query that has no EDNS record."""
    header = data[:2] + struct.pack("!5H", flags, 1, len(records), 0, 0)
    return header + data[12:] + b"".join(records)


def good(data: bytes, is_tcp: bool) -> list[bytes]:
    return [reply(data, a_record(bytes((192, 0, 2, 2 if is_tcp else 1))))]


def silent(data: bytes, is_tcp: bool) -> list[bytes]:
    return []


def truncating(data: bytes, is_tcp: bool) -> list[bytes]:
    return good(data, True) if is_tcp else [reply(data, flags=0x8380)]


def forged_first(data: bytes, is_tcp: bool) -> list[bytes]:
    """Return invalid data, a wrong ID and a different question, followed by the correct
    response.
    """
    wrong = a_record(bytes((6, 6, 6, 6)))
    forged = reply(data, wrong)
    other_id = bytes((data[0] ^ 1, data[1])) + forged[2:]
    other_name = reply(query("other.example", identifier=int.from_bytes(data[:2], "big")), wrong)
    return [b"", b"noise", other_id, other_name, data, *good(data, is_tcp)]


def failing(data: bytes, is_tcp: bool) -> list[bytes]:
    return [reply(data, flags=0x8182)]


class Upstream:
    """A name server on a loopback port. Its behavior can be changed while it runs."""

    def __init__(self, responder: Responder) -> None:
        self.responder = responder
        self.received: list[tuple[int, int, bytes]] = []  # client port, query ID, message
        self.udp, self.tcp = bind_udp_and_tcp()
        self.port = self.udp.getsockname()[1]
        self.threads = [threading.Thread(target=target) for target in (self._udp, self._tcp)]
        for thread in self.threads:
            thread.start()

    @property
    def resolv_conf_line(self) -> str:
        return f"nameserver [{LOOPBACK}]:{self.port}\n"

    def _udp(self) -> None:
        while True:
            data, client = self.udp.recvfrom(65535)
            if data == b"stop":
                return
            self.received.append((client[1], int.from_bytes(data[:2], "big"), data))
            for response in self.responder(data, False):
                self.udp.sendto(response, client)

    def _tcp(self) -> None:
        while True:
            client, _ = self.tcp.accept()
            with client, client.makefile("rb") as reader:
                length = int.from_bytes(reader.read(2), "big")
                if not length:
                    return
                for response in self.responder(reader.read(length), True):
                    client.sendall(len(response).to_bytes(2, "big") + response)

    def stop(self) -> None:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as last:
            last.sendto(b"stop", (LOOPBACK, self.port))
        with socket.create_connection((LOOPBACK, self.port)) as connection:
            connection.sendall(b"\0\0")
            for thread in self.threads:
                thread.join(DEADLINE_S)
        self.udp.close()
        self.tcp.close()


@pytest.fixture(scope="module")
def dns() -> Iterator[DnsProcess]:
    with dns_process() as process:
        process.set_networks(zone("net", record("web", "10.0.0.2"), subnets=("10.0.0.0/16",)))
        process.listen(scope("s", "net", forwards=True))
        process.listen(scope("inside", "net"))
        yield process


@pytest.fixture
def upstreams(dns: DnsProcess) -> Iterator[Callable[..., list[Upstream]]]:
    """Return a factory that starts name servers and lists them in the node's resolv.conf."""
    servers: list[Upstream] = []

    def make(*responders: Responder) -> list[Upstream]:
        servers.extend(map(Upstream, responders))
        dns.resolv_conf.write_text("".join(server.resolv_conf_line for server in servers))
        return servers

    yield make
    for server in servers:
        server.stop()


UpstreamFactory = Callable[..., list[Upstream]]


def test_external_names_are_forwarded(dns: DnsProcess, upstreams: UpstreamFactory) -> None:
    [server] = upstreams(good)
    message = resolve(dns.port("s"), "example.org")
    assert (message.identifier, message.addresses) == (0x1234, ["192.0.2.1"])
    assert not message.is_authoritative
    # The query is forwarded unchanged except for its ID.
    assert server.received[0][2][2:] == query("example.org")[2:]


def test_cluster_names_are_never_forwarded(dns: DnsProcess, upstreams: UpstreamFactory) -> None:
    [server] = upstreams(good)
    for name in ("web", "unknown", "web.net"):
        resolve(dns.port("s"), name)
    assert resolve(dns.port("s"), "9.0.0.10.in-addr.arpa", 12).rcode == Rcode.NXDOMAIN
    assert resolve(dns.port("inside"), "example.org").rcode == Rcode.NXDOMAIN
    assert not server.received


def test_ids_and_ports_are_unpredictable(dns: DnsProcess, upstreams: UpstreamFactory) -> None:
    [server] = upstreams(good)
    for _ in range(30):
        resolve(dns.port("s"), "example.org")
    ports, ids = zip(*((port, identifier) for port, identifier, _ in server.received), strict=True)
    assert min(len(set(ports)), len(set(ids))) > 15
    steps = {after - before for before, after in itertools.pairwise(ids)}
    assert len(steps) > 15


def test_forged_response_is_ignored(dns: DnsProcess, upstreams: UpstreamFactory) -> None:
    upstreams(forged_first)
    assert resolve(dns.port("s"), "example.org").addresses == ["192.0.2.1"]


def test_truncated_response_is_retried_over_tcp(
    dns: DnsProcess, upstreams: UpstreamFactory
) -> None:
    upstreams(truncating)
    assert resolve(dns.port("s"), "example.org").is_truncated
    [response] = send_tcp(dns.port("s"), query("example.org"))
    assert parse_response(response).addresses == ["192.0.2.2"]


def test_unresponsive_resolver_is_skipped(dns: DnsProcess, upstreams: UpstreamFactory) -> None:
    upstreams(silent, good)
    started_at = time.monotonic()
    assert resolve(dns.port("s"), "example.org").addresses == ["192.0.2.1"]
    assert time.monotonic() - started_at >= 0.9


def test_missing_or_failing_resolver_is_skipped_without_delay(
    dns: DnsProcess, upstreams: UpstreamFactory
) -> None:
    [bad, fine] = upstreams(failing, good)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as closed:
        closed.bind((LOOPBACK, 0))
        port = closed.getsockname()[1]
    dns.resolv_conf.write_text(
        f"nameserver [{LOOPBACK}]:{port}\n{bad.resolv_conf_line}{fine.resolv_conf_line}"
    )
    assert resolve(dns.port("s"), "example.org").addresses == ["192.0.2.1"]
    assert len(bad.received) == 1


def test_query_fails_before_client_timeout_when_no_resolver_responds(
    dns: DnsProcess, upstreams: UpstreamFactory
) -> None:
    [server] = upstreams(silent)
    started_at = time.monotonic()
    assert resolve(dns.port("s"), "example.org").rcode == Rcode.SERVFAIL
    assert time.monotonic() - started_at >= 3.9
    assert len(server.received) == 2
    assert dns.status().outstanding == 0


def test_queries_fail_immediately_without_resolvers(dns: DnsProcess) -> None:
    for text in ("", "search example.org\n", None):
        if text is None:
            dns.resolv_conf.unlink()
        else:
            dns.resolv_conf.write_text(text)
        assert resolve(dns.port("s"), "example.org").rcode == Rcode.SERVFAIL


def test_changed_resolv_conf_is_reloaded(dns: DnsProcess, upstreams: UpstreamFactory) -> None:
    [first] = upstreams(good)
    assert resolve(dns.port("s"), "example.org").addresses
    second = Upstream(good)
    try:
        replacement = dns.directory / "resolv.conf.new"
        replacement.write_text(second.resolv_conf_line)
        replacement.rename(dns.resolv_conf)
        received = len(first.received)
        assert resolve(dns.port("s"), "example.org").addresses
        assert (len(first.received), len(second.received)) == (received, 1)
    finally:
        second.stop()


def test_client_disconnect_drops_its_pending_queries(
    dns: DnsProcess, upstreams: UpstreamFactory
) -> None:
    upstreams(silent)
    data = query("example.org")
    with socket.create_connection((LOOPBACK, dns.port("s")), timeout=DEADLINE_S) as client:
        client.sendall((len(data).to_bytes(2, "big") + data) * 3)
        eventually(lambda: dns.status().outstanding == 3)
    eventually(lambda: dns.status().outstanding == 0, timeout_s=2.0)


def test_scope_may_close_with_pending_queries(dns: DnsProcess, upstreams: UpstreamFactory) -> None:
    [server] = upstreams(silent)
    port = dns.listen(scope("brief", "net", forwards=True))
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
        client.sendto(query("example.org"), (LOOPBACK, port))
        eventually(lambda: dns.status().outstanding == 1)
        dns.request(SetScopes(unlisten=("brief",)))
        server.responder = good
        eventually(lambda: dns.status().outstanding == 0)
    assert resolve(dns.port("s"), "example.org", A).addresses == ["192.0.2.1"]


def test_long_response_is_truncated_over_udp(dns: DnsProcess, upstreams: UpstreamFactory) -> None:
    def long(data: bytes, is_tcp: bool) -> list[bytes]:
        return [reply(data, *(a_record(bytes((192, 0, 2, n))) for n in range(100)))]

    upstreams(long)
    assert parse_response(send_udp(dns.port("s"), query("example.org"))).is_truncated
    [response] = send_tcp(dns.port("s"), query("example.org"))
    assert len(parse_response(response).addresses) == 100


def ignoring_dead_zone(data: bytes, is_tcp: bool) -> list[bytes]:
    return [] if b"\4dead" in data else good(data, is_tcp)


def test_unresponsive_zone_does_not_affect_other_names_on_a_tcp_connection(
    dns: DnsProcess, upstreams: UpstreamFactory
) -> None:
    upstreams(ignoring_dead_zone)
    queries = [*(query(f"n{number}.dead.example") for number in range(100)), query("ok.example")]
    with socket.create_connection((LOOPBACK, dns.port("s")), timeout=DEADLINE_S) as client:
        client.sendall(b"".join(map(frame, queries)))
        assert parse_response(client.recv(512)[2:]).addresses == ["192.0.2.1"]


def test_client_may_disconnect_while_its_query_displaces_others(
    dns: DnsProcess, upstreams: UpstreamFactory
) -> None:
    upstreams(ignoring_dead_zone)
    message = frame(query("dead.example"))
    with socket.create_connection((LOOPBACK, dns.port("s")), timeout=DEADLINE_S) as client:
        client.sendall(message * SCOPE_LIMIT)
        eventually(lambda: dns.status().outstanding == SCOPE_LIMIT)
        dns.process.send_signal(signal.SIGSTOP)
        client.sendall(message)
    dns.process.send_signal(signal.SIGCONT)
    eventually(lambda: dns.status().outstanding == 0)
    assert "level=ERROR" not in (dns.directory / "state/dns.log").read_text()


@pytest.mark.slow
def test_unresponsive_zone_does_not_affect_other_names(
    dns: DnsProcess, upstreams: UpstreamFactory
) -> None:
    upstreams(ignoring_dead_zone)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
        for number in range(300):
            client.sendto(query(f"n{number}.dead.example"), (LOOPBACK, dns.port("s")))
            if number % 10 == 9:
                assert resolve(dns.port("s"), "ok.example").addresses == ["192.0.2.1"]
        client.settimeout(DEADLINE_S)
        codes = [parse_response(client.recv(512)).rcode for _ in range(300 - SCOPE_LIMIT)]
        assert set(codes) == {Rcode.SERVFAIL}
        assert dns.status().outstanding <= SCOPE_LIMIT
        assert resolve(dns.port("s"), "web").addresses == ["10.0.0.2"]
    # The process is stopped while those queries are still pending.
