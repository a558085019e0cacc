"""Figures of every process: metrics over HTTP, loop stalls, collector pauses.

Only mains use this; it is made of process-wide things (the default registry, the garbage
collector's callbacks) that a simulated process must not touch. Scrapes are answered in a thread of
Prometheus' own, which only reads numbers that the loop writes.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import ipaddress
import socket  # noqa: TID251 - scrapes are answered beside the loop
import socketserver
import threading  # noqa: TID251 - the same
import time  # noqa: TID251 - a collection is timed wherever it strikes, in any thread, without a loop
from collections.abc import Callable
from http import HTTPStatus
from typing import Any

from prometheus_client import REGISTRY, Counter, Gauge
from prometheus_client.exposition import MetricsHandler

from skep.domain.address import parse_address
from skep.domain.base import SECOND_NS
from skep.identity.adapters.credentials import Credentials
from skep.identity.adapters.tls import Contexts, peer_of
from skep.runtime.env import Env

# Four checks a second cost almost nothing; a stall delays a check by more than this.
LOOK_PERIOD_S = 0.25
STALL_S = 0.05
SILENCE_S = 10.0
# Far more than the number of scraping programs.
CONNECTIONS_LIMIT = 64


class _Server(socketserver.ThreadingMixIn, socketserver.TCPServer):
    """Prometheus' own server, without its lookup of the address's name: with an unreachable name
    server, a process would wait for ten seconds at its start."""

    allow_reuse_address = True
    daemon_threads = True

    def __init__(self, address: tuple[str, int], handler: type[MetricsHandler]) -> None:
        super().__init__(address, handler)
        self._open: dict[socket.socket, None] = {}

    def process_request(self, request: Any, client_address: Any) -> None:
        """Limits the number of connections, each of which has a thread. Scrapes take
        milliseconds, so the oldest connections are idle ones and are closed first."""
        # Ending threads remove their connections concurrently.
        for oldest in list(self._open)[: 1 - CONNECTIONS_LIMIT]:
            self._let_go(oldest)
        self._open[request] = None
        super().process_request(request, client_address)

    def shutdown_request(self, request: Any) -> None:
        """Remove a closed connection."""
        self._open.pop(request, None)
        super().shutdown_request(request)

    def _let_go(self, request: socket.socket) -> None:
        self._open.pop(request, None)
        with contextlib.suppress(OSError):
            # Its thread notices the end and closes it.
            socket.socket.shutdown(request, socket.SHUT_RDWR)

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Ignore errors of connections: strangers could fill the log with them."""


class _Server6(_Server):
    address_family = socket.AF_INET6


class _Handler(MetricsHandler):
    registry = REGISTRY
    # An idle connection occupies a thread.
    timeout = SILENCE_S

    def do_GET(self) -> None:  # noqa: N802 - the name that http.server calls
        """Answer a scrape. Certificates that are valid only for joining or renewal are refused."""
        # Plain connections, which come from this machine, have no certificate.
        certificate = getattr(self.connection, "getpeercert", None)
        if certificate is not None:
            role = peer_of(certificate(True)).identity.role
            if not (role.is_node or role.is_person):
                self.send_error(HTTPStatus.FORBIDDEN, f"not for certificates of role {role.value}")
                return
        super().do_GET()


def serve(address: str, credentials: Credentials | None) -> bool:
    """Answer scrapes at "ip:port" until the process ends; "" is for not at all. Beyond loopback
    that is done by TLS, for those who have a certificate of the cluster; without `credentials` it
    isn't done there. Returns whether scrapes are answered.

    Raises Rejected for what is no address, OSError when the port is taken.
    """
    if not address:
        return False
    host, port = parse_address(address)
    is_local = ipaddress.ip_address(host).is_loopback
    if credentials is None and not is_local:
        return False
    kind = _Server6 if ":" in host else _Server
    server = kind((host, port), _Handler)
    if credentials is not None and not is_local:
        # The handshake takes place in the connection's own thread, when the handler reads.
        server.socket = (
            Contexts(credentials)
            .server()
            .wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
        )
    # It would wake up twice a second to see whether it should end, which it never should.
    threading.Thread(target=server.serve_forever, args=(None,), name="metrics", daemon=True).start()
    return True


def watch_certificate(credentials: Credentials) -> None:
    """Export when this process's certificate expires."""
    gauge = Gauge(
        "skep_certificate_expiry_timestamp_seconds",
        "When the certificate of this process expires; it is renewed long before.",
    )
    gauge.set_function(lambda: credentials.note.expires_ns / SECOND_NS)


def watch_records(count: Callable[[], int]) -> None:
    """Export how many unreadable records lie aside."""
    gauge = Gauge(
        "skep_unreadable_records",
        "Records that this process could not read, and has set aside for people to look at.",
    )
    gauge.set_function(count)


def watch_loop(env: Env, period_s: float = LOOK_PERIOD_S) -> asyncio.Task[None]:
    """Count the event loop's stalls and their duration, until cancelled. Those shorter than
    `period_s` are seen only by chance."""
    stalls = Counter("skep_loop_stalls", "Times that the event loop was late.")
    seconds = Counter("skep_loop_stall_seconds", "How late it was, in all.")
    longest = Gauge("skep_loop_stall_longest_seconds", "How late it was, at most.")
    longest_s = 0.0

    async def watch() -> None:
        nonlocal longest_s
        while True:
            wait_s = env.until_tick(period_s)
            due = env.now() + wait_s
            await env.clock.sleep(wait_s)
            late_s = env.now() - due
            if late_s > STALL_S:
                stalls.inc()
                seconds.inc(late_s)
                longest_s = max(longest_s, late_s)
                longest.set(longest_s)

    return env.spawn("telemetry/loop", watch())


def watch_gc() -> None:
    """Time every garbage collection from now on."""
    pauses = Counter("skep_gc_pauses", "Garbage collections.", ("generation",))
    seconds = Counter("skep_gc_pause_seconds", "How long they took, in all.", ("generation",))
    longest = Gauge("skep_gc_pause_longest_seconds", "How long one took, at most.")
    counts = [pauses.labels(str(generation)) for generation in range(3)]
    totals = [seconds.labels(str(generation)) for generation in range(3)]
    began_s = longest_s = 0.0

    def observe(phase: str, about: dict[str, int]) -> None:
        nonlocal began_s, longest_s
        if phase == "start":
            began_s = time.perf_counter()
            return
        pause_s = time.perf_counter() - began_s
        counts[about["generation"]].inc()
        totals[about["generation"]].inc(pause_s)
        if pause_s > longest_s:
            longest_s = pause_s
            longest.set(pause_s)

    gc.callbacks.append(observe)
