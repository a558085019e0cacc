"""The queue in which the connections to one service wait for a task.

Connections are released in order, a few at a time. A task with a full accept queue ignores further
attempts, so the task sets the pace. No client data is sent before a task accepts, which makes every
retry safe.
"""

from __future__ import annotations

import asyncio
import math
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import TypeVar

from skep.domain.base import SECOND_NS, NetworkId
from skep.domain.messages.endpoints import Endpoint, ServiceEndpoints
from skep.domain.messages.sleep import ServiceActivity
from skep.runtime.env import Env

T = TypeVar("T")

# Per service and node. It matches the kernel's default limit for an accept queue.
HELD_LIMIT = 4096
# Each port is retried separately, so a port scan must not create thousands of queues.
UNDECLARED_PORTS_LIMIT = 32
# Fewer than the smallest common accept queue, which is 5 in Python's socketserver.
CONCURRENT_ATTEMPTS = 4
# Time between attempts while the tasks refuse them, for all of a service's connections together.
RETRY_S = 0.02
# The kernel would repeat an ignored attempt only after a second.
MIN_ATTEMPT_S, MAX_ATTEMPT_S = 0.05, 2.0
# Long enough for a failure to reach the leader, even across an election.
FAILURE_REPORTED_S = 10.0


def declared_ports(service: ServiceEndpoints) -> set[int]:
    """Return the target ports of a service's routes, published ports and exposed ports."""
    published = (port.target for port in service.ports)
    return {*service.routed, *published, *(port.target for port in service.exposed)}


@dataclass(slots=True)
class _Queue:
    """The connections to one port on one network."""

    turns: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(CONCURRENT_ATTEMPTS))
    length: int = 0
    attempt_s: float = MIN_ATTEMPT_S


class Gate:
    """Holds connections to a service. `on_change` is called if its report or route may change.

    Attributes:
        outcomes: The number of connections that were "forwarded", "timed_out" and "rejected".
    """

    def __init__(self, env: Env, service: ServiceEndpoints, on_change: Callable[[], None]) -> None:
        assert service.sleep is not None, service.name
        self.service, self.settings = service, service.sleep
        self.outcomes: Counter[str] = Counter()
        self.select: Callable[[NetworkId | None], Sequence[Endpoint]] = lambda _: (
            self.service.endpoints
        )
        self._env = env
        self._on_change = on_change
        self._queues: dict[tuple[NetworkId | None, int], _Queue] = {}
        self._waiting: set[object] = set()
        # The connections that were waiting when a task became ready.
        self._backlog: set[object] | None = None
        self._hold_until = -math.inf
        self._updated = asyncio.Event()
        self._is_closed = False
        self._attempts = self._retrying = self._refused_port = 0
        self._timed_out_at = self._overflowed_at = -math.inf
        self.update(service)

    @property
    def held(self) -> int:
        """The number of waiting connections."""
        return len(self._waiting)

    @property
    def is_holding(self) -> bool:
        """Whether new connections must come here, instead of going directly to the tasks.

        This lasts until a task is ready and the earlier connections have been released.
        """
        is_released = self._backlog is not None and not self._backlog
        return self._env.now() < self._hold_until and not is_released

    @property
    def activity(self) -> ServiceActivity:
        """The part of the node's report that concerns held connections."""
        since = self._env.now() - FAILURE_REPORTED_S
        return ServiceActivity(
            service_id=self.service.service_id,
            is_waiting=bool(self._waiting),
            has_timed_out=self._timed_out_at > since,
            refused_port=self._refused_port if self._timed_out_at > since else 0,
            has_overflowed=self._overflowed_at > since,
        )

    def update(self, service: ServiceEndpoints) -> None:
        """Use a new version of the service."""
        self.service, self.settings = service, service.sleep or self.settings
        self._is_closed = False
        if not service.endpoints:
            self._hold_until, self._backlog = math.inf, None
        elif service.split is not None and service.split.task_ids:
            self._hold_until = -math.inf  # Only the router can divide requests between revisions.
        elif self._hold_until == math.inf:
            self._hold_until = self._env.now() + self.settings.wake_timeout_ns / SECOND_NS
            self._backlog = set(self._waiting)
        self._notify()

    def close(self) -> None:
        """Fail the waiting connections, because the service no longer exists."""
        self._is_closed = True
        self._notify()

    def reject(self) -> None:
        """Record that a connection exceeded a limit."""
        self.outcomes["rejected"] += 1
        self._overflowed_at = self._env.now()
        self._on_change()

    async def connect(
        self, network_id: NetworkId | None, port: int, dial: Callable[[Endpoint], Awaitable[T]]
    ) -> T:
        """Wait until `dial` succeeds for one of the tasks, and return its result.

        Args:
            network_id: The client's network, or None if it connects through the node.
            port: The target port.
            dial: Connects to a task, or raises OSError. It may be canceled.

        Raises:
            OSError: The wake timeout expired, too many connections wait, or the service is gone.
        """
        key, ticket = (network_id, port), object()
        is_scan = key not in self._queues and len(self._queues) >= UNDECLARED_PORTS_LIMIT
        if self.held >= HELD_LIMIT or (is_scan and port not in declared_ports(self.service)):
            self.reject()
            raise ConnectionRefusedError("too many connections are waiting")
        queue = self._queues.setdefault(key, _Queue())
        queue.length += 1
        self._waiting.add(ticket)
        self._on_change()
        try:
            timeout_s = self.settings.wake_timeout_ns / SECOND_NS
            result = await self._env.clock.within(timeout_s, self._dial(queue, network_id, dial))
        except TimeoutError:
            self.outcomes["timed_out"] += 1
            self._timed_out_at = self._env.now()
            self._refused_port = port if self.service.endpoints else 0
            raise
        finally:
            queue.length -= 1
            if not queue.length:
                del self._queues[key]
            self._waiting.remove(ticket)
            if self._backlog:
                self._backlog.discard(ticket)
            self._on_change()
        self.outcomes["forwarded"] += 1
        return result

    async def _dial(
        self, queue: _Queue, network_id: NetworkId | None, dial: Callable[[Endpoint], Awaitable[T]]
    ) -> T:
        async with queue.turns:
            limit_s = queue.attempt_s
            while not self._is_closed:
                if not (endpoints := self.select(network_id)):
                    await self._updated.wait()
                    continue
                self._attempts += 1
                endpoint, started_at = endpoints[self._attempts % len(endpoints)], self._env.now()
                try:
                    result = await self._env.clock.within(limit_s, dial(endpoint))
                except TimeoutError:
                    limit_s = min(1.5 * limit_s, MAX_ATTEMPT_S)
                except OSError:
                    await self._pause()
                else:
                    elapsed_s = self._env.now() - started_at
                    queue.attempt_s = min(max(MIN_ATTEMPT_S, 3 * elapsed_s), MAX_ATTEMPT_S)
                    return result
        raise ConnectionRefusedError("the service was removed")

    async def _pause(self) -> None:
        self._retrying += 1
        try:
            await self._env.clock.sleep(RETRY_S * self._retrying)
        finally:
            self._retrying -= 1

    def _notify(self) -> None:
        self._updated.set()
        self._updated = asyncio.Event()
