"""Control messages between the netproxy and its relay workers; see `skep.netproxy.ipc`.

The netproxy sends `Start` once, then `Opened`, `Apply` and `Drain` in any order. A worker responds
to each `Apply` with `Applied`, and sends a `Report` before that and whenever its counters change.

The sockets listed in `Opened` are passed along with the message. An `Apply` takes effect atomically
before `Applied` is sent; from then on, new connections reach only the tasks in the current
listeners.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Literal, NamedTuple

import msgspec

from skep.domain.address import Address
from skep.domain.base import ServiceId, Struct, TaskId
from skep.domain.spec.service import Balance

TCP, UDP = "tcp", "udp"


class Key(NamedTuple):
    """Identifies a listener. TCP and UDP have separate ports."""

    host: str
    port: int
    protocol: str = TCP

    @property
    def address(self) -> Address:
        """The host and port to listen on."""
        return self.host, self.port


ProxyVersion = Literal["", "v1", "v2"]
"""The PROXY protocol version to send, or "" for none."""


class Candidate(Struct, frozen=True, kw_only=True):
    """A task that can receive connections."""

    task_id: TaskId
    address: str
    port: int = 0
    """If set, it replaces the listener's target port. Only the connection holder has one."""


class Listener(Struct, frozen=True, kw_only=True):
    """A listen address and its backend tasks."""

    host: str
    port: int
    protocol: str = TCP
    service_id: ServiceId
    service_name: str
    target: int
    """Port that the tasks listen on."""
    balance: Balance = Balance.ROUND_ROBIN
    candidates: tuple[Candidate, ...] = ()
    sends_proxy: ProxyVersion = ""
    """Version of the PROXY header that passes the client's address to the task, if any."""
    accepts_proxy: bool = False
    """Whether clients must send a PROXY header, which supplies the addresses to pass on."""
    is_shared: bool = False
    """Whether other nodes on this machine also listen on the address, which may not exist yet."""

    @property
    def needs_relay(self) -> bool:
        """Whether the relay serves all clients, even in the kernel data plane.

        The kernel does not handle PROXY headers, and its rules apply to all of a node's addresses.
        """
        return bool(self.sends_proxy) or self.accepts_proxy or self.is_shared

    @property
    def key(self) -> Key:
        """The address and protocol that identify this listener."""
        return Key(self.host, self.port, self.protocol)


class Start(Struct, frozen=True, kw_only=True, tag=True):
    """The worker's configuration."""

    task_source: str
    """Source address for connections to tasks, or "" to let the kernel choose."""
    connection_limit: int
    """Maximum number of connections for this worker."""
    report_period_s: float


class Opened(Struct, frozen=True, kw_only=True, tag=True):
    """Passes sockets bound to `addresses`. They become active with the next `Apply`."""

    addresses: tuple[Key, ...]


class Apply(Struct, frozen=True, kw_only=True, tag=True):
    """Adds, updates and removes listeners."""

    changed: tuple[Listener, ...] = ()
    removed: tuple[Key, ...] = ()


class Drain(Struct, frozen=True, tag=True):
    """Tells the worker to stop accepting connections. Existing connections are unaffected."""


class Applied(Struct, frozen=True, tag=True):
    """Confirms that an `Apply` has taken effect."""


class Count(Struct, frozen=True, kw_only=True):
    """The counters for one service and entry point since the worker started.

    `latencies` holds histogram buckets; see `skep.netproxy.relay.core.counts`.
    """

    service_name: str
    way: str
    connections: int = 0
    active: int = 0
    from_client: int = 0
    from_task: int = 0
    ejections: int = 0
    connect_s: float = 0.0
    latencies: tuple[int, ...] = ()
    errors: dict[str, int] = msgspec.field(default_factory=dict)


class Report(Struct, frozen=True, kw_only=True, tag=True):
    """A worker's periodic statistics."""

    counts: tuple[Count, ...] = ()
    """Counters that changed since the last report."""
    forgotten: tuple[tuple[str, str], ...] = ()
    """Service and entry point of each counter that was dropped."""
    connections: int = 0
    """Number of open and pending connections."""
    buffered_bytes: int = 0


Command = Start | Opened | Apply | Drain
WorkerMessage = Applied | Report

COMMANDS: msgspec.msgpack.Decoder[Command] = msgspec.msgpack.Decoder(Command)
WORKER_MESSAGES: msgspec.msgpack.Decoder[WorkerMessage] = msgspec.msgpack.Decoder(WorkerMessage)


class Plan:
    """The listeners last sent to the workers, by address.

    Callers must not modify them.
    """

    def __init__(self) -> None:
        self.listeners: dict[Key, Listener] = {}

    def update(self, desired: Iterable[Listener]) -> Apply:
        """Replace the listeners, and return the difference as an `Apply` command.

        If several listeners claim the same address, the first one wins.
        """
        before, self.listeners = self.listeners, {}
        for listener in desired:
            self.listeners.setdefault(listener.key, listener)
        return Apply(
            changed=tuple(
                item for key, item in self.listeners.items() if not _is_same(before.get(key), item)
            ),
            removed=tuple(key for key in before if key not in self.listeners),
        )

    def full_state(self) -> Apply:
        """Return an `Apply` with all listeners, for a newly started worker."""
        return Apply(changed=tuple(self.listeners.values()))


def _is_same(before: Listener | None, after: Listener) -> bool:
    return before is after or before == after
