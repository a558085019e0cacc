"""Calls of the node's worker: for the notes on its network, and for the ingress router's ports.

The router opens its ports itself, so the worker asks before it starts one. Ports of other programs
are left to them. The router's are remembered apart from those of services: to these, the router is
another program."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable, Iterable
from pathlib import Path

from skep.api import codec
from skep.domain.base import Pairs
from skep.domain.ingress import PING_PORT
from skep.domain.messages.attach import (
    FactsRequest,
    FactsResponse,
    RouterPortsRequest,
    RouterPortsResponse,
    TrafficCount,
    TrafficRequest,
    TrafficResponse,
)
from skep.domain.rows.nodes import ENCRYPTION_NOTE, NO_ENCRYPTION, SUBNETS_LIMIT, SUBNETS_NOTE
from skep.netproxy.linux.portholders import port_holders
from skep.netproxy.network.calls import SERVICE
from skep.netproxy.relay.adapters.listeners import OWNER_UID
from skep.netproxy.relay.adapters.reserved_ports import PortKeeper
from skep.netproxy.relay.core.protocol import Key
from skep.netproxy.relay.core.reserved_ports import ANY_HOST, ANY_HOST_6
from skep.runtime import quarantine
from skep.runtime.env import Env, Service

PLANE_NOTE = "network.plane"
RECORDS_NOTE = "network.unreadable"
_SUBNETS = (SUBNETS_NOTE, str(SUBNETS_LIMIT))


def relay_notes() -> Pairs:
    """The notes of the relay plane."""
    way = "start with --plane kernel"
    if os.geteuid() != 0:
        way = "run netproxy as root, with --plane kernel"
    lacks = "in user space, which doesn't isolate networks; to isolate them"
    return (
        (ENCRYPTION_NOTE, f"{NO_ENCRYPTION}: it is in user space; {way}"),
        (PLANE_NOTE, f"{lacks}, {way}"),
        _SUBNETS,
    )


def kernel_notes(means: Iterable[str], encryption: Pairs) -> Pairs:
    """The notes of the kernel plane. `means` says how it does what it does."""
    return (*encryption, (PLANE_NOTE, ", ".join(means)), _SUBNETS)


def answering_facts(calls: Service, notes: Pairs, state_dir: Path | None = None) -> Service:
    """Add the call for these notes to the worker's calls. Unreadable records in `state_dir` are
    mentioned as well."""

    async def facts(data: bytes) -> bytes:
        codec.decode(FactsRequest, data)
        aside = quarantine.notes(RECORDS_NOTE, () if state_dir is None else (state_dir,))
        return codec.encode(FactsResponse(notes=(*notes, *aside)))

    return Service({**calls.calls, f"{SERVICE}/Facts": facts}, calls.streams)


def answering_traffic(
    calls: Service,
    counts: Callable[[], Iterable[TrafficCount]],
    requests: Callable[[], Awaitable[Iterable[TrafficCount]]],
) -> Service:
    """Add the call for the counts of traffic. Those of connections are read in a thread, as the
    kernel's take a while."""

    async def answer(data: bytes) -> bytes:
        codec.decode(TrafficRequest, data)
        found = await asyncio.to_thread(lambda: tuple(counts()))
        return codec.encode(TrafficResponse(counts=(*found, *await requests())))

    return Service({**calls.calls, f"{SERVICE}/Traffic": answer}, calls.streams)


ROUTER_PORTS_FILE = "held-router-ports"


class RouterPorts:
    """The router listens at `host`, or with "" at all addresses. `given` returns the ports that the
    node's operator has given to services."""

    def __init__(self, env: Env, host: str, given: Callable[[], Iterable[int]]) -> None:
        self._host = host
        self._given = given
        self._keeper = PortKeeper(env, OWNER_UID, ROUTER_PORTS_FILE)

    async def problem(self, ports: Iterable[int]) -> str:
        """Why the router must not start, for a person; "" if it may."""
        if self._is_running():
            return ""  # The worker repeats a call whose answer it has missed.
        wanted = tuple(ports)
        self._keeper.keep(wanted, self._given())
        found = [f"port {port}: {why}" for port in wanted if (why := self._look(port))]
        await self._keeper.save()
        return "; ".join(found)

    def _look(self, port: int) -> str:
        """Why a port is left to another program, or ""."""
        if self._host:
            return self._keeper.look(Key(self._host, port))
        return self._keeper.look(Key(ANY_HOST, port)) or self._keeper.look(Key(ANY_HOST_6, port))

    def _is_running(self) -> bool:
        """Whether a router has ports already. No other program may have the one for its health."""
        return any(self._host in ("", each.host) for each in port_holders(PING_PORT, "tcp"))


def answering_ports(calls: Service, ports: RouterPorts) -> Service:
    """Add the call about these ports to the worker's calls."""

    async def answer(data: bytes) -> bytes:
        asked = codec.decode(RouterPortsRequest, data)
        return codec.encode(RouterPortsResponse(problem=await ports.problem(asked.ports)))

    return Service({**calls.calls, f"{SERVICE}/RouterPorts": answer}, calls.streams)
