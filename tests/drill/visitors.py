"""Clients that keep sending requests to the floating address, and record what happens."""

from __future__ import annotations

import contextlib
import http.client
import itertools
import json
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass

from tests.support.netns import PRIVATE
from tests.support.servers import DockerMachine

FLOATING_IP = f"{PRIVATE}.100"
INTERVAL_S = 0.1
# A slower response counts as a failure.
TIMEOUT_S = 2.0
# So many successes in a row cannot all have avoided a dead replica.
STREAK = 30


@dataclass(frozen=True)
class Attempt:
    """A finished request. `ended_at` is a `time.monotonic()`, and `error` is empty on success."""

    number: int
    ended_at: float
    error: str


class Visitor:
    """Requests a site, or commits 1, 2, 3 and so on to a database of `tests.drill.application`.

    Each request has a new connection, and is never retried.
    """

    def __init__(self, machine: DockerMachine, host: str, database: str = "") -> None:
        self.name = database or "site"
        self.attempts: list[Attempt] = []
        self._machine, self._host, self._database = machine, host, database

    @contextlib.contextmanager
    def visiting(self) -> Iterator[None]:
        """Send requests in the background during the block."""
        stopped = threading.Event()
        thread = threading.Thread(target=self._machine.call, args=(self._visit, stopped))
        thread.start()
        try:
            yield
        finally:
            stopped.set()
            thread.join()

    def is_served(self, since: float) -> bool:
        """Return whether the last `STREAK` requests all succeeded, after a `time.monotonic()`."""
        recent = [attempt for attempt in self.attempts[-STREAK:] if attempt.ended_at > since]
        return len(recent) == STREAK and not any(attempt.error for attempt in recent)

    def measure_outage_s(self, since: float) -> float:
        """Return the time from `since` until the first response that no failure has followed."""
        attempts = [attempt for attempt in self.attempts if attempt.ended_at > since]
        failures = [index for index, attempt in enumerate(attempts[:-1]) if attempt.error]
        return attempts[failures[-1] + 1].ended_at - since if failures else 0.0

    def list_acknowledged(self) -> set[int]:
        """Return the numbers that the database must contain."""
        return {attempt.number for attempt in self.attempts if not attempt.error}

    def find_lost(self) -> set[int]:
        """Return the acknowledged numbers that the database does not contain."""
        acknowledged = self.list_acknowledged()
        body = self._machine.call(self._request, "GET", f"/{self._database}", 30 * TIMEOUT_S)
        return acknowledged - set(json.loads(body))

    def _visit(self, stopped: threading.Event) -> None:
        for number in itertools.count(1):
            target = ("POST", f"/{self._database}/{number}") if self._database else ("GET", "/")
            try:
                self._request(*target, TIMEOUT_S)
                error = ""
            except (OSError, http.client.HTTPException) as exception:
                error = repr(exception)
            self.attempts.append(Attempt(number, time.monotonic(), error))
            if stopped.wait(INTERVAL_S):
                return

    def _request(self, method: str, path: str, timeout_s: float) -> bytes:
        connection = http.client.HTTPConnection(FLOATING_IP, timeout=timeout_s)
        with contextlib.closing(connection):
            connection.request(method, path, headers={"Host": self._host})
            response = connection.getresponse()
            body = response.read()
        if response.status != http.HTTPStatus.OK:
            raise http.client.HTTPException(f"{response.status} {body.decode().strip()}")
        return body
