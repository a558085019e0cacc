"""Lists this node's connections to task addresses, and verifies or resets them later.

Implements `skep.netproxy.core.dataplane.OpenConnections`. See `connections` for the kinds of
connections in each namespace.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

from skep.domain.rows.objects import Attachment
from skep.netproxy.kernel.nft.adapters import conntrack
from skep.netproxy.linux import resets
from skep.netproxy.linux.connections import is_alive
from skep.netproxy.linux.netns import is_namespace, run_each, run_inside
from skep.netproxy.linux.resets import ConnectionTuple

# Nothing listens on this port, but a refused connection proves that the host is up. Tasks have no
# firewall.
DISCARD_PORT = 9

Namespace = str | None
"""Path of a task's network namespace, or None for the node's namespace."""

Challenge = Callable[[Mapping[Namespace, tuple[ConnectionTuple, ...]]], Awaitable[None]]


class OpenConnection(NamedTuple):
    """A connection to a task, as seen by the socket or the client on this node's side."""

    address: Attachment
    ends: ConnectionTuple
    forwarded: conntrack.Flow | None = None
    """The conntrack entry, if the connection goes through a published port."""


def list_open(namespace: Namespace, addresses: Mapping[str, Attachment]) -> list[OpenConnection]:
    """Return a namespace's connections that tasks at some IP addresses have not closed. Blocks."""

    def read() -> list[OpenConnection]:
        flows = {
            flow.client: flow for flow in conntrack.translated_flows(addresses, only_open=True)
        }
        connections = []
        for ends in resets.list_waiting():
            # In a task, a translated connection goes to a virtual IP.
            flow = None if namespace is None else flows.get(ends)
            if address := addresses.get(ends.peer_host if flow is None else flow.backend.host):
                connections.append(OpenConnection(address, ends))
        for ends, flow in flows.items() if namespace is None else ():
            connections.append(OpenConnection(addresses[flow.backend.host], ends, flow))
        return connections

    try:
        return run_inside(namespace, read)
    except OSError:
        if _exists(namespace):
            raise
        return []


class KernelOpenConnections:
    """The connections that were open at one time. Later connections are never affected."""

    def __init__(
        self, connections: Mapping[Namespace, Sequence[OpenConnection]], challenge: Challenge
    ) -> None:
        self._connections = connections
        self._challenge = challenge
        self.addresses: Collection[Attachment] = dict.fromkeys(
            item.address for items in connections.values() for item in items
        )

    async def is_answering(self, address: Attachment, deadline_s: float) -> bool:
        # If the probing task exits, its silence says nothing about the address.
        for namespace in self._select((address,)):
            is_answering = await is_alive(address.address, DISCARD_PORT, deadline_s, namespace)
            if _exists(namespace):
                return is_answering
        return True

    async def verify(self, addresses: Collection[Attachment]) -> None:
        await self._challenge(
            {
                namespace: tuple(item.ends.reverse() for item in items)
                for namespace, items in self._select(addresses).items()
            }
        )

    async def reset(self, addresses: Collection[Attachment], silent_s: float) -> None:
        selected = self._select(addresses)
        if not selected:
            return
        jobs = [(path, partial(_reset, path, items, silent_s)) for path, items in selected.items()]
        results = await asyncio.to_thread(run_each, jobs)
        clients = tuple(item.ends.reverse() for item in selected.get(None, ()) if item.forwarded)
        await self._challenge({None: clients})
        for _, error in results:
            if error is not None:
                raise error

    def _select(self, addresses: Collection[Attachment]) -> dict[Namespace, list[OpenConnection]]:
        wanted = set(addresses)
        return {
            namespace: selected
            for namespace, items in self._connections.items()
            if (selected := [item for item in items if item.address in wanted])
        }


def _reset(
    namespace: Namespace, items: Sequence[OpenConnection], silent_s: float
) -> OSError | None:
    def reset() -> None:
        conntrack.delete_flows(item.forwarded for item in items if item.forwarded)
        if sockets := {item.ends for item in items if not item.forwarded}:
            resets.destroy(lambda ends: ends._replace(mark=0) in sockets, int(1000 * silent_s))

    try:
        run_inside(namespace, reset)
    except OSError as error:
        return error if _exists(namespace) else None
    return None


def _exists(namespace: Namespace) -> bool:
    """Return whether a namespace can be entered. A task's is unmounted before it is deleted."""
    return namespace is None or is_namespace(Path(namespace))
