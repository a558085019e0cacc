"""Serves configuration to the node's ingress router, and responds to ACME challenges.

The router connects to a socket in its directory and long-polls for services, receiving a response
as soon as anything changes. It also forwards challenge requests from certificate authorities.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import socket
import ssl
from collections import deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from pathlib import Path

from skep.domain.ingress import PING_PORT, PING_PROBE
from skep.domain.messages.attach import ROUTER_FILE, ROUTER_SOCKET
from skep.domain.messages.endpoints import RouterFiles, ServiceEndpoints
from skep.domain.messages.netproxy_errors import ErrorScope, NetproxyError
from skep.netproxy.core.addressing import Addressing
from skep.netproxy.core.dataplane import ROUTER_PAUSED
from skep.netproxy.core.deltamap import changed
from skep.netproxy.core.snapshot import ClusterSnapshot
from skep.netproxy.router.adapters.counters import RequestCounters
from skep.netproxy.router.adapters.default_certificate import self_signed
from skep.netproxy.router.adapters.file import RouterFile, share_with_router
from skep.netproxy.router.core import headertimeout, progress
from skep.netproxy.router.core.pacing import Pacer
from skep.netproxy.router.core.services import (
    API_VERSION,
    LOOPBACK,
    NO_LISTING,
    Listing,
    ListingCache,
    LocalPorts,
    TargetCache,
    affects_router,
    build_listing,
    can_defer,
    certificates_file,
    has_lost_tasks,
    has_routes,
)
from skep.runtime import unixsocket
from skep.runtime.backoff import next_delay

log = logging.getLogger(__name__)

# Timeouts for an idle connection, and for a long poll with no changes.
IDLE_S, HOLD_S = 60.0, 30.0
# How long to wait for the router to apply a change, which normally takes milliseconds. After that,
# the router is reported as behind, so that it delays only the stops of routed tasks.
APPLY_TIMEOUT_S, FIRST_POLL_S, POLL_BACKOFF_FACTOR = 3.0, 0.002, 1.5
# A large listing takes the router at least this long, so earlier checks would be wasted.
POLL_S_PER_ENTRY = 0.00004
# Each later update checks a router that is behind for at most this time.
RECHECK_TIMEOUT_S = 0.25
BEHIND = NetproxyError(
    message="the ingress router has not applied its latest configuration", scope=ErrorScope.ROUTER
)
OK = 200
PING_TIMEOUT_S = 1.0
# How long to wait for a new router to load its certificates and start listening.
START_TIMEOUT_S, START_POLL_S = 60.0, 0.05
# How long a listing waits for the router to reload its file, which includes all certificates.
FILE_TIMEOUT_S = 10.0
# While services keep changing, a starting router may be several listings behind.
RECENT_LISTINGS = 8
# Delay before removing certificates. A router that exits is replaced within seconds.
REMOVAL_DELAY_S = 60.0
# Anyone can request a challenge. Beyond this limit, the oldest connection is closed.
CHALLENGE_CONNECTIONS_LIMIT = 128


class RouterServer:
    """Serves the Docker API subset and certificates that the ingress router reads.

    `directory` is the router's directory, and `host` is this node's address. `on_ready` is called
    whenever a router has connected and has applied its routes.
    """

    def __init__(
        self,
        directory: Path,
        addressing: Addressing,
        host: str,
        on_ready: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        self._on_ready = on_ready
        self._is_router_node = False
        self._directory = directory
        self._file = RouterFile(directory / ROUTER_FILE)
        self._targets, self._cache = TargetCache(addressing), ListingCache()
        self._hosts = (host, LOOPBACK)
        self._snapshot = ClusterSnapshot()
        self._listing = NO_LISTING
        self._is_current = False  # The listing is rebuilt lazily.
        self._changed = asyncio.Event()  # Replaced after each change.
        self._routers: dict[asyncio.StreamReader, asyncio.StreamWriter] = {}
        self._is_behind = False
        self._pacer = Pacer()
        self._due: asyncio.TimerHandle | None = None
        self.on_due: Callable[[], None] = lambda: None
        self._has_routes = False
        # A route with a middleware that the router does not have responds with 404.
        self._has_progress = False
        self._challenges: Mapping[str, str] = {}
        self._challenge_clients: dict[asyncio.StreamReader, asyncio.StreamWriter] = {}
        self._servers: list[asyncio.Server] = []
        self._closed = socket.socket()  # Bound but not listening, so it refuses connections.
        self._ports = LocalPorts(0, 0)
        self._entry_ports: tuple[int, ...] = ()
        self._default: tuple[str, str] | None = None
        self._removal: asyncio.TimerHandle | None = None
        self.counters = RequestCounters(
            self._hosts, self._has_router, lambda: self._snapshot, self._invalidate
        )

    async def start(self) -> None:
        """Write the router's files and start listening. Raises OSError on failure."""
        for name, text in {**headertimeout.FILES, **progress.FILES}.items():
            for parent in reversed(Path(name).parents):
                (self._directory / parent).mkdir(mode=0o700, exist_ok=True)
                share_with_router(self._directory / parent, 0o750)
            (self._directory / name).write_text(text)
            share_with_router(self._directory / name, 0o640)
        self._file.open()
        listening = unixsocket.bind(self._directory / ROUTER_SOCKET)
        share_with_router(self._directory / ROUTER_SOCKET, 0o660)
        self._servers.append(
            await asyncio.start_unix_server(
                self._serve_router, sock=listening, **unixsocket.KEEP_PATH
            )
        )
        responder = await asyncio.start_server(self._serve_challenges, LOOPBACK, 0)
        self._servers.append(responder)
        self._closed.bind((LOOPBACK, 0))
        sockets = (responder.sockets[0], self._closed)
        self._ports = LocalPorts(*(sock.getsockname()[1] for sock in sockets))

    async def update(self, snapshot: ClusterSnapshot) -> tuple[NetproxyError, ...]:
        """Update the router's backends from a snapshot. The tasks must already be reachable.

        During a pause (see `pacing`), changes of tasks are deferred, and the call returns at once.
        `on_due` is called when the pause ends, and must cause another call.

        Returns:
            `ROUTER_PAUSED` if changes are deferred. `BEHIND` if the router is slow, and may still
            send new requests to removed tasks; calling this again repeats the check.
        """
        before = self._snapshot
        both = (before.services, snapshot.services)
        touched = [[services.get(key) for services in both] for key in changed(*both)]
        routed = [pair for pair in touched if affects_router(*pair)]
        is_same_network = (before.networks, before.avoided) == (snapshot.networks, snapshot.avoided)
        if routed and is_same_network and self._defer(routed):
            return (ROUTER_PAUSED, BEHIND) if self._is_behind else (ROUTER_PAUSED,)
        self._snapshot = snapshot
        if not before.version or not is_same_network or routed:
            old = self._listing if self._is_current else None
            self._invalidate()
            # Wait only if tasks were removed; additions are not urgent.
            if not self._has_router():
                # A router keeps its routes while netproxy restarts.
                self._is_behind |= any(has_lost_tasks(*pair) for pair in routed)
            elif not self._is_behind and (old is None or old.ids - self._current().ids):
                self._is_behind = not await self._wait_for_router()
        if self._is_behind:
            self._is_behind = not await self._has_caught_up()
        return (BEHIND,) if self._is_behind else ()

    def _defer(self, changes: Sequence[Sequence[ServiceEndpoints | None]]) -> bool:
        """Return whether these changes of services wait for `on_due`, and schedule it if so."""
        loop = asyncio.get_running_loop()
        if loop.time() >= self._pacer.due_at or not all(can_defer(*pair) for pair in changes):
            return False
        if self._due is not None:
            self._due.cancel()
        self._due = loop.call_later(self._pacer.due_at - loop.time(), self.on_due)
        return True

    async def is_serving(self) -> bool:
        """Return whether a router has loaded its routes, responds, and is not stopping."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(PING_TIMEOUT_S):
                is_loaded = self._has_routes and self._has_router()
                return is_loaded and await self._has_applied(PING_PROBE.path)
        return False

    def _invalidate(self) -> None:
        self._is_current = False
        self._changed.set()
        self._changed = asyncio.Event()

    def _has_router(self) -> bool:
        return any(not reader.at_eof() for reader in self._routers)

    async def _wait_for_router(self) -> bool:
        """Return whether the router applies the listing before it times out or disconnects."""
        pause_s = max(FIRST_POLL_S, len(self._current().ids) * POLL_S_PER_ENTRY)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(APPLY_TIMEOUT_S):
                while self._has_router():
                    if await self._has_applied(self._current().applied_path):
                        return True
                    await asyncio.sleep(pause_s)
                    pause_s = next_delay(pause_s, APPLY_TIMEOUT_S, factor=POLL_BACKOFF_FACTOR)
        return False

    async def _has_caught_up(self) -> bool:
        """Return whether the router has applied the listing, or is not running."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(RECHECK_TIMEOUT_S):
                path = self._current().applied_path
                statuses = {await _status((host, PING_PORT), path) for host in self._hosts}
                if OK in statuses or statuses == {0}:
                    return True
                # The router normally has the listing by now, unless it has only just changed.
                return await self._wait_for_router()
        return False

    async def _has_applied(self, *paths: str) -> bool:
        """Return whether the router serves any of these listings' `applied_path`."""
        for host, path in itertools.product(self._hosts, paths):
            if await _status((host, PING_PORT), path) == OK:
                return True
        return False

    def set_files(self, files: RouterFiles) -> None:
        """Update the router's certificates and the ACME challenge responses.

        If this node no longer runs a router, the certificates are removed after a delay, because
        the router may only be restarting.
        """
        if self._removal is not None:
            self._removal.cancel()
            self._removal = None
        self._is_router_node = files.is_local
        if not files.is_local:
            loop = asyncio.get_running_loop()
            self._removal = loop.call_later(
                REMOVAL_DELAY_S, self._file.set_base, certificates_file(())
            )
            return
        if (challenges := dict(files.challenges)) != self._challenges:
            self._challenges = challenges
            self._invalidate()
        self._entry_ports = files.ports
        self._default = self._default or self_signed()
        certificates = ((cert.chain, cert.key) for cert in files.certificates)
        has_plugin = bool(files.ports)
        self._file.set_base(certificates_file(certificates, self._default, has_plugin=has_plugin))

    def close(self) -> None:
        """Stop serving requests."""
        self._closed.close()
        if self._due is not None:
            self._due.cancel()
        self.counters.close()
        for server in self._servers:
            server.close()
        for writer in self._routers.values():
            writer.transport.abort()
        self._invalidate()

    def _current(self) -> Listing:
        if not self._is_current:
            self._listing = build_listing(
                self._targets.list_targets(self._snapshot),
                self._ports,
                self._challenges,
                self._listing,
                self.counters.limiter,
                has_progress=self._has_progress,
                traced=self.counters.traced,
                cache=self._cache,
            )
            self._is_current = True
        return self._listing

    def _has_new_listing(self, last_sent: str) -> bool:
        # Before the first snapshot, the listing is empty and would clear a running router's routes.
        return bool(self._snapshot.version) and self._current().applied_path != last_sent

    async def _challenge(self, path: str) -> bytes | None:
        response = self._challenges.get(path.rpartition("/")[2])
        return None if response is None else response.encode()

    async def _serve_router(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        last_sent = ""

        async def find(path: str) -> bytes | None:
            """Handle a Docker API request. The path may have a version prefix."""
            nonlocal last_sent
            name = f"/{path.rpartition('/')[2]}"
            if name == "/services":
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(HOLD_S):
                        while not self._has_new_listing(last_sent) and not writer.is_closing():
                            await self._changed.wait()
                listing = self._current()
                if listing.applied_path != last_sent:
                    self._pacer.record_listing(asyncio.get_running_loop().time(), len(listing.ids))
                last_sent = listing.applied_path
                await self._load_parents(listing)
                is_applied = partial(self._has_applied, listing.applied_path)
                await self.counters.move_buckets(listing.buckets, is_applied)
                return listing.responses[name]
            return b"OK" if name == "/_ping" else self._current().responses.get(name)

        if not self._has_router():
            self._has_routes = False
            self._set_has_progress(False)
        self._routers[reader] = writer
        try:
            await asyncio.gather(_serve(reader, writer, find), self._set_up(reader))
        finally:
            del self._routers[reader]

    async def _load_parents(self, listing: Listing) -> None:
        """Make the router load a listing's parents. A route to an unknown one responds with 404."""
        if self._file.require_parents(listing.parents):
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(FILE_TIMEOUT_S):
                    while self._has_router():
                        if await self._has_applied(self._file.applied_path):
                            return
                        await asyncio.sleep(START_POLL_S)

    async def _set_up(self, router: asyncio.StreamReader) -> None:
        # This comes first, because the requests of `_limit_headers` are held too.
        if await self._wait_for_routes(router):
            if self._on_ready is not None:
                await self._on_ready()
            self._has_routes = True
        await self._limit_headers(router)
        if not router.at_eof():
            self._set_has_progress(await self._has_applied(progress.PATH))

    def _set_has_progress(self, has_progress: bool) -> None:
        if has_progress != self._has_progress:
            self._has_progress = has_progress
            self._invalidate()

    async def _wait_for_routes(self, router: asyncio.StreamReader) -> bool:
        """Wait until a router has its routes, or for a timeout. Return False if it disconnects."""
        paths = deque[str](maxlen=RECENT_LISTINGS)
        try:
            async with asyncio.timeout(START_TIMEOUT_S):
                while not (router.at_eof() or router.exception()):
                    if has_routes(self._snapshot, is_router_node=self._is_router_node):
                        if (path := self._current().applied_path) not in paths:
                            paths.appendleft(path)
                        if await self._has_applied(*paths):
                            return True
                    await asyncio.sleep(START_POLL_S)
        except TimeoutError:
            log.warning("router=started routes=unconfirmed after=%g s", START_TIMEOUT_S)
            return True
        return False

    async def _limit_headers(self, router: asyncio.StreamReader) -> None:
        """Wait for a new router, and make its read timeout apply only to request headers."""
        try:
            async with asyncio.timeout(START_TIMEOUT_S):
                while not router.at_eof():
                    if await self.has_limited_headers():
                        return
                    await asyncio.sleep(START_POLL_S)
        except TimeoutError:
            log.warning(
                "uploads=limited why='router is outdated; run `skep ingress enable` again to "
                "upgrade it'"
            )

    async def has_limited_headers(self) -> bool:
        """Return whether the router is running and applies its read timeout only to headers."""
        if not self._entry_ports:
            return False
        http, https = ((self._hosts[0], port) for port in self._entry_ports)
        by_http = await _status(http, headertimeout.PATH)
        by_https = await _status(https, headertimeout.PATH, _insecure_tls_context())
        # An entry point may redirect all requests to HTTPS.
        return by_https == headertimeout.DONE and (by_http == by_https or 300 <= by_http < 400)

    async def _serve_challenges(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        if len(self._challenge_clients) >= CHALLENGE_CONNECTIONS_LIMIT:
            self._challenge_clients.pop(next(iter(self._challenge_clients))).transport.abort()
        self._challenge_clients[reader] = writer
        try:
            await _serve(reader, writer, self._challenge)
        finally:
            self._challenge_clients.pop(reader, None)


async def _serve(
    reader: asyncio.StreamReader,
    writer: asyncio.StreamWriter,
    find: Callable[[str], Awaitable[bytes | None]],
) -> None:
    """Serve HTTP requests on one connection. Request bodies are not supported."""
    try:
        while True:
            async with asyncio.timeout(IDLE_S):
                head = await reader.readuntil(b"\r\n\r\n")
            method, target, _ = head.decode("latin-1").split(" ", 2)
            content = await find(target.partition("?")[0])
            if writer.is_closing():
                return
            body = b"not found" if content is None else content
            status = "404 Not Found" if content is None else "200 OK"
            lines = (
                f"HTTP/1.1 {status}",
                f"Api-Version: {API_VERSION}",
                f"Content-Type: {'application/json' if body[:1] in b'[{' else 'text/plain'}",
                f"Content-Length: {len(body)}",
            )
            writer.write("".join(f"{line}\r\n" for line in (*lines, "")).encode())
            writer.write(b"" if method == "HEAD" else body)
            await writer.drain()
    except (asyncio.IncompleteReadError, asyncio.LimitOverrunError, ValueError, OSError):
        # The peer disconnected, timed out (TimeoutError is an OSError), or sent invalid HTTP.
        pass
    finally:
        writer.close()


async def _status(address: tuple[str, int], path: str, tls: ssl.SSLContext | None = None) -> int:
    """Send a GET request and return the response status, or 0 if there is no response."""
    try:
        reader, writer = await asyncio.open_connection(*address, ssl=tls)
        try:
            writer.write(f"GET {path} HTTP/1.1\r\nHost: skep\r\nConnection: close\r\n\r\n".encode())
            return int((await reader.readline()).split()[1])
        finally:
            writer.close()
    except (OSError, LookupError, ValueError):
        return 0


def _insecure_tls_context() -> ssl.SSLContext:
    """Return a TLS context that skips verification, for requests to the local router.

    The router's certificates are issued for other hostnames.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context
