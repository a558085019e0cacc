"""Generates load on published ports with a strict client: one connection per request, no retries.

Some clients wait after connecting and others send their request in two parts, so a drain always has
in-flight requests to wait for.

Every request without a complete response counts as a failure. Its time is recorded so that it can
be found in the logs.
"""

from __future__ import annotations

import asyncio
import itertools
import re
import ssl
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from types import TracebackType

# A request is sent in two parts, which are split within the Host header.
FIRST_PART, SECOND_PART = b"GET / HTTP/1.1\r\nHost: ", b"%s\r\nConnection: close\r\n\r\n"

# Every nth request comes from a slow client. The intervals are prime so that each node gets both
# kinds.
LATE_EVERY, HALTING_EVERY = 7, 5
SLOW_S = 0.25

# A draining server may be slow, but a response that takes this long counts as lost.
TIMEOUT_S = 10.0

# Maximum number of concurrent requests. Further requests are delayed, not dropped.
CLIENTS = 64

# Maximum number of failures that a report lists. All failures are counted.
MAX_FAILURES_SHOWN = 20


@dataclass(frozen=True)
class RequestResult:
    """The result of one request. `error` is empty if the response was complete."""

    at: datetime
    address: str
    local_port: int
    connected_s: float
    after_s: float
    error: str

    def __str__(self) -> str:
        when = self.at.strftime("%H:%M:%S.%f")[:-3]
        return (
            f"{when} {self.address} from port {self.local_port}: {self.error or 'succeeded'} after "
            f"{self.after_s:.3f} s (connected after {self.connected_s:.3f} s)"
        )


@dataclass
class Report:
    """The results of a load run. `served_by` counts responses by the first line of their body."""

    requests: Counter[str] = field(default_factory=Counter)
    served_by: Counter[str] = field(default_factory=Counter)
    failures: list[RequestResult] = field(default_factory=list)
    slowest: RequestResult | None = None
    duration_s: float = 0.0

    @property
    def total(self) -> int:
        """The number of requests sent."""
        return self.requests.total()

    def versions(self) -> set[str]:
        """Return the application versions that served responses."""
        return self._extract(r"version (\S+)")

    def nodes(self) -> set[str]:
        """Return the nodes whose replicas served responses."""
        return self._extract(r" on (\w+)")

    def _extract(self, pattern: str) -> set[str]:
        matches = (re.search(pattern, line) for line in self.served_by)
        return {match.group(1) for match in matches if match}

    def __str__(self) -> str:
        head = f"{self.total} requests in {self.duration_s:.1f} s, {len(self.failures)} failed"
        details = [
            *map(str, self.failures[:MAX_FAILURES_SHOWN]),
            f"slowest request: {self.slowest}",
        ]
        return "\n".join([head, *details])

    def record(self, result: RequestResult) -> None:
        """Record a finished request."""
        if self.slowest is None or result.after_s > self.slowest.after_s:
            self.slowest = result
        if result.error:
            self.failures.append(result)


class Load:
    """Sends `per_s` requests per second to `addresses`, round-robin, inside an `async with` block.

    It stops after at most `limit_s` seconds. The report is complete when the block exits.
    With `tls`, it uses HTTPS, and verifies the certificate of `hostname`.
    """

    def __init__(
        self,
        addresses: Sequence[str],
        *,
        per_s: float,
        limit_s: float = 300.0,
        hostname: str = "load",
        tls: ssl.SSLContext | None = None,
    ) -> None:
        self.report = Report()
        self._addresses = tuple(addresses)
        self._per_s = per_s
        self._limit_s = limit_s
        self._hostname, self._tls = hostname, tls
        self._is_over = False
        self._numbers = itertools.count()
        self._clients: list[asyncio.Task[None]] = []
        self._started_at = 0.0

    async def __aenter__(self) -> Load:
        self._started_at = time.monotonic()
        self._clients = [asyncio.create_task(self._client()) for _ in range(CLIENTS)]
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._is_over = True
        await asyncio.gather(*self._clients)
        self.report.duration_s = time.monotonic() - self._started_at

    async def _client(self) -> None:
        while True:
            number = next(self._numbers)
            due_s = self._started_at + number / self._per_s
            if due_s > self._started_at + self._limit_s:
                return
            await asyncio.sleep(max(0.0, due_s - time.monotonic()))
            if self._is_over:
                return
            await self._send_request(number)

    async def _send_request(self, number: int) -> None:
        address = self._addresses[number % len(self._addresses)]
        host, _, port = address.rpartition(":")
        at, started = datetime.now(UTC), time.monotonic()
        local_port, connected_s = 0, 0.0
        self.report.requests[address] += 1
        failure, writer = "", None
        try:
            async with asyncio.timeout(TIMEOUT_S):
                reader, writer = await asyncio.open_connection(
                    host, int(port), ssl=self._tls, server_hostname=self._tls and self._hostname
                )
                connected_s = time.monotonic() - started
                local_port = writer.get_extra_info("sockname")[1]
                await asyncio.sleep(SLOW_S if number % LATE_EVERY == 0 else 0)
                writer.write(FIRST_PART)
                await asyncio.sleep(SLOW_S if number % HALTING_EVERY == 0 else 0)
                writer.write(SECOND_PART % self._hostname.encode())
                response = await reader.read(-1)
            failure = self._check_response(response)
        except TimeoutError:
            failure = "timed out waiting for the response"
        except OSError as error:
            failure = f"{type(error).__name__}: {error}"
        finally:
            if writer is not None:
                writer.close()
        after_s = time.monotonic() - started
        self.report.record(RequestResult(at, address, local_port, connected_s, after_s, failure))

    def _check_response(self, response: bytes) -> str:
        """Count a complete response and return "", or return what is wrong with it."""
        head, end, body = response.partition(b"\r\n\r\n")
        if not end:
            return f"response truncated after {len(response)} bytes"
        length = re.search(rb"(?i)content-length: *(\d+)", head)
        if not head.startswith(b"HTTP/1.1 200 ") or length is None:
            return f"unexpected response {head[:60]!r}"
        if len(body) != int(length.group(1)):
            return f"body truncated at {len(body)} of {int(length.group(1))} bytes"
        self.report.served_by[body.partition(b"\n")[0].decode()] += 1
        return ""
