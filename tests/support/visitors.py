"""Generates load on the ingress router, with clients that reuse connections as browsers do."""

from __future__ import annotations

import asyncio
import re
import ssl
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from types import TracebackType

CLIENTS = 16
# A connection is closed after this many requests, and the next one goes to another node.
REQUESTS = 20
TIMEOUT_S = 10.0
MAX_FAILURES_SHOWN = 20
_LENGTH = re.compile(rb"(?i)\r\ncontent-length: *(\d+)")


@dataclass
class Visits:
    """The results of a load run. `retried` counts requests that were sent again."""

    total: int = 0
    retried: int = 0
    failures: list[str] = field(default_factory=list)
    served_by: Counter[str] = field(default_factory=Counter)
    slowest_s: float = 0.0
    duration_s: float = 0.0

    def versions(self) -> set[str]:
        """Return the application versions that served responses."""
        matches = (re.search(r"version (\S+)", line) for line in self.served_by)
        return {match.group(1) for match in matches if match}

    def __str__(self) -> str:
        head = (
            f"{self.total} requests in {self.duration_s:.1f} s, {len(self.failures)} failed, "
            f"{self.retried} retried, the slowest took {self.slowest_s:.2f} s"
        )
        return "\n".join([head, *self.failures[:MAX_FAILURES_SHOWN]])


class Visitors:
    """Sends about `per_s` requests per second to these addresses, inside an `async with` block.

    Uses HTTPS if `trusted` is given. A failed request is retried on the next address, up to
    `retries` times.
    """

    def __init__(
        self,
        addresses: Sequence[str],
        host: str,
        *,
        per_s: float,
        trusted: ssl.SSLContext | None = None,
        retries: int = 0,
    ) -> None:
        self.visits = Visits()
        self._addresses = tuple(addresses)
        self._host = host
        self._trusted = trusted
        self._pause_s = CLIENTS / per_s
        self._retries = retries
        self._is_over = False
        self._clients: list[asyncio.Task[None]] = []
        self._started_at = 0.0

    async def __aenter__(self) -> Visitors:
        self._started_at = time.monotonic()
        self._clients = [asyncio.create_task(self._client(n)) for n in range(CLIENTS)]
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._is_over = True
        await asyncio.gather(*self._clients)
        self.visits.duration_s = time.monotonic() - self._started_at

    async def _client(self, number: int) -> None:
        """Send requests at a fixed interval. A failed request closes its connection."""
        failures = 0
        while not self._is_over:
            number += 1
            host, _, port = self._addresses[number % len(self._addresses)].rpartition(":")
            writer = None
            try:
                for _ in range(REQUESTS):
                    started = time.monotonic()
                    async with asyncio.timeout(TIMEOUT_S):
                        if writer is None:
                            reader, writer = await asyncio.open_connection(
                                host,
                                int(port),
                                ssl=self._trusted,
                                server_hostname=self._host if self._trusted else None,
                            )
                        line = await self._send_request(reader, writer)
                    self.visits.total += 1
                    self.visits.served_by[line] += 1
                    took_s = time.monotonic() - started
                    self.visits.slowest_s = max(self.visits.slowest_s, took_s)
                    failures = 0
                    await asyncio.sleep(max(0.0, self._pause_s - took_s))
                    if self._is_over:
                        break
            except (OSError, EOFError, ValueError) as error:
                failures += 1
                if failures <= self._retries:
                    self.visits.retried += 1
                else:
                    failures = 0
                    self.visits.total += 1
                    at_s = time.monotonic() - self._started_at
                    reason = f"{type(error).__name__}: {error}"
                    self.visits.failures.append(f"after {at_s:.1f} s, {host}:{port}: {reason}")
            finally:
                if writer is not None:
                    writer.close()

    async def _send_request(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> str:
        writer.write(f"GET / HTTP/1.1\r\nHost: {self._host}\r\n\r\n".encode())
        head = await reader.readuntil(b"\r\n\r\n")
        length = _LENGTH.search(head)
        if not head.startswith(b"HTTP/1.1 200 ") or length is None:
            raise ValueError(f"unexpected response {head[:60]!r}")
        body = await reader.readexactly(int(length[1]))
        return body.partition(b"\n")[0].decode()
