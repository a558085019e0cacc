"""Metrics common to all processes: the HTTP endpoint, event loop stalls and GC pauses.

Only entry points use this module, because it touches process-wide state (the default registry and
the garbage collector's callbacks) that a simulated process must not. Scrapes are served from a
separate thread, which only reads values that the event loop writes.
"""

from __future__ import annotations

import asyncio
import gc
import ipaddress
import socket  # noqa: TID251 - scrapes are served outside the event loop
import socketserver
import threading  # noqa: TID251 - scrapes are served in threads
import time  # noqa: TID251 - garbage collection can run in any thread, without an event loop
from collections.abc import Callable
from http import HTTPStatus
from typing import Any

from prometheus_client import REGISTRY, Counter, Gauge
from prometheus_client.exposition import MetricsHandler

from skep.domain.address import parse_address
from skep.domain.base import SECOND_NS
from skep.identity.adapters.credentials import Credentials
from skep.identity.adapters.tls import TlsContexts, identify_peer
from skep.rpc.admission import BACKLOG, UNAUTHENTICATED_TIMEOUT_S, UnauthenticatedConnections
from skep.runtime.env import Env

# Four checks per second cost almost nothing. A check that is more than STALL_S late is a stall.
CHECK_INTERVAL_S = 0.25
STALL_S = 0.05
IDLE_TIMEOUT_S = 10.0
# Far more than the expected number of scrapers.
CONNECTIONS_LIMIT = 64
# Building the page competes with the event loop, so a deployer or viewer gets a tenth of the time.
PAUSE_FACTOR = 9


class _Server(socketserver.ThreadingMixIn, socketserver.TCPServer):
    """Like prometheus_client's server, but without the reverse DNS lookup.

    With an unreachable DNS server, that lookup would delay startup by ten seconds.
    """

    allow_reuse_address = True
    daemon_threads = True
    request_queue_size = BACKLOG

    def __init__(self, address: tuple[str, int], handler: type[MetricsHandler]) -> None:
        super().__init__(address, handler)
        # Each connection occupies a thread, so it counts even after it has authenticated.
        self._open = UnauthenticatedConnections(CONNECTIONS_LIMIT, UNAUTHENTICATED_TIMEOUT_S)
        self.user_locks: dict[str, threading.Lock] = {}

    def run(self) -> None:
        """Serve forever. Unlike `serve_forever`, this does not wake up while the server is idle."""
        while True:
            self.timeout = self._open.expire(time.monotonic())
            self.handle_request()

    def process_request(self, request: Any, client_address: Any) -> None:
        """Serve a connection in a new thread, dropping another one if there are too many."""
        self._open.add(request, client_address[0], time.monotonic())
        super().process_request(request, client_address)

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Ignore connection errors, which unauthenticated clients could use to flood the log."""


class _Server6(_Server):
    address_family = socket.AF_INET6


class _Handler(MetricsHandler):
    server: _Server
    registry = REGISTRY
    # An idle connection occupies a thread.
    timeout = IDLE_TIMEOUT_S

    def do_GET(self) -> None:  # noqa: N802 - name required by http.server
        """Serve a scrape. Certificates that are only valid for joining or renewal are rejected."""
        # Plaintext connections are local and have no certificate.
        certificate = getattr(self.connection, "getpeercert", None)
        if certificate is not None:
            identity = identify_peer(certificate(True)).identity
            role = identity.role
            if not (role.is_node or role.is_user):
                self.send_error(
                    HTTPStatus.FORBIDDEN, f"role {role.value} is not allowed to read metrics"
                )
                return
            if role.is_limited:
                self._serve_user(identity.name)
                return
        super().do_GET()

    def _serve_user(self, user: str) -> None:
        """Serve a deployer's or viewer's scrapes one at a time, with a pause after each."""
        lock = self.server.user_locks.setdefault(user, threading.Lock())
        if not lock.acquire(timeout=IDLE_TIMEOUT_S):
            self.send_error(HTTPStatus.TOO_MANY_REQUESTS, f"{user} has too many pending scrapes")
            return
        started_s = time.thread_time()
        try:
            super().do_GET()
        finally:
            pause = threading.Timer(PAUSE_FACTOR * (time.thread_time() - started_s), lock.release)
            pause.daemon = True
            pause.start()


def serve(address: str, credentials: Credentials | None) -> bool:
    """Serve metrics on "ip:port" until the process exits.

    A non-loopback address uses TLS and requires a client certificate issued by the cluster.

    Returns:
        Whether the server was started. It is not if `address` is empty, or if the address needs TLS
            and there are no `credentials`.

    Raises:
        Rejected: The address is invalid.
        OSError: The port is in use.
    """
    if not address:
        return False
    host, port = parse_address(address)
    is_local = ipaddress.ip_address(host).is_loopback
    if credentials is None and not is_local:
        return False
    server_class = _Server6 if ":" in host else _Server
    server = server_class((host, port), _Handler)
    if credentials is not None and not is_local:
        # The handshake happens in the connection's thread, on the handler's first read.
        server.socket = (
            TlsContexts(credentials)
            .server()
            .wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
        )
    threading.Thread(target=server.run, name="metrics", daemon=True).start()
    return True


def watch_certificate(credentials: Credentials) -> None:
    """Export the expiration time of this process's certificate."""
    gauge = Gauge(
        "skep_certificate_expiry_timestamp_seconds",
        "Expiration time of this process's certificate. It is normally renewed well in advance.",
    )
    gauge.set_function(lambda: credentials.metadata.expires_at_ns / SECOND_NS)


def watch_records(count: Callable[[], int]) -> None:
    """Export the number of quarantined records."""
    gauge = Gauge(
        "skep_unreadable_records",
        "Number of records that this process could not read and has quarantined.",
    )
    gauge.set_function(count)


def watch_loop(env: Env, period_s: float = CHECK_INTERVAL_S) -> asyncio.Task[None]:
    """Start a task that records the number and duration of event loop stalls.

    Stalls shorter than `period_s` are detected only by chance.
    """
    stalls = Counter("skep_loop_stalls", "Number of event loop stalls.")
    seconds = Counter("skep_loop_stall_seconds", "Total duration of event loop stalls.")
    longest = Gauge("skep_loop_stall_longest_seconds", "Duration of the longest event loop stall.")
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
    """Start recording the duration of every garbage collection."""
    pauses = Counter("skep_gc_pauses", "Number of garbage collections.", ("generation",))
    seconds = Counter(
        "skep_gc_pause_seconds", "Total duration of garbage collections.", ("generation",)
    )
    longest = Gauge("skep_gc_pause_longest_seconds", "Duration of the longest garbage collection.")
    counts = [pauses.labels(str(generation)) for generation in range(3)]
    totals = [seconds.labels(str(generation)) for generation in range(3)]
    started_s = longest_s = 0.0

    def observe(phase: str, info: dict[str, int]) -> None:
        nonlocal started_s, longest_s
        if phase == "start":
            started_s = time.perf_counter()
            return
        pause_s = time.perf_counter() - started_s
        counts[info["generation"]].inc()
        totals[info["generation"]].inc(pause_s)
        if pause_s > longest_s:
            longest_s = pause_s
            longest.set(pause_s)

    gc.callbacks.append(observe)
