"""UDP flow tracking: which task receives a client's datagrams, and for how long.

A flow consists of one client's datagrams to one listener, and the responses. The first datagram
picks a task, and later ones go to the same task until one of the following happens:

- The flow is idle for `FLOW_IDLE_S`.
- The task is removed. The flow is *retired*: the next datagram picks another task, but responses
  still reach the client.
- The task refuses a datagram, which is then retried once on another task.
- The flow limit is reached, and this is the least recently used flow.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Container
from typing import Generic, TypeVar

from skep.domain.base import TaskId
from skep.netproxy.relay.core.protocol import Candidate
from skep.netproxy.relay.core.tables import Entry

# UDP has no close. Protocols that depend on a flow send keepalives every 15 to 30 s, because
# conntrack and similar systems expire flows after 30 s. Twice that tolerates one lost keepalive. A
# longer timeout would tie up sockets for one-shot clients such as DNS resolvers.
FLOW_IDLE_S = 60.0
# Per listener. Each flow uses a file descriptor and a local port toward its task.
FLOW_LIMIT = 4096
# Buffer for datagrams that may still be refused, which happens within one round trip.
RETRY_BUFFER_LIMIT_BYTES = 4 * 1024 * 1024

K = TypeVar("K")


class Flow(Generic[K]):
    """One client's UDP flow to a task.

    `is_retried` means that another task already refused the last datagram, so it is not retried
    again.
    """

    __slots__ = ("candidate", "entry", "is_retired", "is_retried", "key", "last_at")

    def __init__(self, key: K, entry: Entry, candidate: Candidate, now: float) -> None:
        self.key = key
        self.entry = entry
        self.candidate = candidate
        self.last_at = now
        self.is_retried = False
        self.is_retired = False


class Flows(Generic[K]):
    """All flows of one listener, keyed by client."""

    def __init__(self, limit: int = FLOW_LIMIT, idle_s: float = FLOW_IDLE_S) -> None:
        self._limit = limit
        self._idle_s = idle_s
        self._by_key: dict[K, Flow[K]] = {}
        # All flows, including retired ones, with the least recently used first.
        self._by_age: OrderedDict[Flow[K], None] = OrderedDict()

    def __len__(self) -> int:
        return len(self._by_age)

    def __contains__(self, flow: Flow[K]) -> bool:
        return flow in self._by_age

    def find(self, now: float, key: K) -> Flow[K] | None:
        """Return a client's flow and mark it as used, or return None if it has none."""
        flow = self._by_key.get(key)
        if flow is not None:
            self.touch(now, flow)
        return flow

    def touch(self, now: float, flow: Flow[K]) -> None:
        """Mark a flow as recently used."""
        flow.last_at = now
        self._by_age.move_to_end(flow)

    @property
    def is_full(self) -> bool:
        """Whether a flow must be evicted before another can be opened."""
        return len(self._by_age) >= self._limit

    def oldest(self) -> Flow[K]:
        """Return the least recently used flow. There must be at least one flow."""
        return next(iter(self._by_age))

    def record_response(self, now: float, flow: Flow[K]) -> None:
        """Record a response from the flow's task."""
        self.touch(now, flow)
        flow.entry.balancer.record_success(flow.candidate.task_id)

    def open(self, now: float, key: K, entry: Entry, tried: Container[TaskId]) -> Flow[K] | None:
        """Open a flow to a task that is not in `tried`, or return None if there is none."""
        assert key not in self._by_key, key
        assert not self.is_full, self._limit
        candidate = entry.balancer.pick(now, tried)
        if candidate is None:
            return None
        flow = Flow(key, entry, candidate, now)
        self._by_key[key] = flow
        self._by_age[flow] = None
        return flow

    def end(self, flow: Flow[K]) -> None:
        """Remove a flow. The caller closes its socket."""
        del self._by_age[flow]
        if not flow.is_retired:
            del self._by_key[flow.key]
        flow.entry.balancer.release(flow.candidate.task_id)

    def refuse(self, now: float, flow: Flow[K]) -> bool:
        """Remove a flow after its task refused it, and return whether the task was ejected."""
        self.end(flow)
        return flow.entry.balancer.record_failure(now, flow.candidate.task_id)

    def retire(self, is_current: Callable[[Flow[K]], bool]) -> None:
        """Stop routing new datagrams to removed tasks.

        Responses on their existing flows are still relayed.
        """
        for key, flow in tuple(self._by_key.items()):
            if not is_current(flow):
                flow.is_retired = True
                del self._by_key[key]

    def expired(self, now: float) -> list[Flow[K]]:
        """Return the flows that have been idle for too long."""
        idle = []
        for flow in self._by_age:
            if now - flow.last_at < self._idle_s:
                break
            idle.append(flow)
        return idle

    def next_expiry(self) -> float | None:
        """Return the expiration time of the oldest flow, or None if there are no flows."""
        first = next(iter(self._by_age), None)
        return None if first is None else first.last_at + self._idle_s

    def all(self) -> tuple[Flow[K], ...]:
        """Return all flows, including retired ones."""
        return tuple(self._by_age)

    def check_invariants(self) -> None:
        """Assert internal consistency. Tests call this after every step."""
        assert len(self._by_age) <= self._limit
        live = [flow for flow in self._by_age if not flow.is_retired]
        assert {flow.key: flow for flow in live} == self._by_key
        assert len(live) == len(self._by_key), "client has two active flows"
        ages = [flow.last_at for flow in self._by_age]
        assert ages == sorted(ages), ages


class RetryBuffer:
    """Holds each flow's last unanswered datagram, so that it can be resent if it is refused."""

    def __init__(self, limit_bytes: int = RETRY_BUFFER_LIMIT_BYTES) -> None:
        self._limit_bytes = limit_bytes
        self._data: OrderedDict[object, bytes] = OrderedDict()
        self.size_bytes = 0

    def put(self, flow: object, data: bytes) -> None:
        """Store a flow's latest datagram, evicting the oldest entries to stay within the limit."""
        self.take(flow)
        self._data[flow] = data
        self.size_bytes += len(data)
        while self.size_bytes > self._limit_bytes:
            _, oldest = self._data.popitem(last=False)
            self.size_bytes -= len(oldest)

    def take(self, flow: object) -> bytes | None:
        """Remove and return the datagram of a flow."""
        data = self._data.pop(flow, None)
        if data is not None:
            self.size_bytes -= len(data)
        return data

    def check_invariants(self) -> None:
        """Assert internal consistency. Tests call this after every step."""
        assert self.size_bytes == sum(map(len, self._data.values())) <= self._limit_bytes
