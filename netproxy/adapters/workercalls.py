"""RPC handlers for node attributes, traffic counters and ingress router port checks.

The ingress router binds its own ports, so the worker checks with netproxy before starting it. Ports
used by other processes are never taken over. Port reservations for the router are stored separately
from service port reservations, which treat the router like any other process.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable, Iterable
from pathlib import Path

from skep.api import codec
from skep.domain.base import Pairs
from skep.domain.ingress import PING_PORT
from skep.domain.messages.attach import (
    GetAttributesRequest,
    GetAttributesResponse,
    GetTrafficRequest,
    GetTrafficResponse,
    SetRouterPortsRequest,
    SetRouterPortsResponse,
    TrafficCount,
)
from skep.domain.messages.livemetrics import (
    MetricsRequest,
    RouterCounters,
)
from skep.domain.port_access import FILTER_ATTRIBUTE
from skep.domain.rows.nodes import (
    ENCRYPTION_ATTRIBUTE,
    as_unavailable,
)
from skep.netproxy.linux.port_holders import port_holders
from skep.netproxy.network.calls import SERVICE
from skep.netproxy.relay.adapters.listeners import OWNER_UID
from skep.netproxy.relay.adapters.reserved_ports import PortReserver
from skep.netproxy.relay.core.protocol import Key
from skep.netproxy.relay.core.reserved_ports import ANY_HOST, ANY_HOST_6
from skep.netproxy.router.adapters.counters import RequestCounters
from skep.runtime import quarantine
from skep.runtime.env import Env, Service

PLANE_NOTE = "network.plane"
RECORDS_NOTE = "network.unreadable"


def relay_notes() -> Pairs:
    """Return the node attributes that describe the relay data plane."""
    remedy = "start with --plane kernel"
    if os.geteuid() != 0:
        remedy = "run netproxy as root, with --plane kernel"
    limitation = "in user space, which doesn't isolate networks; to isolate them"
    return (
        *as_unavailable(ENCRYPTION_ATTRIBUTE, f"the data plane runs in user space; {remedy}"),
        (PLANE_NOTE, f"{limitation}, {remedy}"),
    )


def kernel_notes(modes: Iterable[str], others: Pairs) -> Pairs:
    """Return the node attributes that describe the kernel data plane and its `modes`."""
    return (*others, (FILTER_ATTRIBUTE, "nft"), (PLANE_NOTE, ", ".join(modes)))


def add_facts_handler(
    calls: Service,
    notes: Pairs,
    state_dir: Path | None = None,
    live_notes: Callable[[], Pairs] = tuple,
) -> Service:
    """Return `calls` with a GetAttributes handler that reports the given node attributes.

    The response also reports any unreadable records in `state_dir`, and the current `live_notes`.
    """

    async def facts(data: bytes) -> bytes:
        codec.decode(GetAttributesRequest, data)
        quarantined = quarantine.node_attributes(
            RECORDS_NOTE, () if state_dir is None else (state_dir,)
        )
        return codec.encode(GetAttributesResponse(attributes=(*notes, *live_notes(), *quarantined)))

    return Service({**calls.calls, f"{SERVICE}/GetAttributes": facts}, calls.streams)


def add_traffic_handler(
    calls: Service,
    counts: Callable[[], Iterable[TrafficCount]],
    requests: RequestCounters | None,
) -> Service:
    """Return `calls` with the GetTraffic and CountRequests handlers, which report counters.

    Connection counters are read in a thread because reading them from the kernel is slow.
    """

    async def handle(data: bytes) -> bytes:
        codec.decode(GetTrafficRequest, data)
        found = await asyncio.to_thread(lambda: tuple(counts()))
        found += await requests.read_history() if requests else ()
        return codec.encode(GetTrafficResponse(counts=found))

    async def count_requests(data: bytes) -> bytes:
        service_ids = codec.decode(MetricsRequest, data).service_ids
        return codec.encode(await requests.read_live(service_ids) if requests else RouterCounters())

    handlers = {f"{SERVICE}/GetTraffic": handle, f"{SERVICE}/CountRequests": count_requests}
    return Service({**calls.calls, **handlers}, calls.streams)


ROUTER_PORTS_FILE = "router-ports"


class RouterPorts:
    """Availability checker for the ingress router's ports.

    The router listens on `host`, or on all addresses if it is empty. `granted` returns the ports
    that the node's operator has allowed services to use.
    """

    def __init__(self, env: Env, host: str, granted: Callable[[], Iterable[int]]) -> None:
        self._host = host
        self._granted = granted
        self._reserver = PortReserver(env, OWNER_UID, ROUTER_PORTS_FILE)
        self.on_starting: Callable[[tuple[int, ...]], Awaitable[None]] | None = None
        """Called with the ports of a router that is about to start."""

    async def check(self, ports: Iterable[int]) -> SetRouterPortsResponse:
        """Return the conflicts that keep the router from binding `ports`."""
        if self._is_running():
            # The worker is retrying a call after missing the response.
            return SetRouterPortsResponse()
        requested = tuple(ports)
        self._reserver.retain(requested, self._granted())
        conflicts = {port: reason for port in requested if (reason := self._conflict(port))}
        await self._reserver.save()
        if requested and not conflicts and self.on_starting is not None:
            await self.on_starting(requested)
        problem = "; ".join(f"port {port}: {reason}" for port, reason in conflicts.items())
        return SetRouterPortsResponse(problem=problem, held_ports=tuple(conflicts))

    def _conflict(self, port: int) -> str:
        """Return an error message if `port` is reserved for another process, or "" otherwise."""
        if self._host:
            return self._reserver.check(Key(self._host, port))
        return self._reserver.check(Key(ANY_HOST, port)) or self._reserver.check(
            Key(ANY_HOST_6, port)
        )

    def _is_running(self) -> bool:
        """Return whether a router is already listening.

        Only the router may use the health check port.
        """
        return any(self._host in ("", holder.host) for holder in port_holders(PING_PORT, "tcp"))


def add_router_ports_handler(calls: Service, ports: RouterPorts) -> Service:
    """Return `calls` with a SetRouterPorts handler that checks port availability."""

    async def handle(data: bytes) -> bytes:
        asked = codec.decode(SetRouterPortsRequest, data)
        return codec.encode(await ports.check(asked.ports))

    return Service({**calls.calls, f"{SERVICE}/SetRouterPorts": handle}, calls.streams)
