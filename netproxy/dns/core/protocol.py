"""Control messages between the netproxy and the DNS process; see `skep.netproxy.ipc`.

Each request gets one response. Hello, Welcome and End are identical in every protocol version, so
processes from different releases can always exchange them. After connecting, the netproxy sends its
full state (`is_complete`), and the DNS process applies only the differences.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping

import msgspec

from skep.domain.base import Struct
from skep.netproxy.core.deltamap import changed
from skep.netproxy.dns.core.resolv import DNS_PORT, RESOLVER_LIMIT
from skep.netproxy.dns.core.zones import NetworkChange, NetworkZone, Scope

FORMAT = 3
# The number of UDP sockets, and of TCP sockets, for each of a task's own resolvers. Further UDP
# queries share them. TCP is needed only for large responses.
UPSTREAM_SOCKETS = 4

NamespaceId = tuple[int, int]
"""The device and inode of a network namespace."""


class Hello(Struct, frozen=True, tag=True):
    """The handshake request. The response is `Welcome`."""

    format: int


class SetNetworks(Struct, frozen=True, kw_only=True, tag=True):
    """Request to update DNS records. The response is `Applied`.

    If `is_complete` is set, all other networks are removed. `version` is assigned by the netproxy
    and reported in `Status`.
    """

    version: int
    changed: tuple[NetworkChange, ...] = ()
    removed: tuple[str, ...] = ()
    is_complete: bool = False


class Confinement(enum.Enum):
    """Whether queries for the node's resolvers are subject to the routes and rules of a task."""

    NONE = "none"
    """They leave from the node's namespace."""
    PREFERRED = "preferred"
    """They leave from the task's namespace, unless only the node can reach its resolvers."""
    REQUIRED = "required"
    """They leave from the task's namespace or fail. A query is not repeated after a timeout,
    because its client may have exited by then, and the task may have removed its rules.
    """


class Listen(Struct, frozen=True, kw_only=True):
    """A scope and the address at which it is served over UDP and TCP.

    `namespace` is the path of a network namespace file, or None for the process's own namespace.
    Port 0 selects a free port, which `Status` reports.
    """

    scope: Scope
    address: str
    port: int = DNS_PORT
    namespace: str | None = None
    confinement: Confinement = Confinement.NONE
    node_resolvers: tuple[str, ...] = ()
    """For a confined scope, the node's resolvers that are reachable from another namespace."""

    @property
    def task_resolvers(self) -> tuple[str, ...]:
        """The upstream resolvers that are queried from the scope's namespace."""
        resolvers = self.scope.resolvers or self.node_resolvers
        return () if self.namespace is None else resolvers[:RESOLVER_LIMIT]

    @property
    def needs_node_resolvers(self) -> bool:
        """Whether the scope queries the node's resolvers from its own namespace."""
        is_confined = self.confinement is not Confinement.NONE
        return is_confined and self.scope.forwards and not self.scope.resolvers


class SetScopes(Struct, frozen=True, kw_only=True, tag=True):
    """Request to update and close scopes. The response is `Applied`.

    If `is_complete` is set, all other scopes are closed. Sockets stay open while their address is
    unchanged. Unused scopes must be closed, because an open socket keeps an exited task's namespace
    and all its devices alive.
    """

    listen: tuple[Listen, ...] = ()
    unlisten: tuple[str, ...] = ()
    is_complete: bool = False
    namespaces: dict[str, NamespaceId] = msgspec.field(default_factory=dict)
    """The current namespace of each scope in `listen`, unless its file no longer exists."""


class AddSockets(Struct, frozen=True, kw_only=True, tag=True):
    """Request that passes a scope's sockets to the DNS process. The response is `Applied`.

    If `has_listeners` is set, the first two are the bound UDP and TCP sockets. They are followed by
    `UPSTREAM_SOCKETS` UDP sockets and as many TCP sockets for each of `resolvers`.
    """

    listen: Listen
    namespace: NamespaceId | None = None
    has_listeners: bool = False
    resolvers: tuple[str, ...] = ()


class GetStatus(Struct, frozen=True, tag=True):
    """Request for the process's `Status`."""


class End(Struct, frozen=True, tag=True):
    """Request to shut down. The process responds by closing the connection."""


class Welcome(Struct, frozen=True, tag=True):
    """The handshake response, with the DNS process's protocol version and PID.

    If the version does not match, the netproxy sends `End`.
    """

    format: int
    pid: int


class ScopeError(Struct, frozen=True):
    """An error opening a scope. Failed scopes are retried by netproxy."""

    scope_id: str
    reason: str


class Applied(Struct, frozen=True, kw_only=True, tag=True):
    """Response confirming that a request took effect.

    `touched` is the number of records or scopes that changed. `unbound` lists the scopes that are
    waiting for `AddSockets`.
    """

    touched: int = 0
    unbound: tuple[str, ...] = ()


class ScopeStatus(Struct, frozen=True, kw_only=True):
    """The status of an open scope, including the port that was actually bound."""

    scope_id: str
    address: str
    port: int
    namespace: str | None = None
    queries: int = 0


class Status(Struct, frozen=True, kw_only=True, tag=True):
    """The status of the DNS process. `counts` holds the number of queries by outcome."""

    pid: int
    version: int
    networks: int
    records: int
    scopes: tuple[ScopeStatus, ...]
    counts: tuple[tuple[str, int], ...]
    outstanding: int
    resolvers: tuple[str, ...]


class Refused(Struct, frozen=True, tag=True):
    """Response to an invalid request."""

    reason: str


Request = Hello | SetNetworks | SetScopes | AddSockets | GetStatus | End
Response = Welcome | Applied | Status | Refused
REQUESTS: msgspec.msgpack.Decoder[Request] = msgspec.msgpack.Decoder(Request)
RESPONSES: msgspec.msgpack.Decoder[Response] = msgspec.msgpack.Decoder(Response)


def full_change(zone: NetworkZone) -> NetworkChange:
    """Return a change that replaces all records of a network."""
    return NetworkChange(
        network_id=zone.network_id,
        name=zone.name,
        subnets=zone.subnets,
        changed=tuple(zone.records.values()),
        is_complete=True,
    )


def network_changes(
    before: Mapping[str, NetworkZone], after: Mapping[str, NetworkZone]
) -> tuple[tuple[NetworkChange, ...], tuple[str, ...]]:
    """Return the changes between two sets of zones, and the IDs of the removed networks."""
    changes = []
    for network_id, zone in after.items():
        old = before.get(network_id)
        if old is None:
            changes.append(full_change(zone))
        elif (difference := _difference(old, zone)) is not None:
            changes.append(difference)
    return tuple(changes), tuple(key for key in before if key not in after)


def _difference(old: NetworkZone, new: NetworkZone) -> NetworkChange | None:
    records, removed = [], []
    for key in changed(old.records, new.records):
        record = new.records.get(key)
        if record is None:
            removed.append(key)
        elif record != old.records.get(key):
            records.append(record)
    if not records and not removed and (new.name, new.subnets) == (old.name, old.subnets):
        return None
    return NetworkChange(
        network_id=new.network_id,
        name=new.name,
        subnets=new.subnets,
        changed=tuple(records),
        removed=tuple(removed),
    )


def scope_changes(
    before: Mapping[str, Listen], after: Mapping[str, Listen]
) -> tuple[tuple[Listen, ...], tuple[str, ...]]:
    """Return the scopes to open or update, and the IDs of the scopes to close."""
    changed = tuple(listen for key, listen in after.items() if before.get(key) != listen)
    return changed, tuple(key for key in before if key not in after)
